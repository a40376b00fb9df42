"""DCP memory snapshots in one process, with a real agent."""

from __future__ import annotations

import atexit
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp

import unbroken
from tests.rigs.tiny_run import commits, flip, place_of
from tests.rigs.waiting import kill, wait_until
from unbroken.core.errors import CheckpointWarning, NoCheckpoint, Refused, SaveFailed
from unbroken.core.protocol.messages import Status, StatusReply
from unbroken.integrations.dcp import StorageReader, StorageWriter, latest
from unbroken.integrations.dcp import memory as dcp_memory
from unbroken.integrations.dcp import session as dcp_session
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is")


def restart() -> None:
    """Drop all that this process knows, as a kill would."""
    while dcp_session._sessions:
        _, session = dcp_session._sessions.popitem()
        atexit.unregister(session._at_exit)
        session._close_generation()
        session._link.close()
        session._plain.forget()
        session._plain.release_agent = None


@pytest.fixture(autouse=True)
def disconnect() -> Iterator[None]:
    yield
    restart()


def state(value: float) -> dict:
    return {
        "w": torch.full((5000,), float(value)),
        "empty": torch.ones(0, 2),
        "nested": (value, torch.full((70000,), value + 0.5)),
    }


def save(folder: Path, *steps: int, **options) -> None:
    for step in steps:
        dcp_memory.save(state(step), folder, step=step, **options)
        dcp_memory.wait(folder)


def load(folder: Path, step: int | None = None) -> tuple[int | None, float]:
    found = state(-1)
    loaded = dcp_memory.load(found, folder, step)
    torch.testing.assert_close(found, state(found["nested"][0]), rtol=0, atol=0)
    return loaded, found["nested"][0]


def steps(folder: Path) -> list[int]:
    assert Repository.open(DiskTier(str(folder))).verify().ok
    return [commit.step for commit in commits(folder)]


def agent_pid(folder: Path) -> int:
    return dcp_session.session_of(folder, "main")._link.ask(Status(), StatusReply)[0].facts["pid"]


@pytest.mark.long
def test_a_save_does_not_wait_for_the_agent_and_the_plain_reader_loads_it(tmp_path: Path) -> None:
    assert (dcp_memory.latest(tmp_path), load(tmp_path)) == (None, (None, -1))
    save(tmp_path, 0)
    pid, live = agent_pid(tmp_path), state(float("inf"))
    os.kill(pid, signal.SIGSTOP)
    try:
        dcp_memory.save(live, tmp_path, step=7)
        live["w"].zero_()
        assert (latest(tmp_path), dcp_memory.latest(tmp_path)) == (0, 7)
    finally:
        os.kill(pid, signal.SIGCONT)
    dcp_memory.wait(tmp_path)
    dcp.load(live, storage_reader=StorageReader(tmp_path))
    assert live["w"].isinf().all()


def test_a_restart_keeps_the_retention_and_shares_no_memory_with_the_slots(tmp_path: Path) -> None:
    save(tmp_path, 1, 2, 3, 4, 5, keep=6)
    restart()
    found = state(0)
    assert dcp_memory.load(found, tmp_path) == 5
    save(tmp_path, 6, 7, keep=6, full_every="100 steps")
    torch.testing.assert_close(found, state(5))
    assert steps(tmp_path) == [2, 3, 4, 5, 6, 7] and load(tmp_path, 6) == (6, 6)


@pytest.mark.parametrize("also_on_disk", [False, True])
def test_I3_corrupt_memory_falls_back_to_the_folder(tmp_path: Path, also_on_disk: bool) -> None:
    save(tmp_path, 1, 2)
    slot = next(
        slot
        for slot in dcp_session.session_of(tmp_path, "main")._snapshots.slots._slots
        if slot.step == 2
    )
    slot.memory[bytes(slot.memory).index(state(2)["w"].numpy().tobytes())] ^= 1
    if also_on_disk:
        pack, offset = place_of(tmp_path, commits(tmp_path)[-1], "/state/w")
        flip(tmp_path / pack, offset)
    with pytest.warns(CheckpointWarning, match="skipped step 2"):
        assert load(tmp_path) == ((1, 1) if also_on_disk else (2, 2))


def test_steps_follow_the_rules_of_the_plain_writer(tmp_path: Path) -> None:
    save(tmp_path, 2, 4, 6, milestone=True)
    dcp_memory.save(state(60), tmp_path, step=6)
    assert load(tmp_path) == (6, 60) and commits(tmp_path)[-1].milestone
    with pytest.raises(Refused, match="step 5 does not follow step 6"):
        save(tmp_path, 5)
    restart()
    with pytest.raises(Refused, match="step 6 does not follow step 6"):
        save(tmp_path, 6)
    with pytest.raises(NoCheckpoint, match="step 3"):
        load(tmp_path, 3)
    assert load(tmp_path, 2) == (2, 2) and steps(tmp_path) == [2, 4, 6]
    save(tmp_path, 3)
    assert steps(tmp_path) == [2, 3] and load(tmp_path) == (3, 3)


def test_a_plain_save_between_snapshots_is_durable(tmp_path: Path) -> None:
    dcp.save(state(1), storage_writer=StorageWriter(tmp_path, step=1))
    dcp_memory.save(state(2), tmp_path, step=2)
    dcp.save(state(20), storage_writer=StorageWriter(tmp_path, step=2))
    assert steps(tmp_path) == [1, 2] and load(tmp_path) == (2, 20)
    save(tmp_path, 3)
    assert steps(tmp_path) == [1, 2, 3]


@pytest.mark.long
def test_a_dead_agent_is_replaced(tmp_path: Path) -> None:
    save(tmp_path, 1)
    kill(agent_pid(tmp_path))
    link = dcp_session.session_of(tmp_path, "main")._link
    wait_until(lambda: link.poll() or link.lost, "the end of the agent")
    save(tmp_path, 2)
    assert steps(tmp_path) == [1, 2]


@pytest.mark.filterwarnings("ignore::unbroken.core.errors.SaveWarning")
def test_I9_a_failed_write_is_reported_and_the_snapshot_still_loads(tmp_path: Path) -> None:
    save(tmp_path, 1)
    (tmp_path / "run.json").rename(tmp_path / "hidden")
    with pytest.raises(SaveFailed, match="step 2"):
        save(tmp_path, 2)
    (tmp_path / "hidden").rename(tmp_path / "run.json")
    restart()
    assert load(tmp_path) == (2, 2) and steps(tmp_path) == [1]
    with pytest.raises(SaveFailed, match="step 2"):
        dcp_memory.wait(tmp_path)
    save(tmp_path, 3)
    assert steps(tmp_path) == [1, 2, 3]


def test_bad_input_is_refused_before_an_agent_starts(tmp_path: Path) -> None:
    with pytest.raises(dcp.CheckpointException, match="tokenizer"):
        dcp_memory.save({"tokenizer": object()}, tmp_path, step=1)
    with pytest.raises(ValueError, match="need a folder"):
        dcp_memory.latest("s3://bucket/run")
    with unbroken.Store(tmp_path) as store:
        store.save(1, {"a": 1})
    with pytest.raises(Refused, match="written by a Store"):
        save(tmp_path, 2)
    assert not dcp_session._sessions
