"""What keeps the leader's messages small in a job of thousands of nodes."""

import resource
from types import SimpleNamespace

import msgspec
import pytest
from msgspec.structs import replace

from tests.rigs.memory_tier import MemoryTier
from tests.rigs.virtual_job import STOPPED
from unbroken.cluster.flags.command import UsageError, parse
from unbroken.cluster.leader import mailbox
from unbroken.cluster.leader.election import Election
from unbroken.cluster.leader.job_state import JobState, Leader, Member, NodeState
from unbroken.cluster.leader.membership import Membership
from unbroken.cluster.leader.roles import serve
from unbroken.cluster.leader.rules import Rules
from unbroken.cluster.leader.signatures import Signer
from unbroken.core.host import hosts
from unbroken.core.restarts.restart_policy import Options
from unbroken.store.logs.register import TierRegister

MEMBERS = tuple(
    Member(f"n{index}", f"host{index}", 8 if index < 300 else 4, index, 9) for index in range(320)
)


@pytest.fixture
def store():
    return serve("127.0.0.1", 0, hosts.Timeouts())


def leader_at(store):
    return mailbox.LeaderMailbox(store, Signer("leader"))


def follower_at(store, name):
    follower = mailbox.FollowerMailbox(store, Signer(name), name)
    follower.job()
    leader_at(store).answer()
    return follower


def with_methods(store, **replaced):
    names = ("set", "check", "compare_set", "multi_get", "multi_set")
    return SimpleNamespace(**{name: getattr(store, name) for name in names} | replaced)


def test_most_launchers_of_a_large_job_learn_only_their_own_ranks(store):
    job = JobState(round=0, phase="running", members=MEMBERS)
    leader_at(store).announce(job)
    seen = [follower_at(store, member.id).job() for member in MEMBERS]
    assert [index for index, one in enumerate(seen) if not one.is_abridged] == list(
        range(1, 320, 10)
    ) and seen[1] == job
    for index, one in enumerate(seen[::7]):
        assert (one.index_of(f"n{7 * index}"), one.ranks_of(7 * index), one.world_size) == (
            7 * index,
            job.ranks_of(7 * index),
            2480,
        )
        assert one.members[7 * index] == MEMBERS[7 * index]


def test_a_launcher_follows_its_seat_through_rounds_and_into_a_small_job(store):
    launcher, leader = follower_at(store, "n319"), leader_at(store)
    rounds = [
        (MEMBERS, 319),
        ((MEMBERS[-1], *MEMBERS[1:-1]), 0),
        (MEMBERS[:-1], None),
        (MEMBERS[-3:], 2),
        (MEMBERS, 319),
    ]
    for number, (members, index) in enumerate(rounds):
        for phase in ("running", "stopping"):
            job = JobState(round=number, phase=phase, members=members)
            leader.announce(job)
            seen = launcher.job()
            assert (seen.phase, seen.index_of("n319"), len(seen.members)) == (
                phase,
                index,
                len(members),
            )


@pytest.mark.parametrize(
    ("before", "after"),
    [(MEMBERS, MEMBERS[::-1]), (MEMBERS, MEMBERS[:3]), (MEMBERS[2::-1], MEMBERS)],
)
def test_a_launcher_never_mixes_two_rounds_while_the_second_is_written(store, before, after):
    jobs = [
        JobState(round=number, members=members) for number, members in enumerate((before, after))
    ]
    slow_store = with_methods(store)
    leader = leader_at(slow_store)
    leader.announce(jobs[0])

    def set_in_turn(keys, values):
        for number, (key, value) in enumerate(zip(keys, values, strict=True)):
            store.set(key, value)
            # n1 is a deputy.
            for name in ("n0", "n1") if number < 5 or number > len(keys) - 5 else ():
                if (seen := follower_at(store, name).job()) is not None:
                    assert (seen.index_of(name), seen.world_size) == (
                        jobs[seen.round].index_of(name),
                        jobs[seen.round].world_size,
                    )

    slow_store.multi_set = set_in_turn
    leader.announce(jobs[1])
    assert follower_at(store, "n0").job().round == 1


