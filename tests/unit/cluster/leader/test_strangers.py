"""What someone without the launchers' secret can do to the leader's store."""

import contextlib
import socket

import pytest
from msgspec.structs import replace
from torch.distributed import TCPStore

from tests.rigs.ports import reserve_port
from tests.rigs.waiting import wait_until
from unbroken.cluster.flags.command import parse
from unbroken.cluster.leader.job_state import JobState, Leader, NodeState
from unbroken.cluster.leader.mailbox import FollowerMailbox, LeaderMailbox
from unbroken.cluster.leader.rendezvous import Rendezvous
from unbroken.cluster.leader.roles import serve
from unbroken.cluster.leader.signatures import Signer
from unbroken.core.host import hosts
from unbroken.core.ports import SystemClock

RUNNING = JobState(phase="running", round=0)
STATE = NodeState(id="a", host="a", workers=8)


@pytest.fixture
def store():
    return serve("127.0.0.1", 0, hosts.Timeouts(node_s=0.2))


@pytest.fixture
def ends(store, tmp_path):
    signers = Signer("leader", is_required=True), Signer("a", is_required=True)
    signers[0].create(str(tmp_path))
    leader, follower = LeaderMailbox(store, signers[0]), FollowerMailbox(store, signers[1], "a")
    leader.announce(RUNNING)
    assert follower.job() is None
    leader.answer()
    assert follower.job() is None
    signers[1].fetch(str(tmp_path), SystemClock())
    assert follower.job() == RUNNING
    follower.send(STATE)
    assert leader.changed_states() == [STATE]
    return leader, follower


@pytest.mark.parametrize("has_own_secret", [False, True])
def test_forged_values_are_ignored(store, ends, tmp_path, has_own_secret):
    leader, follower = ends
    stranger = Signer("leader")
    if has_own_secret:
        stranger.create(str(tmp_path / "elsewhere"))
    FollowerMailbox(store, stranger, "b").claim("none", Leader(id="b"))
    LeaderMailbox(store, stranger).announce(JobState(phase="ended"))
    for state in (replace(STATE, signal=15), replace(STATE, id="b")):
        forger = FollowerMailbox(store, stranger, state.id)
        forger._host = "leader"
        forger.send(state)
    assert (follower.job(), leader.changed_states(), leader.claimant("none")) == (RUNNING, [], None)


def test_an_old_value_cannot_be_written_again(store, ends):
    leader, follower = ends
    old = {key: store.get(key) for key in store.list_keys()}
    leader.announce(later := replace(RUNNING, round=1))
    follower.send(replace(STATE, round=1))
    assert follower.job() == later and leader.changed_states()
    store.multi_set(list(old), list(old.values()))
    assert follower.job() == later and not leader.changed_states()


def test_the_values_of_a_crashed_launch_steer_no_later_one(store, ends, tmp_path):
    ends[0].announce(JobState(phase="ended"))
    ends[1].claim("none", Leader(id="a"))
    crashed = {key: store.get(key) for key in store.list_keys()}
    signers = Signer("next", is_required=True), Signer("b", is_required=True)
    signers[0].create(str(tmp_path))
    leader, follower = LeaderMailbox(store, signers[0]), FollowerMailbox(store, signers[1], "b")
    for _ in range(3):
        leader.announce(RUNNING)
        store.multi_set(list(crashed), list(crashed.values()))
        assert not (follower.job() or leader.changed_states() or leader.claimant("none"))
        for signer in (one for one in signers if one.wanted):
            signer.fetch(str(tmp_path), SystemClock())
        leader.answer()


@pytest.mark.parametrize("damage", [b"", b"{", b"\xff 1 2 3 4", None])
def test_the_job_goes_on_after_every_key_was_damaged(store, ends, damage):
    leader, follower = ends
    for key in store.list_keys():
        store.delete_key(key) if damage is None else store.set(key, damage)
    assert follower.job() == RUNNING and not leader.changed_states()
    leader.announce(later := replace(RUNNING, round=1))
    follower.send(state := replace(STATE, round=1))
    assert follower.job() == later and leader.changed_states() == [state]


@contextlib.contextmanager
def two_launchers(tmp_path, folders):
    flags = f"--nnodes 2 --master-port {reserve_port()} -m train".split()
    commands = [parse([f"--node-rank={index}", *flags], str(tmp_path)) for index in range(2)]
    launchers = [
        Rendezvous(command.endpoint, command.options, SystemClock(), folder)
        for command, folder in zip(commands, folders, strict=True)
    ]
    with contextlib.ExitStack() as stack:
        for launcher in launchers:
            launcher.open()
            stack.enter_context(launcher._alive)
            stack.callback(launcher.close)
        yield launchers


@pytest.mark.parametrize("is_attached", [True, False])
def test_launchers_get_their_secret_from_the_run_folder(tmp_path, is_attached):
    run = tmp_path / "run"
    with two_launchers(tmp_path, [str(run) * is_attached] * 2) as (leader, follower):
        wait_until(follower.job, "contact", 60)
        leader.publish(run=str(run), store_port=1)
        wait_until(lambda: follower.signer.name and follower.job().round == 0, "the start", 60)
        assert (run / follower.signer.name).stat().st_mode & 0o777 == 0o600
        stranger = TCPStore("127.0.0.1", leader.endpoint.port, wait_for_workers=False)
        LeaderMailbox(stranger, Signer("x")).announce(JobState(phase="ended"))
        follower.publish(round=0, signal=15)
        leader.publish(round=0)
        wait_until(lambda: follower.job().phase == "ended", "the stop", 60)
        assert "asked to stop" in follower.job().reason
    assert not list(run.glob(".secret-*"))


def test_a_launcher_that_sees_another_folder_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("unbroken.agent.secret.SECRET_WAIT_S", 0.1)
    folders = [str(tmp_path / name) for name in "ab"]
    with two_launchers(tmp_path, folders) as (_, follower):
        wait_until(follower.job, "the refusal", 60)
        assert follower.job().exit_code == 4
        assert "file system that all nodes share" in follower.job().reason


def test_a_store_listens_only_at_the_address_of_its_job(monkeypatch):
    # On loopback, 127.0.0.2 stands for the job's interface, and 127.0.0.1 for another one.
    monkeypatch.setattr(hosts, "is_loopback", "127.0.0.1".__eq__)
    monkeypatch.setattr("unbroken.cluster.leader.roles.is_loopback", hosts.is_loopback)
    store = serve("127.0.0.2", 0, hosts.Timeouts())
    socket.create_connection(("127.0.0.2", store.port)).close()
    with pytest.raises(ConnectionRefusedError):
        socket.create_connection(("127.0.0.1", store.port))
