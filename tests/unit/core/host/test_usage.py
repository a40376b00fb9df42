"""Tell a slow transfer, and a wait for a core, from idleness."""

import hashlib
import os
import socket
import threading
from concurrent.futures import ThreadPoolExecutor

from unbroken.core.host.usage import TransferMeter, queued_seconds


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


def test_threads_that_share_a_core_are_seen_waiting_for_it():
    core, together = min(os.sched_getaffinity(0)), threading.Barrier(2)

    def compute_and_measure(_):
        os.sched_setaffinity(0, {core})  # only this thread's
        together.wait()
        hashlib.pbkdf2_hmac("sha256", b"", b"", 200_000)  # without the GIL
        return queued_seconds([os.getpid()])[threading.get_native_id()]

    with ThreadPoolExecutor(2) as pool:
        assert max(pool.map(compute_and_measure, range(2))) > 0.005