def test_a_heartbeat_does_not_carry_the_state(store):
    leader, follower, state = (
        leader_at(store),
        follower_at(store, "a"),
        NodeState(id="a", host="a", workers=8, beat=1),
    )
    for change in ({}, {"beat": 2}, {"beat": 3, "round": 0}, {"beat": 4}):
        follower.send(state := replace(state, **change))
        assert leader.changed_states() == [state] and leader.changed_states() == []
    assert b'"beat":3' in store.get(f"{mailbox.IDS}/a")


def test_a_state_that_changes_back_while_the_leader_reads_it_is_read_again(store):
    follower, state = follower_at(store, "a"), NodeState(id="a", host="a", workers=8)
    follower.send(state)

    def get_too_late(keys):
        if keys != [f"{mailbox.IDS}/a"] or follower.sent.beat:
            return store.multi_get(keys)
        follower.send(replace(state, stays=True))
        values = store.multi_get(keys)
        follower.send(state)
        return values

    leader = leader_at(with_methods(store, multi_get=get_too_late))
    assert leader.changed_states()[0].stays
    follower.send(replace(state, beat=1))
    assert not leader.changed_states()[0].stays


def test_only_a_launcher_that_knows_the_members_takes_over():
    lease, lost = TierRegister(MemoryTier(), "lease"), Leader(id="a", host="a")
    assert lease.swap(lease.read()[0], msgspec.json.encode(lost))
    election = Election("b", lost, lambda: Leader(id="b"), hosts.Timeouts())
    for may_lead in (False, True):
        election.watch(0, lease, silent_s=1, is_closed=True, may_lead=may_lead)
        assert election.is_leader == may_lead


def test_a_failure_of_all_ranks_names_few_but_keeps_each_exit_code():
    states = [
        NodeState(id=f"n{index}", host=f"host{index}", workers=8, index=index, store_port=1)
        for index in range(100)
    ]
    membership = Membership(states[0], Rules(min_nodes=100, max_nodes=100), Options(), 0)
    assert membership.update(0, states).phase == "running"

    def failed(state):
        code = {40: -9, 70: 4}.get(state.index, 1)
        codes = tuple((8 * state.index + local, code) for local in range(8))
        return replace(
            state, round=0, failure=replace(STOPPED, codes=codes, rank=codes[0][0], error="error")
        )

    job = membership.update(1, map(failed, states))
    assert job.failure.codes == ((0, 1), *((rank, -9) for rank in range(320, 328)), (560, 4))
    assert (job.failure.node, job.phase, job.exit_code) == ("host40", "ended", 4)


@pytest.mark.parametrize(
    ("nodes", "text"), [(20_000, "at most 16,384"), (2000, "needs 6,256 open files")]
)
def test_a_job_beyond_a_limit_is_refused_by_its_launchers(monkeypatch, tmp_path, nodes, text):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (1024, 4096))
    with pytest.raises(UsageError, match=text):
        parse(["--nnodes", str(nodes), "--master-addr", "127.0.0.1", __file__], str(tmp_path))


@pytest.mark.parametrize(
    ("own", "first", "peer", "expected"),
    [
        (["10.0.0.1"], "node0", "10.0.0.2", None),
        (["127.0.1.1"], "node0", "10.0.0.2", "eth0"),
        (["127.0.1.1", "10.0.0.1"], "node0", "10.0.0.2", "eth0"),
        (["127.0.1.1"], "node0", "", "lo"),
        (["10.0.0.1"], "127.0.0.1", "10.0.0.2", "lo"),
    ],
)
def test_gloo_on_node_0_uses_the_interface_towards_another_host(
    monkeypatch, own, first, peer, expected
):
    monkeypatch.setattr(hosts, "own_addresses", lambda _: own)
    monkeypatch.setattr(
        hosts, "interface_towards", lambda host: "eth0" if host.startswith("10.") else "lo"
    )
    assert hosts.gloo_interface(first, peer) == expected
