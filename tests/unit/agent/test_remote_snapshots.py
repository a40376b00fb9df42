"""The coordinator's decisions about snapshots that followers hold, and about followers that connect
again.
"""

import contextlib
import time
from types import SimpleNamespace

import pytest

from tests.rigs.waiting import wait_until
from unbroken.agent import receipts
from unbroken.agent.folder import RunFolder
from unbroken.agent.followers import Followers
from unbroken.agent.network import FollowerSocket
from unbroken.agent.peer_messages import Directive, Inventory, LocalSnapshot, Prepare, Task
from unbroken.agent.persist import Outcome
from unbroken.agent.registry import RESTART_S, SnapshotRegistry
from unbroken.core.journal.records import EventRecord, StepRecord
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.core.protocol import messages as m
from unbroken.snapshot.slot_table import SnapshotId

JUDGE = SimpleNamespace(alarm=None, facts=dict)


@pytest.fixture
def folder(tmp_path):
    with contextlib.closing(RunFolder(str(tmp_path), SystemClock(), SystemNonces())) as made:
        yield made


@pytest.fixture
def told():
    return []


@pytest.fixture
def registry(folder, told):
    """Two ranks have finished step 2.

    Nothing is written, because the persist thread is not started.
    """
    made = SnapshotRegistry(folder, lambda outcome: None, told.append, lambda: None)
    made.persister.submit = lambda job: None
    folder.begin(
        m.Begin(world_size=2, resume="auto", rules=m.Rules(persists_all=False)),
        [],
        witnessed=False,
        last_applied=None,
    )
    made.open(folder.opened(m.Opened(generation=0, step=0, loaded_root="")))
    made.journal([EventRecord(name="staged", step=2)])
    yield made
    made.table.memory.close()


def hold(registry, ranks_by_step):
    """Report the snapshots of the only follower."""
    snapshots = [
        LocalSnapshot(SnapshotId(step, 0, False, 2), (m.SnapshotPart(ranks=ranks),), True)
        for step, ranks in ranks_by_step.items()
    ]
    registry.table.inventories.put("follower", Inventory(host="b", snapshots=tuple(snapshots)))
    registry.settle()


def test_a_rescued_snapshot_is_committed_although_its_checkpoint_was_given_up(registry, told):
    hold(registry, {2: (1,)})
    registry.announce(m.Ready(generation=0, step=2, rank=1, slot=0))
    registry.settle({0: ""})
    assert told[0].abandoned and registry.persisting is None
    hold(registry, {2: (0, 1)})
    assert registry.persisting is not None and registry.persisting.step == 2


@pytest.mark.parametrize("until", ["restored", "late", "given up"])
def test_a_memory_snapshot_is_not_written_beside_the_restart(registry, folder, monkeypatch, until):
    registry.expect_restart()
    registry.settle({0: ""})
    hold(registry, {2: (0, 1)})
    registry.end_restart(only_if_late=True)
    assert registry.persisting is None and registry.phase == "draining"
    if until == "restored":
        folder.begin(
            m.Begin(world_size=2, resume="auto"), registry.cuts(), witnessed=True, last_applied=2
        )
        registry.open(folder.opened(m.Opened(generation=1, step=2, loaded_root="0" * 64)))
        assert registry.persisting is None
        registry.journal(
            [StepRecord(step=3, units=(), num_samples=1, loss="0", clock=(), time_s=0)]
        )
        registry.settle()
    elif until == "late":
        monkeypatch.setattr(
            folder, "clock", SimpleNamespace(monotonic=lambda: time.monotonic() + RESTART_S)
        )
        registry.end_restart(only_if_late=True)
    else:
        registry.end_restart()
    assert registry.persisting is not None and registry.persisting.step == 2


def test_a_checkpoint_that_is_due_does_not_wait_for_the_restart(registry):
    registry.expect_restart()
    registry.announce(m.Ready(generation=0, step=2, rank=1, slot=0))
    hold(registry, {2: (0, 1)})
    assert registry.persisting is not None


@pytest.mark.parametrize("why", ["poisoned", "damaged", "rolled back"])
def test_a_snapshot_without_a_local_slot_can_be_given_up(registry, folder, why):
    registry.settle({0: ""})
    hold(registry, {2: (0, 1)})
    (cut,) = registry.cuts()
    if why == "poisoned":
        registry.drained(Outcome(cut, 0.0, error="NaN", is_poisoned=True))
    elif why == "damaged":
        registry.drop(cut)
    else:
        folder.begin(m.Begin(world_size=2, resume="auto"), [], witnessed=True, last_applied=2)
        registry.open(folder.opened(m.Opened(generation=1, step=0, loaded_root="")))
    assert registry.cuts() == []


@pytest.mark.parametrize("is_sent", [True, False])
def test_I11_a_save_does_not_wait_for_a_task_that_was_lost_with_a_connection(
    registry, folder, monkeypatch, is_sent
):
    monkeypatch.setattr(receipts, "PERSIST_TIMEOUT_S", 0.0)
    monkeypatch.setattr("unbroken.agent.followers.HEARTBEAT_S", 1e9)
    monkeypatch.setattr(registry.table.memory, "serve", lambda *_: None)
    server = SimpleNamespace(wake_on=lambda fd: None, ignore=lambda fd: None)
    followers = Followers(
        server, registry, SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda seconds: None)
    )
    with contextlib.closing(followers):
        invitation = followers.listen(folder.directory, "main", "localhost")

        def report(socket, host):
            socket.send(Inventory(host=host))
            wait_until(lambda: followers._socket.has_input, "the inventory")
            assert not list(followers.receive())
            followers.publish(JUDGE)

        def connect():
            return contextlib.closing(
                FollowerSocket(folder.directory, invitation, "follower", SystemClock())
            )

        with connect() as first:
            report(first, "b")
            registry.receipts.send(
                [
                    (
                        "follower",
                        Task(
                            Prepare(), SnapshotId(2, 0, False, 2), (m.SnapshotPart(ranks=(1,)),), 1
                        ),
                    )
                ]
            )
            with monkeypatch.context() as patch:
                if not is_sent:  # the queue is full
                    patch.setattr(followers._socket, "send", lambda *_: False)
                followers.publish(JUDGE)
            if not is_sent:
                report(first, "b")
                assert "was interrupted" in registry.receipts.wait()[1].error
                return
        with connect() as second:
            report(second, "b")
            assert "was interrupted" in registry.receipts.wait()[1].error
            wait_until(lambda: second.has_input, "the follower learns what to hold")
            assert list(map(type, second.receive())) == [Directive]
