"""A real coordinator and two real followers, driven by ranks without torch."""

import math
import os
import random
import signal
import socket
import struct
import subprocess

import pytest
import zmq
from msgspec.structs import replace

from tests.rigs.fake_trainer import (
    FakeJob,
    FakeRank,
    journal_of,
    open_run,
    run_folder,
    status,
    steps,
)
from tests.rigs.hosts import require
from tests.rigs.waiting import kill, wait_until
from unbroken.agent.network import MAX_PEER_MESSAGE_BYTES, connect, new_socket
from unbroken.agent.secret import read_secret
from unbroken.core.codec.digest import digest
from unbroken.core.host.hosts import NODE_TIMEOUT_VARIABLE, ROUND_VARIABLE
from unbroken.core.host.os import is_alive
from unbroken.core.journal.step_point import StepPoint
from unbroken.core.limits import EXIT_TIMEOUT_S, LINGER_S
from unbroken.core.ports import SystemClock
from unbroken.core.protocol import messages as m
from unbroken.store.logs.lease import read_lease
from unbroken.store.packs.stored_state import StoredState

pytestmark = pytest.mark.long


SHARD, SHARD_BYTES = "/model/parameters/shard", 700_000


class ShardedRank(FakeRank):
    def index(self, step, milestone=False):
        index, rows = super().index(step, milestone), SHARD_BYTES // 4
        place = {"offsets": (self.rank * rows,), "global_shape": (3 * rows,)}
        return replace(
            index,
            pieces=tuple(
                replace(p, piece=replace(p.piece, **place)) if p.piece.pointer == SHARD else p
                for p in index.pieces
            ),
        )


