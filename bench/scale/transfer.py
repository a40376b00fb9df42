"""Measure the CPU time of a snapshot transfer between agents, with and without TLS, beside an
unverified copy over a plain socket.

Both ends run in this process, on loopback. The snapshot has the tensor sizes of a small
transformer, and arrives in new memory.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import statistics
import tempfile
import threading
import time
from collections import defaultdict
from functools import partial
from pathlib import Path

import numpy as np

from tests.rigs.certificates import tls_folder
from unbroken.core.host.hosts import TLS_VARIABLE
from unbroken.core.journal.records import Piece
from unbroken.core.protocol.messages import SnapshotPart
from unbroken.snapshot.memory_source import MemorySource
from unbroken.snapshot.node_snapshot import Staged
from unbroken.snapshot.slot_table import SnapshotId
from unbroken.snapshot.slots import checksum
from unbroken.snapshot.transfer import SnapshotServer, peer_sources

SIZES = [9 << 20] * 36 + [7 << 20] * 18 + [2 << 20] * 18 + [3072] * 150
ROUNDS = 5
SECRET = bytes(32)


def plain_socket(source: MemorySource) -> list[object]:
    """Send all pieces in one stream."""
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as client,
    ):
        with server.accept()[0] as sender:
            threading.Thread(
                target=lambda: [sender.sendall(one.data) for one in source.staged.values()]
            ).start()
            buffers = [np.empty(size, np.uint8) for size in SIZES]
            assert [client.recv_into(one, 0, socket.MSG_WAITALL) for one in buffers] == SIZES
        return list(buffers)


def agents(tls: str, source: MemorySource, *, batched: bool = False) -> list[object]:
    """Read each piece as a restore does, or `batched` as a peer copy does."""
    os.environ[TLS_VARIABLE] = tls
    with contextlib.closing(
        SnapshotServer("localhost", SECRET, lambda snapshot, rank: source)
    ) as server:
        part = SnapshotPart(ranks=(0,), host=server.host, port=server.port)
        with peer_sources(SECRET, SnapshotId(1, 0, False, 1), [part]) as (peer,):
            if batched:
                return list(peer.read_all(source.entries()))
            return [peer.read(key) for key in source.staged]


def main() -> None:
    """Print the medians of interleaved rounds as JSON."""
    views = [np.full(size, number % 256, np.uint8).data for number, size in enumerate(SIZES)]
    pieces = [
        Piece(pointer=f"/{number}", dtype="uint8", shape=(size,))
        for number, size in enumerate(SIZES)
    ]
    source = MemorySource(
        (0,),
        [
            Staged(0, piece, view, checksum(view), b"", None)
            for piece, view in zip(pieces, views, strict=True)
        ],
    )
    size_gb, found = sum(SIZES) / 1e9, defaultdict(list)
    with tempfile.TemporaryDirectory() as folder:
        tls = tls_folder(Path(folder, "tls"))
        arms = {
            "plain socket": plain_socket,
            "signed": partial(agents, ""),
            "TLS": partial(agents, tls),
        }
        arms["signed, batched"] = partial(agents, "", batched=True)
        for _ in range(ROUNDS):
            for name, copy in arms.items():
                began_cpu_s, began_s = time.process_time(), time.monotonic()
                received = copy(source)
                found[name].append(
                    (
                        (time.process_time() - began_cpu_s) / size_gb,
                        size_gb / (time.monotonic() - began_s),
                    )
                )
                del received
    medians = {
        name: [round(statistics.median(column), 2) for column in zip(*rows, strict=True)]
        for name, rows in found.items()
    }
    print(
        json.dumps(
            {"size_gb": round(size_gb, 2)}
            | {
                name: {"cpu_s_per_gb": cpu, "gb_per_s": rate}
                for name, (cpu, rate) in medians.items()
            }
        )
    )


if __name__ == "__main__":
    main()
