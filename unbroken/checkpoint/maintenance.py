"""The `Archive` methods that modify a folder between jobs: prune, compact and quantise."""

from __future__ import annotations

from unbroken.checkpoint.compact import Compaction, compact
from unbroken.checkpoint.prune import Pruning, prune
from unbroken.checkpoint.quantise import Quantisation, quantise
from unbroken.core.errors import Refused
from unbroken.core.limits import KEEP_NEWEST
from unbroken.core.options.values import as_choice, as_int
from unbroken.core.ports import SystemClock, SystemNonces, Tier
from unbroken.store.commits.quantise import Rules
from unbroken.store.commits.retention import rules
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.choose import name_of
from unbroken.store.tiers.disk import DiskTier


class Maintenance:
    """Maintenance of one lineage.

    Refused while a run or Store is writing it, and in an object store.
    """

    def __init__(self, repository: Repository, tier: Tier) -> None:
        self._repository = repository
        self._tier = tier
        self._root = name_of(tier)

    def prune(
        self,
        *,
        keep: int | None = None,
        keep_every: int | str | None = None,
        keep_hours: int | None = None,
        keep_best: str | None = None,
        dry_run: bool = False,
    ) -> Pruning:
        """Remove the checkpoints that no rule keeps, and the leftovers of interrupted saves.

        With no rule, uses the rules that the run was last started with. The newest checkpoint is
        verified first.

        Args:
            keep: Number of recent checkpoints to keep. Defaults to 3 if another rule is given.
            keep_every: As for `Store`.
            keep_hours: As for `Store`.
            keep_best: As for `Store`.
            dry_run: Report without removing anything.

        Returns:
            The checkpoints kept and removed, with reasons, and the space freed.

        Raises:
            Refused: The lineage is being written, or its log or newest checkpoint is damaged.
            ValueError: A rule is invalid.
        """
        given = {
            "keep": keep,
            "keep_every": keep_every,
            "keep_hours": keep_hours,
            "keep_best": keep_best,
        }
        wanted = None if all(value is None for value in given.values()) else rules(given)
        with naming(self._root):
            return prune(
                self._folder(),
                self._repository.lineage,
                wanted,
                dry_run=dry_run,
                clock=SystemClock(),
                nonces=SystemNonces(),
            )

    def compact(self, *, dry_run: bool = False) -> Compaction:
        """Rewrite mostly unused files and shorten delta chains.

        No checkpoint is removed or changed.

        Args:
            dry_run: Report without writing anything.

        Returns:
            What was rewritten, and the space freed.

        Raises:
            Refused: The lineage is being written or is damaged.
        """
        with naming(self._root):
            return compact(
                self._folder(),
                self._repository.lineage,
                dry_run=dry_run,
                clock=SystemClock(),
                nonces=SystemNonces(),
            )

    def quantise(
        self,
        *,
        weights: str = "int7",
        moments: str = "int4",
        keep_exact: int = KEEP_NEWEST,
        milestones: bool = False,
        dry_run: bool = False,
    ) -> Quantisation:
        """Replace old checkpoints with smaller, inexact ones. This cannot be undone.

        Only weights and optimizer moments lose precision, and branch points stay exact. Loading the
        result requires `allow_lossy`.

        Args:
            weights: "fp8", "int8", "int7", "int4" or "int3".
            moments: The same choices. With "int4", second moments are stored as 3-bit deltas of
                their square roots.
            keep_exact: Number of recent checkpoints to keep exact.
            milestones: Also quantise milestones.
            dry_run: Report without writing anything.

        Returns:
            The quantised checkpoints with their measured errors, which are also stored in their
            commits.

        Raises:
            Refused: As for `prune`.
            ValueError: An argument is invalid.
        """
        wanted = Rules(
            weights=as_choice(weights),
            moments=as_choice(moments),
            keep_exact=as_int(keep_exact),
            milestones=milestones,
        )
        with naming(self._root):
            return quantise(
                self._folder(),
                self._repository.lineage,
                wanted,
                dry_run=dry_run,
                clock=SystemClock(),
                nonces=SystemNonces(),
            )

    def _folder(self) -> DiskTier:
        if not isinstance(self._tier, DiskTier):
            raise Refused(
                "only a folder can be pruned, compacted or quantised: an object store has no lock "
                "that excludes other writers"
            )
        return self._tier
