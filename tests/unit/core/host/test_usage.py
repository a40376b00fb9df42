"""Tell a slow transfer from idleness."""

import os
import socket

from unbroken.core.host.usage import TransferMeter


def test_a_slow_download_counts_although_it_touches_no_file():
    meter = TransferMeter()
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        assert not meter.has_moved([os.getpid()], 0)
        assert not meter.has_moved([os.getpid()], 10)
        with server.accept()[0] as sender:
            sender.sendall(bytes(20_000))
            client.recv(20_000, socket.MSG_WAITALL)
            assert meter.has_moved([os.getpid()], 20)
            assert not meter.has_moved([os.getpid()], 30)
