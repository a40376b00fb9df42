"""Notice a rank that is killed before it has met its peers.

A script starts rank 1 with `subprocess.Popen`, and goes on as rank 0. If rank 1 is killed during
its imports, no collective fails, and rank 0 waits at the rendezvous for half an hour.

Only a peer that is inside `init_process_group` counts as waiting. Ranks that evaluate separate
shards may never meet, or may have met already, and their script may well outlive the loss of one.

A rank's *helper*, such as a sandbox that runs generated code, inherits RANK and so looks like a
rank too. Nobody waits for it, and the script may kill it on purpose.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple

from unbroken.cluster.pool.member_exits import MemberExits
from unbroken.core.host.os import exiting_code, is_alive, reaped_code, stat_fields
from unbroken.core.ports import Clock
from unbroken.worker.attached_link import RankBegan

NOTICED_WITHIN_S = 5.0
"""A parent that watches its ranks, or that has killed one on purpose, ends the others in time."""


class LostRank(NamedTuple):
    """A rank that a signal has ended, and the `peers` that were alive then."""

    pid: int
    began: RankBegan
    code: int
    at_s: float
    peers: list[int]


class EarlyRanks:
    """Watches the ranks that a script has started, until they train.

    Any thread may call `add` and `note_rendezvous`.
    """

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self._ranks: dict[int, RankBegan] = {}
        self._like_parent: set[int] = set()
        self._ended: set[int] = set()
        self._exits = MemberExits()
        self._lost: list[LostRank] = []
        self._newest: dict[RankBegan, int] = {}
        self._waiting_since_s: dict[int, float] = {}

    def add(self, pid: int, began: RankBegan, parents_words: Iterable[str]) -> None:
        """Watch a rank. `parents_words` include the script of the program that has started it."""
        if self._is_below_rank(began.parent):
            return
        if began.script in map(os.path.basename, parents_words):
            self._like_parent.add(pid)
        self._ranks[pid] = began
        self._newest[began] = pid
        self._ended.discard(pid)
        self._exits.watch(pid)

    def note_rendezvous(self, pid: int, *, is_waiting: bool) -> None:
        """Note that a process has entered `init_process_group`, or has left it."""
        if is_waiting:
            self._waiting_since_s[pid] = self._clock.monotonic()
        else:
            self._waiting_since_s.pop(pid, None)

    def awaited(self, members: Collection[int]) -> list[LostRank]:
        """Return, once, the killed ranks whose peers still wait. `members` have begun to train."""
        self._ended |= self._exits.collect(
            lambda: self._ranks.keys() - members - self._ended,
            lambda pidfds: self._note_exits(pidfds, members),
        )
        due_s = self._clock.monotonic() - NOTICED_WITHIN_S
        waiting = {pid for pid, since_s in self._waiting_since_s.copy().items() if since_s <= due_s}
        due = [
            one
            for one in self._lost
            if one.at_s <= due_s
            and self._newest[one.began] == one.pid  # the script may have started that rank again
            and any(map(is_alive, waiting.intersection(one.peers)))
        ]
        self._lost = [one for one in self._lost if one not in due and any(map(is_alive, one.peers))]
        return due

    def _is_below_rank(self, parent: int) -> bool:
        """A shell or a pool's worker may stand between a rank and its helper."""
        while parent not in self._ranks and (fields := stat_fields(parent)):
            parent = int(fields[1])
        return parent in self._ranks

    def _note_exits(self, pidfds: Mapping[int, int], members: Collection[int]) -> None:
        for pid, fd in pidfds.items():
            if (code := exiting_code(pid) or reaped_code(fd) or 0) < 0:
                began = self._ranks[pid]
                peers = list(filter(is_alive, self._peers(pid, members)))
                self._lost.append(LostRank(pid, began, code, self._clock.monotonic(), peers))

    def _peers(self, pid: int, members: Collection[int]) -> list[int]:
        """Return the other ranks. A script that is rank 0 itself has helpers with that number."""
        began = self._ranks[pid]
        if began.rank == 0 and began.parent in members:
            return []
        group = {
            other: one.rank
            for other, one in self._ranks.copy().items()
            if (one.parent, one.script) == (began.parent, began.script)
        }
        peers = [other for other, rank in group.items() if rank != began.rank]
        is_parent_a_rank = pid in self._like_parent and 0 not in group.values()
        return [*peers, began.parent] if is_parent_a_rank else peers
