"""The authenticated connection between agents, on loopback."""

import contextlib
import resource
import socket

import msgspec
import pytest
import zmq

from tests.rigs.waiting import wait_until
from unbroken.agent import network
from unbroken.agent.network import CoordinatorSocket, FollowerSocket
from unbroken.agent.peer_messages import CopyPart, Directive, Inventory
from unbroken.core.errors import Refused
from unbroken.core.host.hosts import Timeouts
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.snapshot.slot_table import SnapshotId


@pytest.fixture
def coordinator(tmp_path):
    with contextlib.closing(CoordinatorSocket(str(tmp_path), "main", "localhost")) as one:
        yield one


def follow(folder, coordinator):
    return contextlib.closing(
        FollowerSocket(str(folder), coordinator.invitation, "follower", SystemClock())
    )


def received(endpoint):
    wait_until(lambda: endpoint.has_input, "a message")
    return list(endpoint.receive())


def test_messages_pass_both_ways_and_each_side_notices_the_others_end(tmp_path, coordinator):
    assert coordinator.secret_path.stat().st_mode & 0o777 == 0o600
    with follow(tmp_path, coordinator) as follower:
        follower.send(Inventory(host="b"))
        assert received(coordinator) == [("follower", Inventory(host="b"))]
        assert coordinator.send("follower", Directive()) and received(follower) == [Directive()]
    wait_until(
        lambda: not coordinator.has_input and not coordinator.send("follower", Directive()),
        "the follower is missed",
    )
    with follow(tmp_path, coordinator) as follower:
        coordinator.close()
        wait_until(lambda: not follower.is_connected, "the coordinator is missed")
    assert not list(tmp_path.iterdir())


def test_the_list_of_parts_travels_once_for_each_change_and_connection(
    tmp_path, coordinator, monkeypatch
):
    lengths, send = [], coordinator._send
    monkeypatch.setattr(
        coordinator,
        "_send",
        lambda message, route: lengths.append(len(message.parts)) or send(message, route),
    )
    for sizes in ((2, 2, 3), (3, 3)):
        with follow(tmp_path, coordinator) as follower:
            follower.send(Inventory(host="b"))
            received(coordinator)
            for size in sizes:
                order = CopyPart(
                    SnapshotId(1, 0, False, size),
                    tuple(SnapshotPart(ranks=(rank,)) for rank in range(size)),
                    0,
                    1.0,
                )
                assert coordinator.send("follower", order) and received(follower) == [order]
    assert lengths == [2, 0, 3, 3, 0]


def test_a_wrong_or_missing_secret_and_garbage_deliver_nothing(tmp_path, coordinator, monkeypatch):
    port = coordinator.invitation.port
    (tmp_path / "other").mkdir()
    (tmp_path / "other" / coordinator.secret_path.name).write_bytes(b"x" * 32)
    with (
        zmq.Context.instance().socket(zmq.DEALER) as plain,
        socket.create_connection(("127.0.0.1", port)) as raw,
    ):
        plain.linger = 0
        plain.connect(f"tcp://127.0.0.1:{port}")
        plain.send(msgspec.msgpack.encode(Inventory(host="stranger")))
        raw.sendall(b"\x01\x00" + b"garbage" * 100)
        with (
            monkeypatch.context() as patch,
            pytest.raises(TimeoutError, match="cannot connect to the coordinator"),
        ):
            patch.setattr(network, "CONNECT_TIMEOUT_S", 0.5)
            follow(tmp_path / "other", coordinator)
        with follow(tmp_path, coordinator) as follower:
            follower.send(Inventory(host="b"))
            assert received(coordinator) == [("follower", Inventory(host="b"))]


@pytest.mark.long
def test_a_folder_that_is_not_shared_is_refused(tmp_path, coordinator, monkeypatch):
    monkeypatch.setattr("unbroken.agent.secret.SECRET_WAIT_S", 0.1)
    with pytest.raises(Refused, match="file system that all nodes share"):
        follow(tmp_path / "local", coordinator)


@pytest.mark.parametrize("server", ["leader", "coordinator"])
def test_the_servers_of_a_job_raise_a_low_limit_on_open_files(tmp_path, server):
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, hard))
    try:
        if server == "leader":
            from unbroken.cluster.leader.roles import serve  # imports torch

            serve("127.0.0.1", 0, Timeouts())
        else:
            network.CoordinatorSocket(str(tmp_path), "main", "localhost").close()
        assert resource.getrlimit(resource.RLIMIT_NOFILE) == (min(hard, 262_144), hard)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_late_message_of_a_replaced_connection_is_dropped(tmp_path, coordinator):
    with follow(tmp_path, coordinator) as old, follow(tmp_path, coordinator) as new:
        new.send(Inventory(host="new"))
        assert received(coordinator) == [("follower", Inventory(host="new"))]
        old.send(Inventory(host="old"))
        assert received(coordinator) == []
