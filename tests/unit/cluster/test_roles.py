"""A follower's connection to its leader."""

import socket
import threading

import pytest

from unbroken.cluster.leader import roles
from unbroken.core.host.hosts import Timeouts


def test_a_follower_notices_a_leader_that_exits_while_it_connects(monkeypatch):
    is_over = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def store_that_keeps_retrying(*args, **options):
            listener.close()
            is_over.wait(5)
            raise RuntimeError("The client socket has timed out")

        monkeypatch.setattr("torch.distributed.TCPStore", store_that_keeps_retrying)
        with pytest.raises(ConnectionResetError):
            roles._connect(*listener.getsockname(), Timeouts())
    is_over.set()
