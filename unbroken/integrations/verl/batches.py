"""Keep the batch of the step in progress in the run folder, because verl's queue dies with Ray.

A batch is kept twice: as its rollout has left it, and after the update, when it also has the
advantages that the step's metrics need. Neither is part of a checkpoint.
"""

from __future__ import annotations

import contextlib
from typing import Any, Literal

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import UnbrokenError, describe
from unbroken.core.log import warn_once
from unbroken.core.ports import Tier
from unbroken.state import packing

FOLDER = ".batches"

Stage = Literal["generated", "trained"]


class KeptBatches:
    """Stores batches as files, for `Controller`. No error of the storage reaches the training."""

    def __init__(self, tier: Tier) -> None:
        self._tier = tier
        self._base_step = 0

    def keep(self, step: int, stage: Stage, contents: dict[str, Any]) -> bool:
        """Returns False if the batch cannot be stored."""
        data = packing.encode(contents)
        reason = "they hold other objects than tensors, numbers and text"
        if data is not None:
            try:
                self.discard(_name(step, stage))
                self._tier.create(_name(step, stage) + _checksum(data), [data])
                return True
            except (OSError, UnbrokenError) as error:
                reason = describe(error)
        warn_once(self, f"rollouts are not kept, so a failure repeats its step: {reason}")
        return False

    def read(self, step: int, stage: Stage) -> dict[str, Any] | None:
        """Returns None if the batch is missing or damaged."""
        with contextlib.suppress(OSError, UnbrokenError):
            for path in self._paths(_name(step, stage)):
                data = self._tier.read(path)
                if path.endswith(_checksum(data)):
                    return dict(packing.decode(data))
        return None

    def resume(self, step: int) -> dict[str, Any] | None:
        """Return the batch that belongs to the restored early snapshot of `step`."""
        self._base_step = step
        return self.read(step, "trained")

    def discard_unneeded(self, step: int) -> None:
        """Keep only the trained batches whose early snapshots a restart may load.

        Those are of `step`, because a peer may have no newer snapshot, and of the step that this
        process has resumed from, whose early snapshot has become a checkpoint.
        """
        self.discard(kept=(_name(step, "trained"), _name(self._base_step, "trained")))

    def discard(self, prefix: str = FOLDER, *, kept: tuple[str, ...] = ()) -> None:
        """Remove all batches, or those whose path begins with `prefix`."""
        with contextlib.suppress(OSError, UnbrokenError):
            for path in self._paths(prefix):
                if not path.startswith(kept):
                    self._tier.delete(path)

    def _paths(self, prefix: str) -> list[str]:
        return [path for path in self._tier.list(FOLDER) if path.startswith(prefix)]


def _name(step: int, stage: Stage) -> str:
    return f"{FOLDER}/{step}-{stage}-"


def _checksum(data: bytes) -> str:
    return text_digest(data)[:32]
