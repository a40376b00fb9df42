"""The launcher's view of the run, against an agent's end of the socket that says what the test
wants, or nothing.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

import unbroken
from tests.rigs.waiting import wait_until
from unbroken.agent.channel import Channel, accept, address, listen
from unbroken.cluster.launcher.progress import Progress, ProgressMonitor, _progress
from unbroken.core.host.os import wait_any
from unbroken.core.journal.events import RECOVERY
from unbroken.core.protocol.messages import (
    Committed,
    Error,
    Hello,
    Message,
    Note,
    Status,
    StatusReply,
    Welcome,
)
from unbroken.training.launches.attempts import tell_launcher

NO_RUN = SimpleNamespace(run=None, is_run_remote=False)
COMMITTED = Committed(step=5, generation=0, state_root="00", seconds=0.1)


def answers(message: Message) -> list[Message]:
    """What a well-behaved agent says."""
    if isinstance(message, Hello):
        return [Welcome(pid=os.getpid(), directory="here")]
    if isinstance(message, Status):
        return [
            COMMITTED,
            StatusReply(
                phase="idle",
                facts={"generation": 2, "base": 10, "last_applied": 17, "last_committed": 15},
            ),
        ]
    return []


class Agent:
    """The other end: hears everything, answers by `say`, in a thread until closed."""

    def __init__(self, directory: str, say: Callable[[Message], list[Message]]) -> None:
        self.heard: list[Message] = []
        self.channels: list[Channel] = []
        self._say = say
        self._path = address(directory)
        self._listener = listen(self._path)
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._serve)
        self._thread.start()

    def _serve(self) -> None:
        while not self._closed.is_set():
            wait_any([self._listener.fileno(), *(c.fileno() for c in self.channels)], 0.05)
            if (channel := accept(self._listener)) is not None:
                self.channels.append(channel)
            for channel in list(self.channels):
                self._hear(channel)

    def _hear(self, channel: Channel) -> None:
        if not channel.wait(0.0):
            return
        try:
            message, _ = channel.receive(1.0)
        except ConnectionError:
            self.channels.remove(channel)
            channel.close()
            return
        self.heard.append(message)
        with contextlib.suppress(ConnectionError):
            for answer in self._say(message):
                channel.send(answer)

    def close(self) -> None:
        self._closed.set()
        self._thread.join(10)
        for channel in self.channels:
            channel.close()
        self._listener.close()
        os.unlink(self._path)


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Callable[[Callable[[Message], list[Message]]], Agent]]:
    agents: list[Agent] = []

    def start(say: Callable[[Message], list[Message]]) -> Agent:
        agents.append(Agent(str(tmp_path), say))
        return agents[-1]

    yield start
    for agent in agents:
        if not agent._closed.is_set():
            agent.close()


@pytest.fixture
def monitor(tmp_path: Path, links) -> Iterator[ProgressMonitor]:
    tell_launcher(str(tmp_path))
    made = ProgressMonitor(links)
    yield made
    made.close()


Serve = Callable[[Callable[[Message], list[Message]]], Agent]


def test_progress_and_notes_reach_the_agent(
    serve: Serve, monitor: ProgressMonitor, tmp_path: Path
) -> None:
    agent = serve(answers)
    assert monitor.progress() == Progress(
        run=f"{tmp_path}@main", generation=2, base=10, applied=17, committed=15
    )
    monitor.note(RECOVERY, {"detect": 1.0, "respawn": 1.5}, {"rank": 1})
    wait_until(lambda: len(agent.heard) == 3, "the monitor and the agent have spoken")
    assert agent.heard[0] == Hello(role="launcher", pid=os.getpid())
    assert agent.heard[2] == Note(
        name="recovery", at={"detect": 1.0, "respawn": 1.5}, facts={"rank": 1}
    )


def test_looking_connects_once_and_empties_the_line(serve: Serve, monitor: ProgressMonitor) -> None:
    agent = serve(answers)
    monitor.look()
    wait_until(lambda: agent.channels, "the monitor and the agent have spoken")
    for _ in range(40):
        agent.channels[0].send(COMMITTED)
    monitor.look()
    for _ in range(40):
        agent.channels[0].send(COMMITTED, timeout_s=1.0)
    assert monitor.progress().committed == 15
    assert len(agent.channels) == 1


def test_without_a_run_nothing_is_known(tmp_path: Path, monitor: ProgressMonitor) -> None:
    for one in (monitor, ProgressMonitor(NO_RUN)):
        one.look()
        one.note(RECOVERY, {}, {})
        assert one.progress() == Progress()


@pytest.mark.long
def test_I11_an_agent_that_says_nothing_does_not_block_a_restart(
    serve: Serve, monitor: ProgressMonitor
) -> None:
    serve(lambda message: [])
    assert monitor.progress() == Progress()


@pytest.mark.parametrize(
    "say",
    [
        lambda message: [Error(kind="Fenced", text="no", code=4)],
        pytest.param(lambda message: [COMMITTED] * 100, marks=pytest.mark.long),
        lambda message: (
            answers(message) if isinstance(message, Hello) else [Error(kind="X", text="no", code=1)]
        ),
    ],
)
def test_an_agent_that_refuses_or_babbles_is_no_obstacle(
    serve: Serve, monitor: ProgressMonitor, say: Callable[[Message], list[Message]]
) -> None:
    serve(say)
    assert monitor.progress() == Progress()


def test_an_agent_that_died_is_met_again_when_it_is_back(
    serve: Serve, monitor: ProgressMonitor
) -> None:
    serve(answers).close()
    agent = serve(answers)
    assert monitor.progress().applied == 17
    agent.close()
    assert monitor.progress() == Progress()
    serve(answers)
    assert monitor.progress().applied == 17


@pytest.mark.parametrize(
    "facts", [{}, {"generation": None, "last_applied": "17", "last_committed": True}]
)
def test_facts_that_are_missing_or_strange_are_not_known(
    serve: Serve, monitor: ProgressMonitor, tmp_path: Path, facts: dict[str, object]
) -> None:
    serve(
        lambda message: (
            answers(message)
            if isinstance(message, Hello)
            else [StatusReply(phase="idle", facts=facts)]
        )
    )
    assert monitor.progress() == Progress(run=f"{tmp_path}@main")


@pytest.mark.parametrize(
    ("facts", "expected"),
    [({"base": 4, "last_applied": 4}, False), ({"base": 4, "last_applied": 5}, True), ({}, True)],
)
def test_whether_a_run_got_on_since_it_was_opened(
    serve: Serve, monitor: ProgressMonitor, facts: dict[str, object], expected: bool
) -> None:
    """Only where it surely did not may a mistake be called one that comes again."""
    assert monitor.has_trained(), "named, but its agent is gone: nobody can say"
    serve(
        lambda message: (
            answers(message)
            if isinstance(message, Hello)
            else [StatusReply(phase="idle", facts=facts)]
        )
    )
    assert monitor.has_trained() is expected
    assert not ProgressMonitor(NO_RUN).has_trained(), "none was opened"


@pytest.mark.parametrize(("lineage", "step"), [("main", 2), ("other", 1), ("missing", None)])
def test_without_an_agent_the_committed_step_is_that_of_the_runs_lineage(
    tmp_path, links, lineage, step
):
    with unbroken.Store(tmp_path / "run") as store:
        for number in (1, 2):
            store.save(number, {"weight": np.full(2, number)})
    unbroken.open(tmp_path / "run").branch(1, "other")
    tell_launcher(str(tmp_path / "run"), lineage)
    assert ProgressMonitor(links).committed() == step


def test_the_run_opened_last_is_asked_and_the_agent_of_the_one_before_let_go(
    serve: Serve, monitor: ProgressMonitor, tmp_path: Path
) -> None:
    first = serve(answers)
    assert monitor.progress().applied == 17
    second = Agent(
        str(tmp_path / "second"),
        lambda message: (
            answers(message)
            if isinstance(message, Hello)
            else [StatusReply(phase="idle", facts={})]
        ),
    )
    try:
        tell_launcher(str(tmp_path / "second"))
        assert monitor.progress() == Progress(run=f"{tmp_path}/second@main")
        wait_until(lambda: not first.channels, "the monitor and the agent have spoken")
    finally:
        second.close()


@pytest.mark.parametrize(
    ("hang", "text", "rank"),
    [
        ({"generation": 2, "rank": 1, "text": "hang: rank 1"}, "hang: rank 1", 1),
        ({"generation": 1, "rank": 1, "text": "of an earlier life"}, "", -1),
        ({}, "", -1),
        (None, "", -1),
        ({"generation": 2, "rank": "x"}, "", -1),
    ],
)
def test_what_the_watchdog_said_of_this_generation_is_known(
    hang: object, text: str, rank: int
) -> None:
    progress = _progress("here@main", {"generation": 2, "hang": hang})
    assert (progress.hang, progress.hanging) == (text, rank)
