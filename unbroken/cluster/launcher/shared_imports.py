"""Tell the spares which libraries the workers import, so that a spare's first start is as quick as
a restart.

The list goes through the run's storage, because the leader's store is not authenticated. A thread
reads and writes it, because that storage may be slow.
"""

from __future__ import annotations

import contextlib
import math
import threading
import zlib
from collections.abc import Callable

import msgspec

from unbroken.cluster.launcher.bulletin import STORAGE_ERRORS, quick_tier
from unbroken.cluster.leader.job_state import JobState, NodeState
from unbroken.cluster.pool.forked import ForkServer
from unbroken.core.codec.digest import text_digest
from unbroken.core.ports import Clock, Tier
from unbroken.store.paths import IMPORTS
from unbroken.worker.forkserver.imports import Import

INTERVAL_S = 5.0
MAX_INTERVAL_S = 30.0
"""A spare looks less and less often, because the list stops growing soon after the job's start."""

MAX_BYTES = 64 << 20


class SharedImports:
    """The list of libraries that the job's workers import, from which a spare preloads them.

    Call `offer` periodically while this node has workers, and `take` while it waits as a spare.

    Both are best effort.
    """

    def __init__(self, server: ForkServer, clock: Clock) -> None:
        self._server = server
        self._now = clock.monotonic
        self._thread: threading.Thread | None = None
        self._due_s = -math.inf
        self._pause_s = INTERVAL_S
        self._num_offered = 0
        self._read_path = ""
        self._received: list[list[Import]] = []

    def offer(self, node: NodeState, job: JobState) -> None:
        """Store the imports that the fork server has learned, on the first node of each role."""
        index = job.index_of(node.id)
        is_first = index is not None and job.members[index].role_rank == 0
        if is_first and self._server.num_learned > self._num_offered and self._is_due(job):
            entries = self._server.portable_imports()
            self._in_background(job, lambda tier: self._write(tier, _name(node, job), entries))

    def take(self, node: NodeState, job: JobState) -> bool:
        """Give the fork server the imports that were read. Returns True once a list has arrived."""
        while self._received:
            self._server.adopt(self._received.pop(0))
        if self._is_due(job):
            self._in_background(job, lambda tier: self._read(tier, _name(node, job)))
            self._due_s = self._now() + self._pause_s
            self._pause_s = min(MAX_INTERVAL_S, self._pause_s + INTERVAL_S)
        return bool(self._read_path)

    def _is_due(self, job: JobState) -> bool:
        is_busy = self._thread is not None and self._thread.is_alive()
        return bool(job.run) and not is_busy and self._now() >= self._due_s

    def _in_background(self, job: JobState, work: Callable[[Tier], None]) -> None:
        def attempt() -> None:
            # The next turn tries again.
            with contextlib.suppress(*STORAGE_ERRORS, msgspec.DecodeError, zlib.error):
                work(quick_tier(job.run))

        self._due_s = self._now() + INTERVAL_S
        self._thread = threading.Thread(target=attempt, name="shared-imports", daemon=True)
        self._thread.start()

    def _write(self, tier: Tier, name: str, entries: list[Import]) -> None:
        path = f"{name}{len(entries):09d}"
        with contextlib.suppress(FileExistsError):  # from the node that this one has replaced
            tier.create(path, [zlib.compress(msgspec.json.encode(entries))])
        self._num_offered = len(entries)

        of_this_job = name.partition("-")[0]
        for other in list(tier.list(IMPORTS)):
            is_outdated = other.startswith(name) and other < path
            if is_outdated or not other.startswith(of_this_job):
                tier.delete(other)

    def _read(self, tier: Tier, name: str) -> None:
        newest = max((path for path in tier.list(IMPORTS) if path.startswith(name)), default="")
        if newest > self._read_path:
            text = zlib.decompressobj().decompress(tier.read(newest, 0, MAX_BYTES), MAX_BYTES)
            self._received.append(msgspec.json.decode(text, type=list[Import]))
            self._read_path = newest


def _name(node: NodeState, job: JobState) -> str:
    """Return the prefix of the paths of the import lists for this launch and this node's `--role`.

    An earlier launch, or a node with another role, may run another script.
    """
    return f"{IMPORTS}/{text_digest(job.leader.job)[:16]}-{text_digest(node.role)[:16]}-"
