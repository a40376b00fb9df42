"""Real node agents in threads of the test process, for the in-process tier.

Workers reach them over the usual socket.
"""

import os
import threading

from unbroken.agent.channel import address, listen
from unbroken.agent.coordinator import Coordinator
from unbroken.agent.folder import RunFolder
from unbroken.agent.lock import AgentLock
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.store.tiers.choose import identity_of

_serving = []


class ThreadedAgent(threading.Thread):
    def __init__(self, directory, lineage):
        super().__init__(name="agent", daemon=True)
        self.directory = directory
        self._lock, clock, path = AgentLock(), SystemClock(), address(directory, lineage)
        assert self._lock.take(path, clock, 10), f"another agent serves {directory}"
        self._agent = Coordinator(
            RunFolder(directory, clock, SystemNonces(), lineage), self._lock, listen(path)
        )

    def run(self):
        try:
            self._agent.serve()
        finally:
            self._lock.release()

    def stop(self):
        if self.is_alive():
            self._agent.stop()
        self.join(60)
        assert not self.is_alive(), f"the agent of {self.directory} has not ended"


def use(patch):
    """Start agents as threads while this MonkeyPatch lasts."""

    def start(module, args, env, log):
        directory, lineage, first_rank = args
        assert first_rank == "0", (
            "the agents of further nodes need real processes: mark the test `long`"
        )
        # On a busy machine, a writer thread of the lowest priority would keep the GIL from the
        # test, and fall behind its snapshots.
        patch.setattr(os, "setpriority", lambda *_: None)
        agent = ThreadedAgent(directory, lineage)
        agent.start()
        _serving.append(agent)
        return os.getpid()

    patch.setattr("unbroken.agent.channel.start_module", start)
    # The agent's log is not the test's output.
    patch.setattr("unbroken.agent.service.print", lambda *_, **__: None, raising=False)


def stop(directory=None):
    """End the agents of a folder, or all of them, in good order. Returns True if there were any."""
    found = [
        agent
        for agent in _serving
        if directory is None or agent.directory == identity_of(str(directory))
    ]
    for agent in found:
        _serving.remove(agent)
        agent.stop()
    return bool(found)


def coordinator_of(directory):
    """Return the agent that serves a folder now."""
    (agent,) = [one for one in _serving if one.directory == identity_of(str(directory))]
    return agent._agent
