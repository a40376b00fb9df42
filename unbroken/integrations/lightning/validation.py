"""Give a restart the validation loaders that Lightning had, with their age and their counts.

Under `reload_dataloaders_every_n_epochs=5`, a restart in epoch 7 needs the loaders of epoch 5. They
are then reloaded and seeded at the same steps as without the failure.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any

from unbroken.data.evaluation import EvaluationLoaders
from unbroken.state.rng import RngState


class ValidationLoaders:
    """Saves and restores what Lightning knows of these loaders. `tracked` has their workers."""

    def __init__(self, trainer: Any, tracked: EvaluationLoaders) -> None:
        self._trainer = trainer
        self._tracked = tracked
        self._loop = trainer.fit_loop.epoch_loop.val_loop
        self._restored_counts: list[int] = []
        """The restored counts of batches, until the loaders exist."""

    def state(self) -> dict[str, Any]:
        """Return the entries of the rank's state."""
        state: dict[str, Any] = {}
        if self._trainer.reload_dataloaders_every_n_epochs:
            state["validation_of"] = float(self._loop._last_val_dl_reload_epoch)
        seen = self._seen
        counts = [seen.get(number, 0) for number in range(max(seen, default=-1) + 1)]
        if counts := self._restored_counts or counts:
            state["validation_counts"] = counts
        return state

    def restore(self, saved: Mapping[str, Any]) -> None:
        """Keep the saved counts for the next call of `track`."""
        self._restored_counts = list(saved.get("validation_counts", ()))

    def create_again(self, saved: Mapping[str, Any], streams: RngState) -> None:
        """Create the loaders as in the epoch of their last reload. Call after the start hooks.

        `val_dataloader()` may depend on the epoch.
        """
        self.restore(saved)  # the loaders that have taken the counts may be replaced below
        trainer, epoch = self._trainer, saved.get("validation_of", -math.inf)
        if epoch < 0 or not trainer.enable_validation:
            return
        current = trainer.fit_loop.epoch_progress.current
        before = current.processed, current.completed, trainer.state.stage
        current.processed = current.completed = int(epoch)
        self._loop._combined_loader = None
        trainer.validating = True
        with streams.aside():
            self._loop.setup_data()
        current.processed, current.completed, trainer.state.stage = before

    def track(self) -> None:
        """Call after the validation loop's `setup_data`."""
        if (combined := self._loop._combined_loader) is None:
            return
        self._seen.update(enumerate(self._restored_counts))
        self._restored_counts = []
        for number, loader in enumerate(combined.flattened):
            self._tracked.track(f"validation {number}", loader)

    @property
    def _seen(self) -> dict[int, int]:
        """How many batches each loader has had. Lightning logs a batch with that as its step."""
        return getattr(self._loop, "_seen_batches_per_dataloader", {})
