"""Stand-ins for hot standbys: one in the test's process, and the groups of a `VirtualJob`."""

import contextlib
import os
from unittest import mock

from unbroken.cluster.leader.job_state import StandbyPart
from unbroken.worker.standby import parking


class PromotedAtOnce(parking.Parking):
    """Is promoted as soon as it waits.

    `waited` lists where it has waited. `on_wait` runs then, and raises to stay a standby.
    """

    def __init__(self, on_wait):
        super().__init__(parking.Rules(log="", is_guarded=True))
        for descriptor in self._streams.values():
            os.close(descriptor)
        self.waited = []
        self._on_wait = on_wait

    def report(self, where, more=""):
        self.waited.append(where)
        self.is_promoted.set()
        try:
            self._on_wait()
        except Exception:
            self.is_promoted.clear()
            raise


@contextlib.contextmanager
def standing_by(on_wait=lambda: None):
    standby = PromotedAtOnce(on_wait)
    with mock.patch.object(parking, "_current", standby), standby.after_set_up:
        yield standby


def answer_groups(job, stage, seconds=8, **stages):
    """Run a `VirtualJob` whose launchers report `stage` for each group, or theirs in `stages`."""
    for _ in range(round(seconds / job.tick_s)):
        state = job.state
        for one in job.active if state.phase == "running" else ():
            parts = {
                group.number: StandbyPart(
                    index=index, store_port=1000 + group.number, stage=stages.get(one.name, stage)
                )
                for group in state.standby_groups
                if (index := group.index_of(one.name, state)) is not None
            }
            one.set(standbys=parts)
        job.run(job.tick_s)
    return job.state


def prepare(job):
    """Let every node start the standbys that the leader plans, and return them by nodes."""
    for launcher in job.active:
        launcher.set(wants_standbys=True)
    state = answer_groups(job, "waiting")
    return {
        "".join(member.id for member in group.members_in(state)): group
        for group in state.standby_groups
    }
