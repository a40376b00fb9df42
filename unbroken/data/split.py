"""Convert a position in an epoch when a restart changes the *split*.

The split is the batch size, the gradient accumulation, the number of processes, the number of
samples and `drop_last`. For example, 10 finished batches on each of 4 ranks are 20 on each of 2.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from unbroken.core.journal.inexact import INEXACT_RESUME, Finding
from unbroken.core.options.permissions import Permission

_LABELS = {
    "batch": "batch size",
    "accumulation": "accumulation",
    "world_size": "processes",
    "batches": "batches per epoch",
    "ranks_per_batch": "processes per batch",
    "num_samples": "samples",
    "drop_last": "drop_last",
}
_KEYS = (*_LABELS, "planned_ranks")
"""With "planned_ranks", "accumulation" and "batches" count for a rank of the original job size.

`kept_batch` explains how the present ranks stand in for those.
"""


def split_of(metadata: Mapping[str, Any]) -> dict[str, int]:
    """Return the entries of a loader's metadata that may change at a restart."""
    return {name: metadata[name] for name in _KEYS if name in metadata}


@dataclass(frozen=True)
class SplitChange:
    """A loader's metadata at the checkpoint and now.

    An unknown batch size is 0 and an unknown number of batches is -1.

    Attributes:
        converted: The number of finished batches under the new split, if the loader can continue at
            the first unused sample.
        is_automatic: No person has asked for the change.
    """

    before: Mapping[str, Any]
    now: Mapping[str, Any]
    converted: int | None = None
    is_automatic: bool = False

    @property
    def is_dealt(self) -> bool:
        """Whether the ranks stand in for those of another job size (`kept_batch.py`)."""
        return "planned_ranks" in self.before or "planned_ranks" in self.now

    @property
    def is_resized(self) -> bool:
        """Whether the number of processes has changed."""
        return self.before.get("world_size") != self.now.get("world_size")

    @property
    def has_other_samples(self) -> bool:
        """Whether the data has another length."""
        return self.before.get("num_samples") != self.now.get("num_samples")

    @property
    def keeps_steps(self) -> bool:
        """Whether other ranks compute the same micro-batches in the same steps."""
        has_single = 1 in (self.before.get("world_size"), self.now.get("world_size"))
        # Lightning may shuffle with another sampler in a single process than in several.
        if has_single and self.now.get("loader") == "lightning.Trainer":
            return False
        is_same = all(
            self.before.get(name) == self.now.get(name)
            for name in ("batch", "accumulation", "batches", "num_samples")
        )
        return self.is_dealt and is_same and _data_ranks(self.before) == _data_ranks(self.now)

    @property
    def step_ratio(self) -> float:
        """The number of samples in a step now, divided by the number before."""
        return _step_size(self.now) / _step_size(self.before)

    def lost_position(self) -> Finding | None:
        """Return the finding for data that cannot continue at its first unused sample."""
        if not (self.is_automatic and self.is_resized):
            return None
        reason = f"on {self._ranks}, this epoch would repeat or omit samples"
        return Finding.lost(reason, "Add a node.", Permission.DATA)

    def lost_batch(self) -> Finding | None:
        """Return the finding for a job that is meant to keep its global batch, if it does not."""
        if not (self.is_automatic and self.is_resized) or self.step_ratio == 1:
            return None
        return Finding.lost(
            f"on {self._ranks}, the global batch would be {self.step_ratio:.3g} times as large",
            "Add a node, or set UNBROKEN_BATCH_SCALING to per_rank, linear or sqrt.",
            Permission.SETTINGS,
        )

    @property
    def _ranks(self) -> str:
        return f"{self.now['world_size']} ranks instead of {self.before['world_size']}"

    def batch_warning(self) -> str:
        """Return what to tell the user if another number of processes has changed the global batch,
        or "".
        """
        if self.step_ratio == 1 or not self.is_resized:
            return ""
        unless = (
            ""
            if "accumulation" in self.now
            else ", unless the script adjusts its gradient accumulation"
        )
        return (
            f"on {self.now['world_size']} processes instead of "
            f"{self.before['world_size']}, the global batch is {self.step_ratio:.3g} times as "
            f"large{unless}. The learning rate is not adapted, so the training changes. To avoid "
            "that, use a spare node, or keep the product of batch size, accumulation and "
            "processes. UNBROKEN_BATCH_SCALING=linear or sqrt adapts the rate."
        )

    def most_repeated(self, done: int) -> int:
        """Return how many samples an epoch may use twice if it goes on in another order.

        That is at most those of the `done` batches, and at most those that remain. 0 if unknown.
        """
        size, length = (int(self.before.get(name, -1)) for name in ("num_samples", "batches"))
        used = done * _global_batch(self.before) or done * size // max(length, 1)
        return max(0, min(used, int(self.now.get("num_samples", -1)) - used))

    def partly_used(self, done: int) -> tuple[int, int, int]:
        """Convert `done` old batches to new ones, as (whole number, numerator, denominator).

        For example, 13 batches on each of 3 ranks are 19 and 1/2 on each of 2 ranks.
        """
        old_length, length = (int(side.get("batches", -1)) for side in (self.before, self.now))
        if _global_batch(self.before) and _global_batch(self.now):
            old, new = _global_batch(self.before), _global_batch(self.now)
        elif old_length > 0 and length > 0:
            old, new = length, old_length
        else:
            old, new = _data_ranks(self.before), _data_ranks(self.now)
        return *divmod(done * old, new), new

    def batches(self, done: int, accumulation: int | None = None) -> int:
        """Convert a rank's number of finished batches in the current epoch.

        Without `converted`, the result is rounded down to a whole update. See `partly_used` for
        the rest. A finished epoch stays finished.

        Args:
            done: The number at the checkpoint.
            accumulation: Batches per update, if a schedule overrides the value in the metadata.
        """
        if self.converted is not None:
            return self.converted
        old_length, length = (int(side.get("batches", -1)) for side in (self.before, self.now))
        if 0 < old_length <= done and length > 0:
            return length
        done, *_ = self.partly_used(done)
        if length > 0:
            done = min(done, length - 1)
        return done - done % (accumulation or int(self.now.get("accumulation", 1)))

    def __str__(self) -> str:
        return f"{INEXACT_RESUME} with {self.description}"

    @property
    def description(self) -> str:
        """What has changed, and how the data continues."""
        before, now = self.before.get, self.now.get
        changes = ", ".join(
            f"{label} {before(name, 1)} -> {now(name, 1)}"
            for name, label in _LABELS.items()
            if before(name) != now(name)
        )
        data = (
            "the current epoch may repeat or omit samples"
            if self.converted is None or (self.converted and self.has_other_samples)
            else "the data continues at the first unused sample"
        )
        if self.keeps_steps:
            data += ", and each step keeps its samples and their weights"
        return f"another batch split ({changes}): {data}"


def with_split(metadata: Mapping[str, Any], other: Mapping[str, Any]) -> dict[str, Any]:
    """Return `metadata` with the split of `other`, which may lack the samples and `drop_last`."""
    kept = {name for name in metadata if name not in _KEYS or name in ("num_samples", "drop_last")}
    return {name: value for name, value in metadata.items() if name in kept} | split_of(other)


def _data_ranks(metadata: Mapping[str, Any]) -> int:
    return int(
        metadata.get("planned_ranks")
        or metadata["world_size"] // metadata.get("ranks_per_batch", 1)
    )


def _step_size(metadata: Mapping[str, Any]) -> int:
    """Count a step's samples, or its micro-batches if their size is unknown."""
    return (_global_batch(metadata) or _data_ranks(metadata)) * int(
        metadata.get("accumulation") or 1
    )


def _global_batch(metadata: Mapping[str, Any]) -> int:
    # The other loaders record the batch size per process.
    is_global = metadata.get("loader") == "accelerate"
    return int(metadata.get("batch") or 0) * (1 if is_global else _data_ranks(metadata))
