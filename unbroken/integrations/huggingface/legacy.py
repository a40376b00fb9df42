"""The loop of a Trainer before transformers 5.3, which `compat/transformers.py` has split into
epochs.

A Trainer fetches the batches of one update as a group. When an epoch ends inside a group, some of
these versions carry its gradients into the next epoch, and the updates of 4.46 and of older
DeepSpeed set-ups then fall inside the groups. No snapshot holds gradients. So a step ends where the
weights change, and a snapshot inside a group holds the group's remaining batches.

For example, with an accumulation of 4, an epoch of 6 batches has groups of 4 and 2. An update after
every fourth batch then also comes after batch 2 of the second epoch, inside a group.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from torch.nn.parallel import DistributedDataParallel

from unbroken.compat.accelerate import has_updated, self_stepping_engine
from unbroken.compat.transformers import HOOK
from unbroken.core.codec.metrics import with_valid_names
from unbroken.integrations.huggingface.loop import TrainerLoop
from unbroken.integrations.huggingface.state import WRAPPED
from unbroken.integrations.plain_values import copied, filled
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch


class _Group(list[Any]):
    """The batches of a group. Iterating over it passes each through `before`."""

    before: Callable[[Any], Any]

    def __iter__(self) -> Iterator[Any]:
        return map(self.before, super().__iter__())


class _StandIn:
    """Takes the loader's place in an epoch that is entered in its middle, so that the Trainer
    starts no workers.
    """

    def __init__(self, loader: Any) -> None:
        if hasattr(loader, "set_epoch"):
            self.set_epoch = loader.set_epoch

    def __iter__(self) -> Iterator[Any]:
        return iter(())


class LegacyLoop(TrainerLoop):
    """The adapter for a Trainer before transformers 5.3.

    Unlike `TrainerLoop`, it counts the epoch's groups and batches itself, because an update need
    not end a group.
    """

    _wrapped = WRAPPED[1:]

    def __init__(self, trainer: Any, *args: Any, **named: Any) -> None:
        super().__init__(trainer, *args, **named)
        self._engine = self_stepping_engine(trainer.accelerator)
        self._num_groups = 0
        self._num_trained = 0
        self._rest: list[Any] = []
        """The batches of the current group that have not been trained on."""
        self._num_items: Any = None
        self._is_accumulating = False
        self._is_in_saved_group = False
        self._needs_placing = False
        """The loader is positioned only after the rest of a restored group has been trained on."""
        self._is_first_of_group = False

    def _take_over_methods(self) -> None:
        super()._take_over_methods()
        self.original["_run_epoch"] = self._rest_of_epoch
        self.exit_stack.enter_context(
            Patch(declared.TRAINER_LOOP, self.trainer, may_add=True, **{HOOK: self._run_epoch})
        )

    def stepped(self) -> None:
        if self._engine is None or self.skips_step:
            self._end_step()

    def logged(self, logs: Mapping[str, Any]) -> None:
        if not self._is_accumulating:
            super().logged(logs)
            return
        self.own_loop.log_anytime(with_valid_names(logs))

    def saved(self, *, milestone: bool) -> None:
        if self._is_accumulating:
            self.own_loop.request_save(milestone=milestone, wait=False)
        else:
            super().saved(milestone=milestone)

    def _end_step(self) -> None:
        is_unreduced = bool(self._rest) and isinstance(
            self.trainer.model_wrapped, DistributedDataParallel
        )
        # 4.46 reduces gradients only at the last batch of a group, so its replicas differ from now
        # on.
        if is_unreduced:
            self.own_loop.checks.expect_differences()
        self._is_accumulating = False
        super().stepped()

    def rank_state(self) -> dict[str, Any]:
        group = {
            "groups": self._num_groups,
            "trained": self._num_trained,
            "rest": copied(self._rest),
        }
        state = super().rank_state() | {
            "group": group | {"items": self._num_items if self._rest else None}
        }
        if self._needs_placing:  # the loader has not moved since the restart
            state["place"] = self.resume_order.saved_position()
        return state

    def _run_epoch(self, *, epoch: int, **given: Any) -> None:
        self._begin_epoch = given["begin_epoch"]
        super()._run_epoch(epoch=epoch, **given)

    def _call_epoch_hooks(self, epoch: int) -> None:
        self._begin_epoch(epoch)  # these versions call `set_epoch` before the hooks
        super()._call_epoch_hooks(epoch)

    def _batches_done(self) -> int:
        self._needs_placing = False
        saved = self.own_loop.rank_state.get("group")
        if (
            saved is None
            or self.loop_phase.has_started
            or not self._is_mid_epoch
            or self.own_loop.split_change is not None
        ):
            done = super()._batches_done()
            self._num_groups = done // self.trainer.args.gradient_accumulation_steps
            self._num_trained = done
            self._rest = []
            change = None if self.loop_phase.has_started else self.own_loop.split_change
            is_regrouped = (
                change is not None and change.before["accumulation"] != change.now["accumulation"]
            )
            if (self._omitted or is_regrouped) and hasattr(self.trainer, "_total_batched_samples"):
                self.trainer._total_batched_samples = self._omitted
            return done
        self._rest, self._num_items = filled(
            None, [saved["rest"], saved["items"]], self.trainer.args.device
        )
        self._is_in_saved_group = bool(self._rest)
        self._num_groups = saved["groups"] - self._is_in_saved_group
        self._num_trained = int(saved["trained"])
        return self._num_trained + len(self._rest)

    def _place_loader(self, epoch: int, *, is_mid_epoch: bool) -> None:
        # The saved batches draw random numbers, so they come before the loader's replay.
        self._needs_placing = self._is_in_saved_group
        if not self._needs_placing:
            super()._place_loader(epoch, is_mid_epoch=is_mid_epoch)

    def _resuming_arguments(self, epoch: int, given: dict[str, Any]) -> dict[str, Any]:
        return {
            "train_dataloader": _StandIn(self._train_loader) if self._done else None,
            "first_group": self._num_groups,
        }

    def _ending_arguments(self, epoch: int) -> dict[str, Any]:
        return {"train_dataloader": _StandIn(None), "first_group": sys.maxsize}

    def _keep_step(self, args: tuple[Any, ...], named: dict[str, Any]) -> None:
        if not (self._rest or self._is_accumulating or self._needs_placing):
            super()._keep_step(args, named)

    def _rest_of_epoch(
        self,
        *,
        epoch: int,
        rest_of_epoch: Callable[..., None],
        train_dataloader: Any,
        first_group: int,
        **_: Any,
    ) -> None:
        rest_of_epoch(epoch, train_dataloader, first_group, self._num_trained)
        self.resume_order.is_replaying = False
        # No update will use these gradients.
        if self._is_accumulating and self.trainer.control.should_training_stop:
            self._end_step()

    def _get_batch_samples(
        self, epoch_iterator: Any, num_batches: int, *args: Any, **given: Any
    ) -> Any:
        """Return the next group. After a restart, that may be the rest of a saved one."""
        if self._is_in_saved_group:
            self._is_in_saved_group = False
            self.own_loop.begin()
        elif self._is_exhausted():  # the boundary waits for the hooks at the end of the epoch
            self._rest = []
            self._num_items = None
            if self._batches is not None or not self._done:
                self._rest, self._num_items = self.original["get_batch_samples"](
                    self._batches or epoch_iterator, num_batches, *args, **given
                )
        else:
            if self._needs_placing:
                self.restart_step()
                self._needs_placing = False
                self.resume_order.keep_generators()
                self.resume_order.position_loader(
                    self._progress.epoch, self._done, is_mid_epoch=True
                )
            batches, self._num_items = super()._get_batch_samples(
                epoch_iterator, num_batches, *args, **given
            )
            self._rest = list(batches)
        self._num_groups += 1
        group = _Group(self._rest)
        group.before = self._before_batch
        self._is_first_of_group = True
        return group, self._num_items

    def _is_exhausted(self) -> bool:
        """Return True after the epoch's last batch. Up to 4.51, one more group is requested."""
        try:
            return self._num_trained >= len(self._train_loader)
        except TypeError:
            return False

    def restart_step(self) -> None:
        if not self._is_accumulating:
            super().restart_step()

    def _before_batch(self, batch: Any) -> Any:
        if not self._is_first_of_group:
            self.restart_step()
        self._is_first_of_group = False
        self._is_accumulating = True
        self._rest = self._rest[1:]
        self._num_trained = self._num_trained + 1
        if not self.skips_step:
            return batch
        return super()._skip_step([batch], self.trainer.args.gradient_accumulation_steps)[0][0]

    def _skip_step(self, batches: list[Any], num_batches: int) -> tuple[list[Any], None]:
        # `_before_batch` skips them, because the step may end inside the group.
        return batches, None

    def _training_step(self, model: Any, inputs: Any, *args: Any, **given: Any) -> Any:
        loss = super()._training_step(model, inputs, *args, **given)
        if self._engine is not None and has_updated(self._engine):
            with self.own_loop.safeguard.guard():
                self._end_step()
        return loss
