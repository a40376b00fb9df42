"""Resume Lightning's built-in BaseFinetuning, StochasticWeightAveraging and ModelPruning exactly.

These callbacks change the training in ways that their `state_dict` leaves out. For example,
ModelPruning keeps a copy of the initial weights. The rest of the package imports this as `builtin`.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm

from unbroken.training.own_loops.held.roots import named_by_class
from unbroken.training.own_loops.patience import Patience

_AVERAGE = "average_model_state"
_FINETUNING = "BaseFinetuning"
_SWA = "StochasticWeightAveraging"
_PRUNING = "ModelPruning"
_OF_EARLY_STOP = ("patience", "stopped_epoch", "stopping_reason", "stopping_reason_message")


def changes_state_at_start(trainer: Any) -> bool:
    """Return True if a callback of Lightning's changes the training state in
    `on_train_epoch_start`.
    """
    return bool(_of_kind(trainer, _FINETUNING, _SWA))


def uses_leftover_gradients(trainer: Any) -> bool:
    """Return True if a later epoch may read the gradients of this step. See `hidden_state`."""
    return bool(_of_kind(trainer, _SWA))


def prepare_end(trainer: Any) -> None:
    """Prepare for `on_train_end` in a run that was restored after its last step."""
    for swa in _of_kind(trainer, _SWA):  # it notes this when its last epoch starts
        vars(swa).setdefault("_accumulate_grad_batches", trainer.accumulate_grad_batches)


def replaces_scheduler(trainer: Any) -> bool:
    """Return True if a callback puts its own scheduler in place, and saves it."""
    return bool(_of_kind(trainer, _SWA))


@contextmanager
def keeping_momenta(trainer: Any) -> Iterator[None]:
    """Reset BatchNorm's momentum after training.

    The last epoch of StochasticWeightAveraging, and so its checkpoints, have None.
    """
    modules = trainer.lightning_module.modules() if _of_kind(trainer, _SWA) else ()
    momenta = {module: module.momentum for module in modules if isinstance(module, _BatchNorm)}
    yield
    for module, momentum in momenta.items():
        if module.momentum is None:
            module.momentum = momentum


@contextmanager
def repeating_epoch_start(trainer: Any) -> Iterator[None]:
    """Prepare for `on_train_epoch_start` to run a second time.

    The caller undoes all changes to the training state afterwards.
    """
    counter = trainer.fit_loop.epoch_progress.current
    epoch = trainer.current_epoch
    for swa in _of_kind(trainer, _SWA):
        # In its extra epoch for BatchNorm statistics, the callback does not install its scheduler.
        if epoch > swa.swa_end:
            counter.processed = counter.completed = swa.swa_end
            swa.on_train_epoch_start(trainer, trainer.lightning_module)
            counter.processed = counter.completed = epoch
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "The provided params to be frozen already exist")
        yield


def state_of(callback: Any) -> dict[str, Any]:
    """Return a callback's `state_dict`, without a weight average that is saved once for
    all ranks.
    """
    state = callback.state_dict()
    return (
        {key: value for key, value in state.items() if key != _AVERAGE}
        if _is(callback, _SWA)
        else state
    )


def load_state(callback: Any, state: Mapping[str, Any]) -> None:
    """Invert `state_of`."""
    average = {_AVERAGE: callback._average_model.state_dict()} if _is(callback, _SWA) else {}
    callback.load_state_dict(dict(state) | average)
    if _is(callback, _FINETUNING):
        callback._restarting = False  # the parameter groups are restored already


def initial_layers(callback: Any) -> dict[str, nn.Module]:
    """Return the copies to which ModelPruning resets the weights, for the lottery ticket
    hypothesis.
    """
    layers = callback._original_layers if _is(callback, _PRUNING) else None
    return {f"initial layer {i}": layer["data"] for i, layer in enumerate((layers or {}).values())}


def hidden_state(trainer: Any) -> dict[str, Any]:
    """Return side effects of the callbacks that change the result.

    After a reset by ModelPruning, weights share memory with their initial copy. The BatchNorm epoch
    of StochasticWeightAveraging ends with an optimizer step on the gradients that the previous
    epoch left.
    """
    found: dict[str, Any] = {}
    if shared := [
        weight.data_ptr() == initial.data_ptr() for weight, initial in _reset_pairs(trainer)
    ]:
        found["shares_initial"] = shared
    if _of_kind(trainer, _SWA) and trainer.fit_loop._skip_backward:
        found["gradients"] = {
            name: p.grad
            for name, p in trainer.lightning_module.named_parameters()
            if p.grad is not None
        }
    return found


def restore_hidden_state(trainer: Any, saved: Mapping[str, Any]) -> None:
    """Restore what `hidden_state` returned."""
    for name, gradient in saved.get("gradients", {}).items():
        parameter = trainer.lightning_module.get_parameter(name)
        parameter.grad = gradient.to(parameter.device, copy=True)
    for (weight, initial), is_shared in zip(
        _reset_pairs(trainer), saved.get("shares_initial", ()), strict=False
    ):
        if is_shared:
            initial.data = weight.data


def _reset_pairs(trainer: Any) -> Iterator[tuple[Any, Any]]:
    for pruning in _of_kind(trainer, _PRUNING):
        for layer in (pruning._original_layers or {}).values():
            for index, name in layer["names"]:
                module = pruning._parameters_to_prune[index][0]
                yield (
                    getattr(module, f"{name}_orig", getattr(module, name)),
                    getattr(layer["data"], name),
                )


class EarlyStoppers:
    """The EarlyStopping callbacks as the script has made them. A restore replaces their patience.

    Attributes:
        rules: Their rules, for `TrainingSetup.early_stopping`.
    """

    def __init__(self, trainer: Any) -> None:
        callbacks = named_by_class(_of_kind(trainer, "EarlyStopping"))
        self.rules = {
            name: Patience(one.patience, partial(getattr, one, "wait_count"))
            for name, one in callbacks.items()
        }
        self._given = [
            (one, {name: getattr(one, name) for name in _OF_EARLY_STOP if hasattr(one, name)})
            for one in callbacks.values()
        ]

    def wait_on(self) -> None:
        """Give the callbacks this launch's patience, and let them forget that they have stopped."""
        for callback, given in self._given:
            vars(callback).update(given)


def _of_kind(trainer: Any, *kinds: str) -> list[Any]:
    return [callback for callback in trainer.callbacks if _is(callback, *kinds)]


def _is(callback: Any, *kinds: str) -> bool:
    """Compare classes by name, because `lightning.pytorch` and `pytorch_lightning` each have their
    own.
    """
    own = (
        kind
        for kind in type(callback).__mro__
        if kind.__module__.startswith(("lightning.", "pytorch_lightning."))
    )
    return any(kind.__name__ in kinds for kind in own)


def restart_timers(trainer: Any) -> None:
    """Give a launch that continues a pause the whole `max_time` again, if that is used up.

    It would otherwise stop after one step.
    """
    for callback in trainer.callbacks:
        is_timer = any(kind.__name__ == "Timer" for kind in type(callback).__mro__)
        if is_timer and (callback.time_remaining() or 0) < 0:
            callback.load_state_dict({})
