"""Measure the rate and the CPU time of a snapshot transfer between two processes, beside an
unverified copy over one bare socket.

Both are on loopback. The snapshot has the tensor sizes of a small transformer. The bare socket and
the peer copy write into memory that is used again. A replacement's fetch needs new shared memory.
"""

from __future__ import annotations

import json
import multiprocessing
import os
import socket
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path

import numpy as np
import psutil

from tests.rigs.certificates import tls_folder
from unbroken.agent.fetched import FetchedPieces
from unbroken.core.host.hosts import TLS_VARIABLE
from unbroken.core.journal.records import Piece
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.snapshot.memory_source import MemorySource
from unbroken.snapshot.node_snapshot import Staged
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.slots import checksum
from unbroken.snapshot.transfer import SnapshotServer, peer_sources

SIZES = [150 << 20] * 3 + [9 << 20] * 36 + [7 << 20] * 18 + [2 << 20] * 18 + [3072] * 150
ROUNDS = 7
SECRET = bytes(32)
SNAPSHOT = SnapshotId(1, 0, False, 1)


def send(tls: str, ports: Connection) -> None:
    """Serve the snapshot on a bare socket, and as an agent does without and with TLS."""
    staged = []
    for number, size in enumerate(SIZES):
        data = np.full(size, number, np.uint8).data
        piece = Piece(pointer=f"/{number}", dtype="uint8", shape=(size,))
        staged.append(Staged(0, piece, data, checksum(data), b"", None))
    source = MemorySource((0,), staged)
    servers = []
    for folder in ("", tls):
        os.environ[TLS_VARIABLE] = folder
        servers.append(SnapshotServer("localhost", SECRET, lambda snapshot, rank: source))
    with socket.create_server(("127.0.0.1", 0)) as listener:
        ports.send([listener.getsockname()[1], *(server.port for server in servers)])
        while True:
            with listener.accept()[0] as connection:
                for one in staged:
                    connection.sendall(one.data)


def bare_socket(port: int, target: memoryview) -> None:
    with socket.create_connection(("127.0.0.1", port)) as connection:
        assert connection.recv_into(target, 0, socket.MSG_WAITALL) == len(target)


def peer_copy(port: int, tls: str, target: memoryview) -> None:
    os.environ[TLS_VARIABLE] = tls
    part = SnapshotPart(ranks=(0,), host="127.0.0.1", port=port)
    with peer_sources(SECRET, SNAPSHOT, [part]) as (peer,):
        assert len(list(peer.pull(peer.entries(), target))) == len(SIZES)


def fetch(port: int) -> FetchedPieces:
    os.environ[TLS_VARIABLE] = ""
    part, pieces = SnapshotPart(ranks=(0,), host="127.0.0.1", port=port), FetchedPieces()
    with peer_sources(SECRET, SNAPSHOT, [part]) as (peer,):
        orders = [(entry.to_fetch(), (part,)) for entry in peer.entries()]
    assert all(pieces.fetch(SECRET, SNAPSHOT, orders, rank=0))
    return pieces


def timed(copy: Callable[[], object], sender: psutil.Process) -> dict[str, float]:
    def clocks() -> np.ndarray:
        return np.array([time.monotonic(), sum(sender.cpu_times()[:2]), time.process_time()])

    began = clocks()
    received = copy()
    wall, sending, receiving = (clocks() - began) / (sum(SIZES) / 1e9)
    del received
    return {
        "gb_per_s": 1 / wall,
        "sender_cpu_s_per_gb": sending,
        "receiver_cpu_s_per_gb": receiving,
    }


def main() -> None:
    """Print the medians of interleaved rounds as JSON."""
    rounds = defaultdict(list)
    with tempfile.TemporaryDirectory() as folder:
        tls = tls_folder(Path(folder, "tls"))
        ports, senders_end = multiprocessing.Pipe()
        sender = multiprocessing.Process(target=send, args=(tls, senders_end), daemon=True)
        sender.start()
        bare, signed, encrypted = ports.recv()
        target = np.ones(sum(SIZES), np.uint8).data
        arms = {
            "bare socket": partial(bare_socket, bare, target),
            "peer copy": partial(peer_copy, signed, "", target),
            "peer copy with TLS": partial(peer_copy, encrypted, tls, target),
            "fetch": partial(fetch, signed),
        }
        for _ in range(ROUNDS):
            for name, copy in arms.items():
                rounds[name].append(timed(copy, psutil.Process(sender.pid)))
    medians = {
        name: {key: round(statistics.median(row[key] for row in rows), 2) for key in rows[0]}
        for name, rows in rounds.items()
    }
    facts = {"size_gb": round(sum(SIZES) / 1e9, 2), "load": round(os.getloadavg()[0], 1)}
    print(json.dumps(facts | medians))


if __name__ == "__main__":
    main()