def shard_of(rank):
    return random.Random(rank).randbytes(SHARD_BYTES // 2).hex().encode()  # finite as float32


def newest(job):
    repository = open_run(job.directory)
    return StoredState(repository.tier, repository.visible()[-1])


def is_copied(job):
    question = m.FindSlots(generation=job.ranks[0].generation, step=job.step)
    return all(len(rank.ask(question, m.FindSlots).parts) == 2 for rank in job.ranks)


class ThreeNodes(FakeJob):
    """One rank on each node, with replicated pieces, a shard, and a piece that only its pipeline
    stage has.
    """

    nodes = ((0,), (1,), (2,))

    def start(self, **begin):
        self.ranks = [
            ShardedRank(self.directory, rank, 3, first_rank=node[0])
            for node in self.nodes
            for rank in node
        ]
        for rank in self.ranks:
            rank.state |= {SHARD: shard_of(rank.rank), f"/stage{rank.rank}": b"s"}
        self.agents = [rank.hello(keeper_pid=os.getpid()) for rank in self.ranks]
        plan = self.ranks[0].begin(
            followers=tuple(self.agents[node[0]].agent_id for node in self.nodes[1:]), **begin
        )
        self.invitation = invitation = self.ranks[0].ask(m.Listen(host="localhost"), m.Join)
        for rank in (self.ranks[node[0]] for node in self.nodes[1:]):
            rank.ask(invitation, m.Join)
            rank.ask(
                m.Resumed(
                    generation=plan.generation,
                    keep_step=plan.step if plan.source == "memory" else -1,
                ),
                m.Resumed,
            )
        self.open(plan)
        return plan

    def snapshot(self, milestone=False):
        for rank in self.ranks:  # a follower releases its older slot a moment after the commit
            wait_until(lambda rank=rank: rank.ready(self.step, milestone), "a free slot")


@pytest.fixture
def job(tmp_path, monkeypatch, request):
    with run_folder(tmp_path, monkeypatch) as directory:
        job = ThreeNodes(directory, 3)
        job.start(rules=m.Rules(peer_bytes_per_s=getattr(request, "param", 1e9)))
        job.train(1)
        job.save()
        yield job
        for agent in job.agents[1:]:
            if is_alive(agent.pid):
                os.kill(agent.pid, signal.SIGKILL)


def test_I15_all_nodes_keep_a_common_step_while_one_takes_no_snapshots(job):
    for _ in range(3):
        job.train(1)
        assert job.ranks[0].ready(job.step) and job.ranks[1].ready(job.step)
    job.vanish()
    wait_until(lambda: not status(job.directory).facts["members"], "all ranks have left")
    plan = job.start()
    assert (plan.source, plan.step) == ("memory", 1)
    assert "some ranks' parts are missing" in plan.notes[-1]
    assert all(
        rank.ask(m.FindSlots(generation=0, step=1), m.FindSlots).slots for rank in job.ranks[1:]
    )

    os.kill(job.agents[2].pid, signal.SIGSTOP)  # it cannot confirm the next snapshot
    job.train(1)
    job.snapshot()
    assert status(job.directory).facts["last_ready"] == 1
    os.kill(job.agents[2].pid, signal.SIGCONT)
    assert job.committed().step == 2


def remember(job, *, early=False):
    """Take a memory-only snapshot, and return the slots that hold it."""
    job.train(1)
    slots = [
        wait_until(lambda rank=rank: rank.freeze(job.step, early=early), "a free slot")
        for rank in job.ranks
    ]
    for rank, slot in zip(job.ranks, slots, strict=True):
        rank.send(
            m.Ready(
                generation=rank.generation,
                step=job.step,
                rank=rank.rank,
                slot=rank.slots.index(slot),
                memory_only=True,
                early=early,
            )
        )
    wait_until(
        lambda: status(job.directory).facts["last_ready"] == job.step,
        "the coordinator has the snapshot",
    )
    return slots


@pytest.mark.parametrize("rate", [1e9, 1e3])
def test_I15_a_memory_snapshot_replaces_the_older_one_only_once_it_is_copied(
    tmp_path, monkeypatch, rate
):
    with run_folder(tmp_path, monkeypatch) as directory:
        job = ThreeNodes(directory, 3)
        job.start(rules=m.Rules(peer_bytes_per_s=rate, persists_all=False))
        try:
            job.train(1)
            job.save()
            slots = remember(job)
            if rate == 1e9:
                wait_until(
                    lambda: all(slot.held for slot in slots) and is_copied(job),
                    "it is copied and held",
                )
                wait_until(
                    lambda: all(slot.agent_cpu_ms for slot in slots), "the ranks learn the cost"
                )
            else:  # the copy would take minutes, and the next checkpoint does not wait for it
                assert not any(slot.held for slot in slots)
                job.train(1)
                job.save()
                assert [slot.step for slot in slots] == [3] * 3
            assert [commit.step for commit in open_run(directory).visible()] == (
                [1] if rate == 1e9 else [1, 3]
            )
        finally:
            for agent in job.agents[1:]:
                os.kill(agent.pid, signal.SIGKILL)


@pytest.fixture
def copying(tmp_path, monkeypatch, request):
    """A job with three slots and a checkpoint of step 1, whose peer copies take so many seconds."""
    with run_folder(tmp_path, monkeypatch) as directory:
        job = ThreeNodes(directory, 3)
        job.start(rules=m.Rules(peer_bytes_per_s=SHARD_BYTES / request.param, persists_all=False))
        for rank in job.ranks:
            rank.need_slots(num=3)
        job.train(1)
        job.save()
        yield job
        for agent in job.agents[1:]:
            os.kill(agent.pid, signal.SIGKILL)


def wait_for_holds(job, steps, in_transit=()):
    def has_them(rank):
        held = {slot.step: slot.is_in_transit for slot in rank.slots if slot.held}
        return held == {step: step in in_transit for step in steps}

    wait_until(lambda: all(map(has_them, job.ranks)), f"all nodes hold {steps}")


@pytest.mark.parametrize("copying", [1000], indirect=True)
@pytest.mark.parametrize("then", ["checkpoint", "kill"])
def test_I15_newer_snapshots_share_the_third_slot_during_a_peer_copy(copying, then):
    remember(copying)
    wait_for_holds(copying, [1, 2], in_transit=[2])
    assert remember(copying) == remember(copying)
    wait_for_holds(copying, [1, 2], in_transit=[2])
    if then == "checkpoint":
        copying.train(1)
        copying.save()
        wait_for_holds(copying, [5])
    else:
        copying.ranks.pop().vanish()
        wait_until(
            lambda: not any(s.held for one in copying.ranks for s in one.slots if s.step == 2),
            "a rescue has a slot",
        )
        copying.vanish()
        wait_until(lambda: not status(copying.directory).facts["members"], "all ranks have left")
        plan = copying.start()
        assert (plan.source, plan.step) == ("memory", 4)


@pytest.mark.parametrize("copying", [3], indirect=True)
def test_I15_a_peer_copy_is_finished_and_followed_by_that_of_the_newest_snapshot(copying):
    remember(copying)
    wait_for_holds(copying, [1, 2], in_transit=[2])
    for rank in copying.ranks:  # an unchanged shard is not sent again, so its copy takes no time
        rank.state[SHARD] = rank.state[SHARD][::-1]
    remember(copying)
    remember(copying)
    wait_for_holds(copying, [2, 4], in_transit=[4])
    wait_for_holds(copying, [4])
    assert is_copied(copying)


def dismiss(job, node):
    launcher = FakeRank(job.directory, -1, 3, first_rank=node)
    launcher.dial()
    launcher.ask(m.Hello(role="launcher", pid=os.getpid()), m.Welcome)
    launcher.ask(m.Dismiss(keeper_pid=os.getpid(), is_final=True), m.Dismiss)
    launcher.vanish()


def end_node(job, node, ending):
    if ending == "dismissal":
        dismiss(job, node)
    else:
        os.kill(job.agents[node].pid, signal.SIGTERM)
    job.ranks[node].vanish()


@pytest.mark.parametrize("early", [False, True])
@pytest.mark.parametrize("ending", ["dismissal", "signal"])
def test_the_newest_snapshot_is_stored_if_rank_0_is_the_first_to_end(job, ending, early):
    remember(job, early=early)
    end_node(job, 0, ending)
    wait_until(lambda: not is_alive(job.agents[0].pid), "the coordinator has exited")
    assert open_run(job.directory).visible()[-1].point == StepPoint.of(2, early=early)


@pytest.mark.parametrize("early", [False, True])
@pytest.mark.parametrize("ending", ["dismissal", "signal"])
@pytest.mark.parametrize("rate", [1e9, 0])
def test_the_newest_snapshot_is_stored_if_rank_0_is_the_last_to_end(
    tmp_path, monkeypatch, rate, ending, early
):
    with run_folder(tmp_path, monkeypatch) as directory:
        job = ThreeNodes(directory, 3)
        job.start(rules=m.Rules(peer_bytes_per_s=rate, persists_all=False))
        job.train(1)
        job.save()
        slots = remember(job, early=early)
        wait_until(lambda: all(slot.held for slot in slots), "all nodes hold it")
        end_node(job, 2, ending)
        end_node(job, 1, ending)
        SystemClock().sleep(LINGER_S + 1)
        end_node(job, 0, ending)
        wait_until(lambda: not any(is_alive(one.pid) for one in job.agents), "all have exited")
        assert open_run(directory).visible()[-1].point == StepPoint.of(2, early=early)


@pytest.fixture
def unstored(tmp_path, monkeypatch):
    """A job whose step 2 is only in memory, with peer copies. Its lease lasts 3 s."""
    monkeypatch.setenv(ROUND_VARIABLE, "job/0/0")
    monkeypatch.setenv(NODE_TIMEOUT_VARIABLE, "6")
    with run_folder(tmp_path, monkeypatch) as directory:
        job = ThreeNodes(directory, 3)
        job.start(rules=m.Rules(peer_bytes_per_s=1e9, persists_all=False))
        for rank in job.ranks:
            rank.need_slots(num=3)
        job.train(1)
        job.save()
        remember(job)
        wait_until(lambda: is_copied(job), "the copies")
        wait_until(
            lambda: any(getattr(one, "step", 0) == 2 for one in journal_of(directory, 0)),
            "the journal has the step",
        )
        yield job
        for agent in job.agents:
            if is_alive(agent.pid):
                kill(agent.pid)


def end_followers(job, nodes, ending="dismissal"):
    for node in nodes:
        end_node(job, node, ending)
    wait_until(lambda: not any(is_alive(job.agents[n].pid) for n in nodes), "they have exited")


@pytest.mark.parametrize(
    ("fault", "ending"), [(signal.SIGKILL, "dismissal"), (signal.SIGSTOP, "signal")]
)
def test_I5_followers_that_end_without_a_coordinator_commit_their_newest_cut(
    unstored, fault, ending
):
    job = unstored
    owns = [rank.own["/rng"] for rank in job.ranks]
    job.train(1)
    assert job.ranks[1].freeze(3) and job.ranks[2].freeze(3)  # rank 0's shard is missing
    os.kill(job.agents[0].pid, fault)
    end_followers(job, [1, 2], ending)
    assert steps(job.directory) == [1, 2]
    stored = newest(job)
    assert stored.pieces[SHARD].digest == digest(b"".join(map(shard_of, range(3))))
    assert [bytes(data) for rank in range(3) for _, data in stored.read_rank(rank)] == owns
    assert read_lease(job.directory) is None


def test_I16_followers_do_not_commit_beside_a_coordinator_that_renews_its_lease(unstored):
    job, address = unstored, unstored.invitation
    holder = read_lease(job.directory).pid
    # The coordinator closes its port for another one, to which no follower is invited.
    assert job.ranks[0].ask(m.Listen(host="127.0.0.1"), m.Join) != address
    end_followers(job, [1, 2])
    assert steps(job.directory) == [1] and read_lease(job.directory).pid == holder


def test_a_follower_that_leaves_alone_does_not_take_the_lease(unstored):
    kill(unstored.agents[0].pid)
    lease = read_lease(unstored.directory)
    end_followers(unstored, [1])
    assert steps(unstored.directory) == [1] and read_lease(unstored.directory) == lease
    assert is_alive(unstored.agents[2].pid)


def test_a_launcher_can_wait_for_an_agent_that_has_got_the_signal_too(job):
    os.kill(job.agents[1].pid, signal.SIGTERM)
    job.ranks[1].ask(m.Status(), m.StatusReply)
    dismiss(job, 1)


def test_a_node_leaves_without_waiting_for_the_others_if_all_is_stored(job):
    end_node(job, 2, "signal")
    wait_until(lambda: not is_alive(job.agents[2].pid), "it has exited", EXIT_TIMEOUT_S / 2)
    assert status(job.directory).facts["members"] == [0, 1]


def test_with_three_slots_a_node_keeps_at_most_two_copies(tmp_path, monkeypatch):
    with run_folder(tmp_path, monkeypatch) as directory:
        job = ThreeNodes(directory, 3)
        job.start(rules=m.Rules(peer_bytes_per_s=1e9, persists_all=False))
        try:
            for rank in job.ranks:
                rank.need_slots(num=3)
            for _ in range(3):
                slots = remember(job)
                wait_until(
                    lambda slots=slots: all(slot.held for slot in slots) and is_copied(job),
                    "it is copied and held",
                )
            parts = [
                job.ranks[1].ask(m.FindSlots(generation=0, step=step), m.FindSlots).parts
                for step in (1, 2, 3)
            ]
            assert list(map(len, parts)) == [1, 2, 2]
        finally:
            for agent in job.agents[1:]:
                os.kill(agent.pid, signal.SIGKILL)


def test_each_node_writes_its_share_and_a_diverged_replica_is_named(job):
    stored = newest(job)
    assert (
        [shard.node for shard in stored.layout(SHARD)]
        == [stored.layout(f"/stage{rank}")[0].node for rank in range(3)]
        == [0, 1, 2]
    )
    assert stored.pieces[SHARD].digest == digest(b"".join(map(shard_of, range(3)))), (
        "leaves straddle the nodes"
    )
    assert [bytes(data) for rank in range(3) for _, data in stored.read_rank(rank)] == [
        rank.own["/rng"] for rank in job.ranks
    ]
    job.train(1)
    job.ranks[2].state["/b"] = b"x"
    job.snapshot()
    assert all(
        (failed := rank.expect(m.Failed)).diverged
        and "diverged" in failed.text
        and "/b (ranks 2)" in failed.text
        for rank in job.ranks
    )


def test_replicas_are_compared_by_the_new_layout_after_it_changes(job):
    wait_until(lambda: is_copied(job), "the copies")
    job.train(1)
    job.ranks[1].state["/new"], job.ranks[2].state["/new"] = b"a", b"b"
    job.snapshot()
    assert all("/new (ranks 2)" in rank.expect(m.Failed).text for rank in job.ranks)
    parts = [
        rank.ask(m.FindSlots(generation=0, step=job.step), m.FindSlots).parts for rank in job.ranks
    ]
    assert all(bool(part.layout_id) != part.is_copy for found in parts for part in found)


def test_replicas_that_differ_within_a_followers_node_count_as_diverged(tmp_path, monkeypatch):
    with run_folder(tmp_path, monkeypatch) as directory:
        job = ThreeNodes(directory, 3)
        job.nodes = ((0,), (1, 2))
        job.start()
        job.train(1)
        job.ranks[2].state["/b"] = b"x"
        job.snapshot()
        failed = job.ranks[0].expect(m.Failed)
        kill(job.agents[1].pid)
    assert failed.diverged and "node 1" in failed.text and "/b" in failed.text


def test_replicas_on_more_nodes_than_represent_them_are_compared_copied_and_written(
    tmp_path, monkeypatch
):
    with run_folder(tmp_path, monkeypatch) as directory:
        job = ThreeNodes(directory, 3)
        job.start(rules=m.Rules(peer_bytes_per_s=1e9))
        for rank in job.ranks:
            rank.state = {"/b": b"b"}
        job.train(1)
        job.save()
        wait_until(lambda: is_copied(job), "the copies")
        assert bytes(newest(job).get("/w")) == job.ranks[0].state["/w"]
        job.train(1)
        job.ranks[2].state["/b"] = b"x"
        job.snapshot()
        failed = job.ranks[0].expect(m.Failed)
        for agent in job.agents[1:]:
            kill(agent.pid)
    assert failed.diverged and "/b (ranks 2)" in failed.text


def test_each_port_drops_bad_clients_and_saves_continue(job):
    secret = read_secret(job.directory, job.invitation.secret_file, SystemClock())
    question = m.FindSlots(generation=0, step=1)
    for port in (
        job.invitation.port,
        *(rank.ask(question, m.FindSlots).parts[0].port for rank in job.ranks[:2]),
    ):
        with socket.create_connection(("127.0.0.1", port)) as raw:
            raw.sendall(b"garbage" * 100)
        # test_transfer.py covers the HTTP ports.
        for key in (None, b"x" * 32, secret) if port == job.invitation.port else ():
            with (
                zmq.Context() as context,
                new_socket(context, zmq.DEALER) as client,
                client.get_monitor_socket(zmq.EVENT_DISCONNECTED) as dropped,
            ):
                if key is None:
                    client.connect(f"tcp://127.0.0.1:{port}")
                else:
                    connect(client, "127.0.0.1", port, key)
                if key == secret:
                    client.send(b"malformed")
                    client.send(bytes(MAX_PEER_MESSAGE_BYTES + 1), copy=False)
                assert dropped.poll(60_000), "the connection was not closed"
                client.disable_monitor()
    job.train(1)
    assert job.save().step == 2


def test_I3_nan_or_corruption_in_a_followers_shard_is_not_committed(job):
    job.train(1)
    assert job.ranks[2].ready(job.step)
    slot = max(job.ranks[2].slots, key=lambda slot: slot.step)
    os.pwrite(
        slot.fd, b"!", os.pread(slot.fd, slot.size_bytes, 0).index(shard_of(2)) + SHARD_BYTES - 4
    )
    assert job.ranks[0].ready(job.step) and job.ranks[1].ready(job.step)
    assert "does not match its checksum" in job.ranks[0].expect(m.Failed).text
    job.train(1)
    job.ranks[1].state[SHARD] = struct.pack("<f", math.nan) + shard_of(1)[4:]
    job.snapshot()
    assert job.ranks[0].expect(m.Failed).poisoned and newest(job).commit.step == 1


def test_I15_an_uncommitted_snapshot_survives_its_node_and_is_committed_from_the_copy(job):
    manifests = os.path.join(job.directory, "manifests")
    os.rename(manifests, f"{manifests}.away")
    os.mknod(manifests)  # no node can write
    job.train(1)
    job.snapshot()
    job.ranks[0].expect(m.Failed)
    wait_until(lambda: is_copied(job), "all parts have a copy")
    job.vanish()
    wait_until(lambda: not status(job.directory).facts["members"], "all ranks have left")
    kill(job.agents[2].pid)
    os.unlink(manifests)
    os.rename(f"{manifests}.away", manifests)
    own = job.ranks[2].own["/rng"]
    plan = job.start()
    assert (plan.source, plan.step, plan.state_root) == ("memory", 2, "")
    wait_until(lambda: newest(job).commit.step == 2, "the base is committed")
    assert (
        bytes(newest(job).get(SHARD)) == b"".join(map(shard_of, range(3)))
        and "/stage2" in newest(job).pieces
    )
    assert [bytes(data) for _, data in newest(job).read_rank(2)] == [own]


@pytest.mark.parametrize(
    "job", [0.0, 1.0], indirect=True, ids=["copies off", "rate limit of 1 B/s"]
)
def test_I9_without_a_copy_a_lost_follower_fails_the_save_and_the_next_start_reads_the_disk(job):
    kill(job.agents[2].pid)
    wait_until(lambda: status(job.directory).facts["members"] == [0, 1], "the follower is missed")
    job.train(1)
    assert job.ranks[0].ready(job.step)
    assert "was lost" in job.ranks[1].expect(m.Failed).text
    job.vanish()
    plan = job.start()
    assert (plan.source, plan.step) == ("disk", 1)

    job.ranks[0].vanish()  # torchrun has given this node other ranks
    wait_until(lambda: status(job.directory).facts["members"] == [1, 2], "rank 0 has left")
    job.ranks[0].dial()
    job.ranks[0].ask(m.Hello(role="observer", pid=os.getpid()), m.Welcome)
    job.ranks[0].ask(m.Dismiss(keeper_pid=os.getpid()), m.Dismiss)
    with pytest.raises(ConnectionError):
        job.ranks[1].expect(m.Committed)


def reset_connections_to(port):
    subprocess.run(["ss", "-K", "dst", f"127.0.0.1:{port}"], check=True, capture_output=True)


def test_followers_connect_again_by_themselves_and_keep_their_workers(job):
    require("ss")
    for _ in range(3):
        reset_connections_to(job.invitation.port)
        job.train(1)
        job.snapshot()
        wait_until(lambda: status(job.directory).facts["last_ready"] == job.step, "the snapshot")
        wait_until(lambda: status(job.directory).phase == "idle", "its write")
    job.train(1)
    assert job.save().step == job.step and status(job.directory).facts["generation"] == 0
