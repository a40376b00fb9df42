"""Verify committed checkpoints periodically, to find corruption while older checkpoints or other
copies still exist.

A low-priority thread reads the packs of all visible checkpoints, bypassing the page cache, at up to
BYTES_PER_S. It only reports: startup finds the same damage, condemns the checkpoint and falls back
to an older one. Passes restart with the agent and use a random order, so that jobs shorter than one
pass also cover a large folder eventually.
"""

from __future__ import annotations

import contextlib
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Damaged, StoreError, UnbrokenError, describe
from unbroken.core.host.os import yield_to_others
from unbroken.core.journal.events import DAMAGED
from unbroken.core.journal.records import CommitEntry, EventRecord
from unbroken.core.ports import Clock, Nonces, Tier
from unbroken.core.readable.amounts import abbreviate
from unbroken.store import paths
from unbroken.store.logs.log import key_of
from unbroken.store.packs.packs import audit_pack
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.store.tiers.disk import DiskTier
from unbroken.store.tiers.limit import LimitTier

BYTES_PER_S = 32 << 20
"""At this rate 100 GB take 50 minutes.

It is about 5 % of a disk's bandwidth and 0.5 % of a core.
"""

FIRST_S = 60.0
"""Delay of the first pass, to avoid competing with startup reads.

A shorter scrub interval shortens it.
"""

MAX_FINDINGS = 64
"""Limit on the findings that are queued, and on those remembered to avoid repeated reports."""


@dataclass(frozen=True)
class Finding:
    """A corrupt object and the checkpoints that need it."""

    path: str
    reason: str
    steps: tuple[int, ...]

    def __str__(self) -> str:
        steps = abbreviate(self.steps, 8)
        return f"{self.path}: {self.reason}; needed by the checkpoints of steps {steps}"

    def event(self, at_step: int) -> EventRecord:
        """Return the finding as a journal event."""
        return DAMAGED.record(
            at_step, {"path": self.path, "reason": self.reason, "steps": list(self.steps[:64])}
        )


class Scrub:
    """The thread that reads committed checkpoints again, and reports those that are damaged.

    Call `begin` at each start, `take` from the event loop and `stop` at exit. It calls `wake` on a
    finding.
    """

    def __init__(self, clock: Clock, nonces: Nonces, wake: Callable[[], None]) -> None:
        self._clock = clock
        self._nonces = nonces
        self._wake = wake
        self._found: deque[Finding] = deque(maxlen=MAX_FINDINGS)
        self._known: deque[str] = deque(maxlen=MAX_FINDINGS)
        self._ending = threading.Event()
        self._thread: threading.Thread | None = None

    def begin(self, repository: Repository, root: str, every_s: float | None) -> None:
        """Scrub this run every `every_s` seconds. None disables scrubbing."""
        self.stop()
        if every_s is not None:
            self._ending = ending = threading.Event()
            self._thread = threading.Thread(
                target=self._work,
                args=(repository, tier_at(root), every_s, ending),
                name="scrub",
                daemon=True,
            )
            self._thread.start()

    def take(self) -> list[Finding]:
        """Return the findings since the last call."""
        return [self._found.popleft() for _ in range(len(self._found))]

    def stop(self) -> None:
        """Stop scrubbing. The thread is not joined, because it writes nothing."""
        self._ending.set()

    def _work(
        self, repository: Repository, tier: Tier, every_s: float, ending: threading.Event
    ) -> None:
        yield_to_others()
        pause_s = min(FIRST_S, every_s)
        while not ending.wait(pause_s):
            try:
                self._read_all(repository, tier, ending)
            except (OSError, UnbrokenError) as error:
                # Safe: it is said, and the next pass tries again.
                print(
                    f"stored checkpoints could not be read through: {describe(error)}", flush=True
                )
            pause_s = every_s

    def _read_all(self, repository: Repository, tier: Tier, ending: threading.Event) -> None:
        limited, order = LimitTier(tier, BYTES_PER_S, clock=self._clock), self._nonces.nonce()
        needed: dict[str, list[CommitEntry]] = {}
        for commit in repository.visible(lossy=True):
            try:
                packs = {
                    chunk.pack
                    for manifest in repository.manifests(commit)
                    for chunk in manifest.chunks
                }
            except Damaged as damaged:
                self._judge(repository, damaged, [commit])
                continue
            for pack in packs:
                needed.setdefault(pack, []).append(commit)
        for pack in sorted(needed, key=lambda path: text_digest(order, path)):
            if ending.is_set():
                return
            _drop_from_cache(tier, pack)
            try:
                audit_pack(limited, pack)
            except Damaged as damaged:
                self._judge(repository, damaged, needed[pack])
            _drop_from_cache(tier, pack)

    def _judge(self, repository: Repository, damaged: Damaged, commits: list[CommitEntry]) -> None:
        """Report damage only if the run and a checkpoint that needs the object still exist: either
        may have been removed meanwhile.
        """
        there = {key_of(commit) for commit in repository.visible(lossy=True)}
        steps = tuple(commit.step for commit in commits if key_of(commit) in there)
        if (
            steps
            and damaged.path not in self._known
            and repository.is_there()
            and paths.is_ours(damaged.path)
        ):
            self._known.append(damaged.path)
            self._found.append(Finding(damaged.path, damaged.reason, steps))
            self._wake()


def _drop_from_cache(tier: Tier, pack: str) -> None:
    if isinstance(tier, DiskTier):
        with contextlib.suppress(OSError, StoreError):  # the read may then come from the page cache
            tier.forget(pack)
