"""Garbage collection: delete the checkpoints that no retention rule keeps, and leftover files.

With `keep=3`, for example, the commit of step 400 makes step 100 obsolete. A collection then
reverses the order of a write (I2):

1. A prune entry in the log *withdraws* step 100, so that no reader chooses it any more.
2. Its manifests and packs become *doomed*, which means candidates for deletion (`Holds.doomed`).
3. Its manifests are deleted, and then those of its packs that nothing else needs.

The files of older generations are candidates too (`Holds.older`), because an interrupted writer
leaves files that no log entry names. A candidate stays while a commit of any lineage references
it, or a write in progress holds it.

A later write reuses only chunks of commits that are still visible. So the chosen files can be
deleted at any time, without a lock.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple

from msgspec.structs import replace

from unbroken.core.errors import Damaged
from unbroken.core.journal.records import CommitEntry, Keep, LogState, PruneEntry, Writer
from unbroken.core.ports import Clock, Tier, failpoint
from unbroken.store import paths
from unbroken.store.commits.catalog import Catalog
from unbroken.store.commits.history import History
from unbroken.store.commits.lineages import OtherLineages
from unbroken.store.commits.logged import LoggedValues
from unbroken.store.commits.retention import Values, Verdict, judge, without_milestones
from unbroken.store.logs.fence import check_collector
from unbroken.store.logs.holds import Holds
from unbroken.store.logs.log import Key, Log, key_of, newest_number
from unbroken.store.tiers.bulk import delete_all


class _Nothing(Exception):
    """No commit is to be withdrawn."""


class Forecast(NamedTuple):
    """What a collection would do: a verdict per commit and the objects to delete.

    `leftovers` come from interrupted writes or deletions.
    """

    verdicts: tuple[Verdict, ...]
    objects: dict[str, int]
    leftovers: frozenset[str]


class Removal(NamedTuple):
    """The files that a collection has chosen to delete, because nothing can reference them.

    `run` passes the deleted paths to `deleted`. A later collection chooses the rest again.
    """

    tier: Tier
    manifests: list[str]
    packs: list[str]
    sweeps: bool
    deleted: Callable[[list[str]], None]

    def run(self, is_cancelled: Callable[[], bool] = lambda: False) -> list[str]:
        """Delete the objects and, with `sweeps`, the temporary files of exited processes.

        Returns their paths.
        """
        gone = list(delete_all(self.tier, self.manifests, is_cancelled))
        failpoint("store.collect.after_manifests")
        gone += delete_all(self.tier, self.packs, is_cancelled)
        self.deleted(gone)
        return gone + self.tier.sweep() if self.sweeps and not is_cancelled() else gone


def withdrawn(
    state: LogState, keep: Keep, values: Values, spared: Mapping[Key, str]
) -> tuple[CommitEntry, ...]:
    """Return the commits to withdraw, which are of three kinds:

    - visible commits that no rule of `keep` selects
    - commits that a resume from an earlier step has abandoned
    - commits that the log has condemned as damaged

    A commit in `spared` stays in any case. `values` has the metric of `keep.best` by commit.
    """
    return tuple(
        verdict.commit for verdict in judge(state, keep, values, spared) if not verdict.stays
    )


def spare(borrowed: Iterable[Key], in_grace: Iterable[Key]) -> dict[Key, str]:
    """Return the commits that must stay regardless of the rules, with reasons.

    A write in progress reuses chunks of the `borrowed` commits. The commits `in_grace` are
    condemned, and stay until a newer checkpoint has been committed.
    """
    return {key: "damaged; kept until a newer one is intact" for key in in_grace} | {
        key: "a save under way needs it" for key in borrowed
    }


def foresee(tier: Tier, log: Log, keep: Keep, *, created: str, is_written: bool) -> Forecast:
    """Forecast a collection, for `unbroken prune`. With `is_written`, a job is writing the lineage
    and would collect as the newest generation. Otherwise a new generation would. `created` is the
    run's time of creation.

    Raises as `Collector` does. Costs two LISTs, a read of the remaining manifests and one size
    request per object to delete.
    """
    log.refresh()
    opened = newest_number(log.state) + (0 if is_written else 1)
    catalog, values = Catalog(tier), values_for(tier, log, keep)
    collector = Collector(
        tier, log, catalog, OtherLineages(tier, log.lineage), Holds(), opened=opened
    )
    history = History(tier, catalog, created).choose(log.state, keep, values)
    return collector.foresee(keep, values, {key_of(c) for c in log.state.condemned}, history)


def values_for(tier: Tier, log: Log, keep: Keep) -> Values:
    """Read the metric of `keep.best` at each checkpoint from the journals."""
    return (
        {}
        if keep.best is None
        else LoggedValues(tier, log.lineage, keep.best.metric).of(log.state, log.state.commits)
    )


class Collector:
    """One collection by the process that opened generation `opened`.

    Call `withdraw`, optionally `list_older`, and then `choose`, whose result goes to a `Removal`.
    """

    def __init__(
        self,
        tier: Tier,
        log: Log,
        catalog: Catalog,
        others: OtherLineages,
        holds: Holds,
        *,
        opened: int,
    ) -> None:
        self._tier = tier
        self._log = log
        self._catalog = catalog
        self._others = others
        self._holds = holds
        self.opened = opened
        self._named: set[str] = set()

    def withdraw(
        self,
        keep: Keep,
        values: Values,
        in_grace: set[Key],
        *,
        writer: Writer,
        clock: Clock,
        archived: Container[Key] = (),
        history: History | None = None,
    ) -> None:
        """Withdraw in the log the commits that `withdrawn` selects, and doom their files.

        Args:
            keep, values: The retention rules, and the metric of `keep.best` by commit.
            in_grace: Condemned commits that stay, because no newer one has been committed since.
            writer, clock: Who writes the log entry, and when.
            archived: Milestones that the run's copy has. They count as ordinary checkpoints.
            history: Chooses hourly and daily checkpoints, which also stay while there is room.

        Raises:
            Fenced: A newer generation exists. Nothing has been changed.
        """

        def make(state: LogState) -> PruneEntry:
            check_collector(state, self.opened)
            spared = spare(self._holds.borrowed(), in_grace)
            if history is not None:
                spared |= history.choose(state, keep, values)
            going = withdrawn(without_milestones(state, archived), keep, values, spared)
            self._named = self._objects(going)
            if not going:
                raise _Nothing
            return PruneEntry(
                commits=tuple(sorted(map(key_of, going))), objects=tuple(sorted(self._named))
            )

        self._log.refresh()
        with suppress(_Nothing):
            self._log.propose(make, writer=writer, clock=clock)
        self._holds.doomed |= self._named
        failpoint("store.collect.after_prune")

    def list_older(self) -> None:
        """Find the objects of older generations, among which are the leftovers of interrupted
        writes and deletions. Costs two LISTs.
        """
        older = {
            paths.origin(g.nonce) for g in self._log.state.generations if g.number < self.opened
        }
        listed = (
            path for folder in (paths.MANIFESTS, paths.PACKS) for path in self._tier.list(folder)
        )
        self._holds.older |= {path for path in listed if paths.origin_of(path) in older}

    def choose(self) -> tuple[list[str], list[str]]:
        """Return the manifests and the packs to delete. Saves may have happened since `withdraw`.

        Raises Damaged or Transient if another lineage cannot be read. A later collection retries.
        """
        self._catalog.forget_others({key_of(c) for c in self._log.state.commits})
        return self._rubbish(self._log.state, self._holds.doomed)

    def foresee(
        self, keep: Keep, values: Values, in_grace: set[Key], history: dict[Key, str]
    ) -> Forecast:
        """Return what a collection would do, without changing anything.

        The arguments are those of `withdraw`, except that `history` is what `History` has chosen.
        """
        state = self._log.state
        verdicts = judge(state, keep, values, spare(self._holds.borrowed(), in_grace) | history)
        going = [verdict.commit for verdict in verdicts if not verdict.stays]
        left = replace(
            state, commits=tuple(verdict.commit for verdict in verdicts if verdict.stays)
        )
        named = self._objects(going)
        self.list_older()
        manifests, packs = self._rubbish(left, named)
        sizes = {}
        for path in [*manifests, *packs]:
            with suppress(FileNotFoundError):  # somebody else has just removed it
                sizes[path] = self._tier.size(path)
        return Forecast(verdicts, sizes, frozenset(sizes.keys() - named))

    def _rubbish(self, state: LogState, doomed: set[str]) -> tuple[list[str], list[str]]:
        """Return the candidate manifests and packs that nothing references.

        No pack is returned if a damaged manifest hides which are used. With a damaged log only the
        `doomed` files are candidates: an older one may belong to a lost entry that is restorable.

        The other lineages are read after the withdrawal. So a branch that is being created either
        sees that its checkpoint is withdrawn, or is seen here.
        """
        candidates = doomed if self._log.damage else doomed | self._holds.older
        candidates = candidates - self._others.needed() - self._holds.own()
        referenced = {ref.path for commit in state.commits for ref in commit.manifests}
        manifests = sorted(filter(paths.manifest_name, candidates - referenced))
        try:
            return manifests, sorted(
                filter(paths.pack_origin, candidates - self._needed_packs(state))
            )
        except Damaged:  # keep the packs; a read or `verify` reports the corrupt commit
            return manifests, []

    def _needed_packs(self, state: LogState) -> set[str]:
        """Return the packs of every commit left in the log.

        A condemned commit whose manifest is corrupt needs none.
        """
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
        # A later generation finds the packs of an unreadable manifest through `list_older`.
        return {path for commit in commits for path in self._catalog.files(commit)}
