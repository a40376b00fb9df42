"""Garbage collection, in the reverse of write order (I2): a prune entry, then manifests, then packs.

Decisions use only file names and the logs of all lineages. An object is deleted only if no commit references it, no pending write holds it,
and it belongs to a commit withdrawn here or to an older generation.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from unbroken.core.errors import Damaged, StoreError
from unbroken.core.ports import Clock, Tier, failpoint
from unbroken.core.records import CommitEntry, Keep, LogState, PruneEntry, Writer
from unbroken.store import paths
from unbroken.store.commits.catalog import Catalog
from unbroken.store.commits.lineages import OtherLineages
from unbroken.store.commits.logged import LoggedValues
from unbroken.store.commits.retention import Values, Verdict, judge
from unbroken.store.logs.fence import check_collector
from unbroken.store.logs.holds import Holds
from unbroken.store.logs.log import Key, Log, key_of, newest_number


class _Nothing(Exception):
    """No commit is to be withdrawn."""


class Forecast(NamedTuple):
    """What a collection would do: a verdict per commit and the objects to delete. `leftovers` come from interrupted writes or deletions."""

    verdicts: tuple[Verdict, ...]
    objects: dict[str, int]
    leftovers: frozenset[str]


def withdrawn(state: LogState, keep: Keep, values: Values, spared: Mapping[Key, str]) -> tuple[CommitEntry, ...]:
    """Commits to withdraw: visible ones that no rule keeps, superseded ones, condemned ones out of grace."""
    return tuple(verdict.commit for verdict in judge(state, keep, values, spared) if not verdict.stays)


def spare(borrowed: Iterable[Key], in_grace: Iterable[Key]) -> dict[Key, str]:
    """Return the commits that must stay regardless of the rules, with reasons."""
    return {key: "damaged; kept until a newer one is intact" for key in in_grace} | {key: "a save under way needs it" for key in borrowed}


def foresee(tier: Tier, log: Log, keep: Keep, *, is_written: bool) -> Forecast:
    """Forecast a collection by the next generation, or by the current writer if `is_written`.

    Raises as `Collector` does. Costs two LISTs, a read of the remaining manifests and one size request per object to delete.
    """
    log.refresh()
    opened = newest_number(log.state) + (0 if is_written else 1)
    collector = Collector(tier, log, Catalog(tier), OtherLineages(tier, log.lineage), Holds(), opened=opened)
    return collector.foresee(keep, values_for(tier, log, keep), {key_of(c) for c in log.state.condemned})


def values_for(tier: Tier, log: Log, keep: Keep) -> Values:
    """The values that a rule asks for, read from the journals."""
    return {} if keep.best is None else LoggedValues(tier, log.lineage, keep.best.metric).of(log.state, log.state.commits)


class Collector:
    """One collection by the process that opened generation `opened`."""

    def __init__(self, tier: Tier, log: Log, catalog: Catalog, others: OtherLineages, holds: Holds, *, opened: int) -> None:
        self._tier = tier
        self._log = log
        self._catalog = catalog
        self._others = others
        self._holds = holds
        self._opened = opened
        self._named: set[str] = set()

    def withdraw(self, keep: Keep, values: Values, in_grace: set[Key], *, writer: Writer, clock: Clock) -> None:
        """Withdraw the commits that no rule keeps. Raise Fenced, without changes, if a newer generation exists."""

        def make(state: LogState) -> PruneEntry:
            check_collector(state, self._opened)
            going = withdrawn(state, keep, values, spare(self._holds.borrowed(), in_grace))
            self._named = self._objects(going)
            if not going:
                raise _Nothing
            return PruneEntry(commits=tuple(sorted(map(key_of, going))), objects=tuple(sorted(self._named)))

        self._log.refresh()
        with suppress(_Nothing):
            self._log.propose(make, writer=writer, clock=clock)
        failpoint("store.collect.after_prune")

    def remove(self) -> list[str]:
        """Delete withdrawn and leftover objects and return their paths. Saves may have happened since `withdraw`.

        Raises Damaged or Transient, and deletes nothing, if another lineage cannot be read. A later collection retries.
        """
        self._catalog.forget_others({key_of(c) for c in self._log.state.commits})
        self._holds.doomed |= self._named
        manifests, packs = self._rubbish(self._log.state, set(self._holds.doomed))
        gone = self._remove(manifests)
        failpoint("store.collect.after_manifests")
        return gone if packs is None else gone + self._remove(packs) + self._tier.sweep()

    def foresee(self, keep: Keep, values: Values, in_grace: set[Key]) -> Forecast:
        """Return what `run` would do, without changing anything."""
        state = self._log.state
        verdicts = judge(state, keep, values, spare(self._holds.borrowed(), in_grace))
        going = [verdict.commit for verdict in verdicts if not verdict.stays]
        left = replace(state, commits=tuple(verdict.commit for verdict in verdicts if verdict.stays))
        named = self._objects(going)
        manifests, packs = self._rubbish(left, named)
        sizes = {}
        for path in [*manifests, *(packs or [])]:
            with suppress(FileNotFoundError):  # somebody else has just removed it
                sizes[path] = self._tier.size(path)
        return Forecast(verdicts, sizes, frozenset(sizes.keys() - named))

    def _rubbish(self, state: LogState, rubbish: set[str]) -> tuple[list[str], list[str] | None]:
        """Return the unreferenced manifests and packs. Packs are None if a damaged manifest hides which are needed.

        Other lineages are read after the withdrawal, so a concurrent branch either sees it or is seen here. With a damaged log nothing
        counts as a leftover, since it may belong to a lost entry that can be restored.
        """
        elsewhere = self._others.needed()
        generations = () if self._log.damage else state.generations
        older = {paths.origin(g.nonce) for g in generations if g.number < self._opened}
        needed = self._holds.own() | elsewhere
        named = {ref.path for commit in state.commits for ref in commit.manifests}
        manifests = sorted(self._candidates(paths.MANIFESTS, rubbish, older) - needed - named)
        try:
            needed |= self._needed_packs(state)
        except Damaged:  # keep the packs; a read or `verify` reports the corrupt commit
            return manifests, None
        return manifests, sorted(self._candidates(paths.PACKS, rubbish, older) - needed)

    def _candidates(self, folder: str, rubbish: set[str], older: set[str]) -> set[str]:
        return {path for path in self._tier.list(folder) if path in rubbish or paths.origin_of(path) in older}

    def _needed_packs(self, state: LogState) -> set[str]:
        """Return the packs of every commit left in the log. A condemned commit whose manifest is corrupt needs none."""
        condemned = {key_of(c) for c in state.condemned}
        needed: set[str] = set()
        for commit in state.commits:
            try:
                needed |= self._catalog.packs(commit)
            except Damaged:
                if key_of(commit) not in condemned:
                    raise
        return needed

    def _objects(self, commits: Iterable[CommitEntry]) -> set[str]:
        """Manifests of these commits, and their packs as far as the manifests can be read."""
        objects: set[str] = set()
        for commit in commits:
            objects |= {ref.path for ref in commit.manifests}
            with suppress(Damaged):  # safe: packs that cannot be named here are found by their origin, once it is older
                objects |= self._catalog.packs(commit)
        return objects

    def _remove(self, paths_: list[str]) -> list[str]:
        gone = []
        for path in paths_:
            try:
                self._tier.delete(path)
            except StoreError:  # safe: it is withdrawn already and stays doomed, so the next collection tries again
                self._holds.doomed.add(path)
                continue
            gone.append(path)
            self._holds.doomed.discard(path)
        return gone
