"""Protect the files of uncommitted writes from garbage collection in the same process.

While step 200 is being written, no commit names its new packs, and it may reuse chunks of step 100,
which retention is about to delete. A `Hold` keeps both until step 200 is committed or given up.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

from unbroken.core.journal.records import CommitEntry
from unbroken.store.logs.log import Key


@dataclass
class Hold:
    """What one write needs until its commit.

    `own` has the files that it has created. `borrowed` has the commits whose chunks it reuses,
    which must still be visible at its commit.
    """

    step: int
    generation: int
    borrowed: set[Key] = field(default_factory=set)
    own: set[str] = field(default_factory=set)
    pace: Callable[[], None] | None = None
    """Called before each chunk is written. It may wait, or raise to end the write."""


class Holds:
    """Tracks writes in progress and manifests that await their commit.

    It also has the candidates for deletion. Each is deleted once no commit or hold needs it.

    Attributes:
        doomed: The files of writes that were given up, and of withdrawn or rewritten commits.
        older: The files of older generations, as found by a listing.
    """

    def __init__(self) -> None:
        self.doomed: set[str] = set()
        self.older: set[str] = set()
        self._under_way: list[Hold] = []
        self._written: dict[str, Hold] = {}
        self._abandoned: set[str] = set()

    def begin(self, hold: Hold) -> None:
        """Start a write. Until it ends, it may reuse chunks of every commit in `hold.borrowed`."""
        self._under_way.append(hold)

    def end(self, hold: Hold, manifest: str | None) -> None:
        """End a write. With a manifest it awaits its commit. With None, its files are doomed."""
        self._under_way.remove(hold)
        if manifest is None:
            self.doomed |= hold.own
        else:
            self._written[manifest] = hold

    @contextmanager
    def keeping(self, key: Key) -> Iterator[None]:
        """Protect a commit from retention while it is being copied."""
        hold = Hold(*key, borrowed={key})
        self.begin(hold)
        try:
            yield
        finally:
            self.end(hold, None)

    def of(self, manifest: str) -> Hold | None:
        """The hold behind a manifest that this process wrote and did not commit yet."""
        return self._written.get(manifest)

    def committed(self, commit: CommitEntry) -> None:
        """Release the commit's holds, and give up the older writes that it has overtaken."""
        for ref in commit.manifests:
            self._written.pop(ref.path, None)
        stale = [
            p
            for p, hold in self._written.items()
            if hold.generation <= commit.generation and hold.step <= commit.step
        ]
        self.give_up(stale)
        self.doomed |= self._abandoned
        self._abandoned = set()

    def abandon(self, objects: Iterable[str]) -> None:
        """Doom another process's objects at the next commit.

        Until then, a log entry whose reply was lost may still name them.
        """
        self._abandoned.update(objects)

    def give_up(self, manifests: Iterable[str]) -> None:
        """Record that these manifests will not be committed."""
        for path in manifests:
            hold = self._written.pop(path, None)
            if hold is not None:
                self.doomed |= hold.own

    def deleted(self, objects: Collection[str]) -> None:
        """Record that these objects are gone."""
        self.doomed.difference_update(objects)
        self.older.difference_update(objects)

    def let_go(self) -> None:
        """Drop all holds, because another process commits or abandons these writes."""
        self._written.clear()
        self.doomed.clear()

    def borrowed(self) -> set[Key]:
        """Return the commits that must stay, because a write or a copy uses their chunks."""
        return {key for hold in self._all() for key in hold.borrowed}

    def own(self) -> set[str]:
        """Return the objects that must stay although no commit references them yet."""
        return {path for hold in self._all() for path in hold.own}

    def _all(self) -> list[Hold]:
        return [*self._under_way, *self._written.values()]
