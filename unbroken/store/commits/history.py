"""Choose the *history*: older checkpoints to go back to, which stay while there is room.

A loss curve goes bad at 3 am, and its owner sees that at 9. The newest three checkpoints are then
minutes old. So unless `keep` is set, a run also keeps the last checkpoint of each recent hour and
day, counted from its creation.

A checkpoint that a rule of `retention.py` selects always stays. The history is optional: it is
thinned out when it exceeds its share of the disk, and the agent deletes it before all others.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Sequence
from contextlib import suppress

from unbroken.compat.python import parse_time
from unbroken.core.journal.records import CommitEntry, Keep, LogState
from unbroken.core.ports import Tier
from unbroken.store.commits.catalog import Catalog
from unbroken.store.commits.retention import Values, judge
from unbroken.store.logs.log import Key, key_of, visible
from unbroken.store.tiers.disk import DiskTier

PERIODS = (("hour", 3600, 12), ("day", 24 * 3600, 7))
"""Each period's name, its seconds, and for how many of the latest ones a checkpoint stays."""

FREE_SHARE = 0.1
"""The history's share of the space that would be free without it."""

MAX_CHECKPOINTS = 5
SMALL_BYTES = 20 << 30
"""A history takes no more than `MAX_CHECKPOINTS` whole checkpoints, or `SMALL_BYTES` if that is
more. The free space is no limit in a bucket, and does not show a user's quota.
"""


class History:
    """The history of one lineage.

    Attributes:
        size_bytes: What only the chosen checkpoints need, or None before the first `choose`.
    """

    def __init__(self, tier: Tier, catalog: Catalog, created: str) -> None:
        self.size_bytes: int | None = None
        self._tier = tier
        self._catalog = catalog
        self._created = created

    def choose(self, state: LogState, keep: Keep, values: Values) -> dict[Key, str]:
        """Return the checkpoints to keep besides those that the rules keep, each with a reason."""
        commits = visible(state, lossy=True)
        reasons = last_of_periods(commits, self._created) if keep.history else {}
        if not reasons:
            self.size_bytes = 0
            return {}
        kept_by_rules = {
            key_of(one.commit): one.commit for one in judge(state, keep, values, {}) if one.stays
        }
        chosen = [
            one for one in commits if key_of(one) in reasons and key_of(one) not in kept_by_rules
        ]
        needed = {path for commit in kept_by_rules.values() for path in self._catalog.files(commit)}
        files = {key_of(commit): self._catalog.files(commit) for commit in chosen}

        def own_bytes() -> int:
            sizes = {path: size for one in chosen for path, size in files[key_of(one)].items()}
            return sum(size for path, size in sizes.items() if path not in needed)

        most_bytes = min(
            self._share_bytes(own_bytes()),
            max(MAX_CHECKPOINTS * commits[-1].size_bytes, SMALL_BYTES),
        )
        while own_bytes() > most_bytes:
            chosen.remove(
                least_missed(chosen, [one.step for one in commits if key_of(one) in kept_by_rules])
            )
        self.size_bytes = own_bytes()
        return {key_of(commit): reasons[key_of(commit)] for commit in chosen}

    def exceeds_share(self) -> bool:
        """Return True if the disk has filled so far since `choose` that it must choose again."""
        size_bytes = self.size_bytes or 0
        return size_bytes > 0 and size_bytes > self._share_bytes(size_bytes)

    def _share_bytes(self, size_bytes: int) -> float:
        return FREE_SHARE * (free_bytes(self._tier) + size_bytes)


def free_bytes(tier: Tier) -> float:
    """Return the free space. It is infinite in a bucket, and on a disk that reports no size."""
    if isinstance(tier, DiskTier):
        with suppress(OSError):
            if (disk := shutil.disk_usage(tier.root)).total:
                return disk.free
    return math.inf


def last_of_periods(commits: Sequence[CommitEntry], created: str) -> dict[Key, str]:
    """Return the last commit of each of the latest hours and days that have one, with a reason.

    The period in progress does not count, because its last commit is the newest.
    """
    ages_s: dict[Key, float] = {}
    for commit in commits:
        with suppress(ValueError, TypeError):  # no time, or one without a zone
            age = parse_time(commit.time) - parse_time(created)
            ages_s[key_of(commit)] = max(age.total_seconds(), 0)  # another node's clock may lag
    reasons: dict[Key, str] = {}
    for name, period_s, count in PERIODS:
        last = {int(age_s // period_s): key for key, age_s in ages_s.items()}
        for number in sorted(last)[-count - 1 : -1]:
            reasons[last[number]] = f"history: the last of the run's {name} {number + 1}"
    return reasons


def least_missed(chosen: Sequence[CommitEntry], kept_steps: Sequence[int]) -> CommitEntry:
    """Return the checkpoint whose removal leaves the smallest gap, in relation to its age.

    At step 1000, removing step 200 of 100, 200 and 300 leaves a gap of 200 at an age of 800.
    Removing step 800 of 700, 800 and 900 leaves the same gap at an age of 200, so step 200 goes.
    """
    steps = [0, *kept_steps, *(commit.step for commit in chosen)]

    def gap_by_age(commit: CommitEntry) -> float:
        before = max((step for step in steps if step < commit.step), default=0)
        after = min((step for step in steps if step > commit.step), default=commit.step)
        return (after - before) / max(max(steps) - commit.step, 1)

    return min(chosen, key=gap_by_age)
