"""The order in which an adapter restores the loaders and the random number generators.

Suppose that a snapshot is from batch 70 of a shuffled epoch. The loader must draw the same order
again, so the generators first go back to the start of the epoch (`position_loader`). This is the
*replay*. After the first fetch, they return to their state at batch 70 (`after_fetch`).

A resume calls these methods in this order:

    keep_generators     notes the restored generators
    remember, undo      undo the effects of start-up hooks that run a second time
    restore_loader      restores the samplers and the data set
    position_loader     begins the replay
    after_fetch         ends it
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from types import SimpleNamespace
from typing import Any

import torch.distributed as dist

from unbroken.core.interpreter.restore_parts import (
    TRAINING_DATA,
    is_left_out,
    restore_value,
    run_part,
)
from unbroken.core.launch.trial import PROGRESS
from unbroken.data.evaluation import EvaluationLoaders
from unbroken.data.framework import FrameworkLoader
from unbroken.data.split import SplitChange
from unbroken.training.own_loops.batch_digest import content_digest
from unbroken.training.own_loops.own_loop import OwnLoop
from unbroken.training.rewind import Rewind


class ResumeOrder:
    """Holds the loaders and the restored generator state for `Adapter`, whose events call it.

    A subclass needs it only if its stack creates or reads the loader at unusual moments.

    Attributes:
        evaluation: The other loaders, whose workers are resumed too.
        assigned: Has the `collate_fn` that training has given the loader, or None. The search for
            held state begins here too, because it does not look into loaders.
        is_replaying: Whether the loader is repeating the start of an epoch. Nothing else may set
            the generators until `after_fetch`.
    """

    def __init__(self) -> None:
        self.evaluation = EvaluationLoaders()
        self.is_replaying = False
        self._loader: FrameworkLoader | None = None
        self._may_skip = self._is_connected = self._needs_collate = False
        self._restored_rng: dict[str, Any] = {}
        self._remembered: Rewind | None = None
        self._is_unplaced = False
        """Whether training has gone on after `Adapter.resume_step`, and the loader is not
        positioned yet.
        """
        self._moved_position: Mapping[str, Any] | None = None
        self.assigned = SimpleNamespace(collate_fn=None)

    def connect(self, loop: OwnLoop, batches_per_step: int = 1) -> None:
        """Call once the run is open. `batches_per_step` counts those of all ranks."""
        self._loop, self._is_connected = loop, True
        self._accumulation = max(1, batches_per_step // loop.session.exchange.world_size)
        self._may_skip = loop.may_skip
        self._tolerate_errors()

    def release(self) -> None:
        """Leave the loaders as they were."""
        self.evaluation.remove()
        if self._loader is not None:
            self._loader.remove()

    # -- repeated code -----------------------------------------------------------------------------

    @property
    def has_remembered(self) -> bool:
        """Whether `remember` has been called, and `Adapter.rewind` has not followed yet."""
        return self._remembered is not None

    def remember(self) -> None:
        """Copy the small state, so that `Adapter.rewind` undoes what code that runs a second time
        does to it.
        """
        self._remembered = self._loop.hold()

    def undo(self) -> bool:
        """Return to the remembered state. Returns False if there is none."""
        if self._remembered is None:
            return False
        self._remembered.apply()
        self._remembered = None
        return True

    def keep_generators(self) -> None:
        """Make the present state of the generators the one that the resume ends in."""
        self._restored_rng = self._loop.streams.read()

    def restore_generators(self) -> None:
        """Undo all draws since `keep_generators`."""
        self._loop.streams.write(self._restored_rng)

    # -- the training loader -----------------------------------------------------------------------

    @property
    def has_loader(self) -> bool:
        """Whether a training loader is tracked."""
        return self._loader is not None

    def state(self) -> dict[str, Any]:
        """Return the loaders' part of the rank's state."""
        if self._loader is None:
            return self.evaluation.state()
        self._note_collate()
        if self._is_connected and self._loop.state.is_thorough:
            self._loader.expect_edits()
        assigned = {} if self.assigned.collate_fn is None else {"has_other_collate": True}
        return (
            assigned
            | {"place": self.saved_position() if self._is_unplaced else self._loader.state()}
            | self.evaluation.state()
        )

    def settle(self) -> None:
        """Restore the held state, and with it the loader's `collate_fn`."""
        self._note_collate()
        self._loop.settle()
        if self.assigned.collate_fn is not None:
            self.loader.base.collate_fn = self.assigned.collate_fn
        self._needs_collate = self._loop.is_resumed and "has_other_collate" in self._loop.rank_state

    @property
    def lacks_collate(self) -> bool:
        """Whether the snapshot's loader had a `collate_fn` that `settle` and the hooks have not
        brought back, such as a native object.
        """
        self._note_collate()
        return self._needs_collate and self.assigned.collate_fn is None

    def _note_collate(self) -> None:
        if self._loader is not None:
            collate = getattr(self._loader.base, "collate_fn", None)
            self.assigned.collate_fn = None if collate is self._first_collate else collate

    def postpone(self) -> None:
        """Let training go on before the loader is positioned.

        Snapshots keep its saved position until then.
        """
        self._is_unplaced = True

    def after_fetch(self) -> None:
        """End the replay, if there is one, and bring the generators back to the restored step."""
        if self._loader is None:
            return
        if self.is_replaying:
            self.is_replaying = False
            self._loop.restore_errors.at_work = None
            now, saved = self._restored_rng, self.saved_position()
            run_part(TRAINING_DATA, partial(self._loader.catch_up, self._loop.streams, now, saved))

    @property
    def loader(self) -> FrameworkLoader:
        """The tracked training loader."""
        assert self._loader is not None, (
            "describe() must return a loader, and open() must have succeeded"
        )
        return self._loader

    def track_loader(self, loader: Any) -> None:
        """Track the training loader, or one that replaces it."""
        previous = self._loader
        if previous is not None:
            previous.remove()
        rank = dist.get_rank() if dist.is_initialized() else 0
        self._loader = FrameworkLoader(loader, rank, previous, digest_of=content_digest)
        self._first_collate = getattr(self._loader.base, "collate_fn", None)
        self._needs_collate = False
        self._tolerate_errors()

    def _tolerate_errors(self) -> None:
        if self._loader is not None and self._may_skip:
            self._loader.tolerate_errors()

    def saved_position(self) -> Mapping[str, Any] | None:
        """Return the loader's position in the snapshot, or None in a new run."""
        if not self._loop.is_resumed:
            return None
        saved: Mapping[str, Any] = self._moved_position or self._loop.rank_state["place"]
        return self.loader.unmoved(saved) if self._is_unplaced else saved

    def resplit(
        self, saved: dict[str, Any], change: SplitChange, epoch: int, done: int
    ) -> int | None:
        """Implement `TrainingSetup.resplit` for the tracked loader, after `done` batches of
        `epoch`.
        """
        if change.keeps_steps:
            self.loader.keep_order()
            return min(done, int(change.now["batches"]))
        converted = self.loader.resplit(saved["place"], epoch, done, change)
        # The new position is neither the end of the epoch nor that of a whole step.
        is_inside_step = (
            converted not in (None, change.now["batches"])
            and converted % change.now["accumulation"]
        )
        if is_inside_step and "planned_ranks" in change.now:  # a kept batch needs whole steps
            return None
        return converted

    def restore_loader(self) -> None:
        """Restore the state of the samplers and the dataset."""
        if self._loader is not None and self._loop.is_resumed:
            saved, is_resplit = self._loop.rank_state["place"], self._loop.split_change is not None
            run_part(TRAINING_DATA, partial(self._loader.restore, saved, is_resplit=is_resplit))

    def restore_other_loaders(self) -> None:
        """Restore the workers of the evaluation's loaders."""
        restore_value("the other loaders", partial(self.evaluation.restore, self._loop.rank_state))

    def position_loader(self, epoch: int, done: int, *, is_mid_epoch: bool) -> None:
        """Make the loader's next iteration that of `epoch`, without its first `done` batches."""
        PROGRESS.events.add("epoch")
        if self._loader is None:
            return
        if self._is_unplaced:
            self._end_resumed_step(is_mid_epoch=is_mid_epoch)
        streams = self._loop.streams
        if is_left_out(TRAINING_DATA):
            self._begin_epoch_again(epoch, done)
            return
        saved = self.saved_position()
        if not is_mid_epoch:
            self._loader.begin(epoch, streams, skip=done)
            return

        # The epoch's order is drawn again, which moves the generators. `after_fetch` sets them back
        # to the snapshot's.
        self.is_replaying = True
        if saved is None:  # the position is from one of the stack's own checkpoints
            self._restored_rng = streams.read()
            self._loader.begin(epoch, streams, skip=done)
        else:
            streams.write(self._restored_rng)
            run_part(TRAINING_DATA, partial(self._loader.enter, epoch, streams, saved, done))
            self._loop.restore_errors.at_work = TRAINING_DATA

    def _begin_epoch_again(self, epoch: int, done: int) -> None:
        """Start the epoch from its first batch, because the data position could not be restored.

        The trainer still counts `done` batches, so the rest of its epoch gets the first ones.
        """
        loop = self._loop
        self.loader.begin(epoch, loop.streams)
        if done:
            steps = done / self._accumulation
            loop.restore_errors.begin_epoch_again(TRAINING_DATA, loop.session, steps)

    def _end_resumed_step(self, *, is_mid_epoch: bool) -> None:
        """Make the loader's replay lead to the state after the repeated evaluation."""
        # Pass the boundary now: during the replay, the state is not fit for a snapshot. After a
        # change of the batch split there is no snapshot, because the saved position has the old
        # split.
        if is_mid_epoch and self._loop.split_change is not None:
            self._loop.pass_boundary()
        elif is_mid_epoch:
            self._loop.boundary()
        self._moved_position = self.saved_position()
        self._restored_rng = self._loop.streams.read()
        self._is_unplaced = False
