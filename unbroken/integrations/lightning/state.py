"""The state of a Lightning Trainer other than its model, optimizers, schedulers and random number
generators.

`FittedLoop` puts three objects into each snapshot: `Progress` has the counters, `RankPart` the
callbacks and metrics, and `OwnModels` the callbacks' models. In names here, a *pass* is an epoch.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Callable, Container, Mapping
from contextlib import ExitStack
from copy import deepcopy
from functools import partial
from typing import Any

import torch
from torch import nn

from unbroken.core.errors import LayoutMismatch
from unbroken.core.interpreter.restore_parts import restore_value
from unbroken.data.split import SplitChange
from unbroken.integrations.hook_changes import HookChanges
from unbroken.integrations.hooks import do_nothing
from unbroken.integrations.lightning import callbacks as builtin
from unbroken.integrations.object_values import ObjectCodec
from unbroken.integrations.plain_values import storable, stored_copy, with_live
from unbroken.integrations.private_state import PrivateState
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.optimizer_state import is_zero
from unbroken.state.sharded import fsdp1_handles
from unbroken.training.own_loops.held.roots import named_by_class

_SHOWN = (
    "_callback_metrics",
    "_logged_metrics",
    "_progress_bar_metrics",
    "_first_loop_iter",
    "_current_fx",
)
"""The attributes of the logger connector that hold the newest metrics, which callbacks and
schedulers read, and the hook that logged last.
"""

_LOGGED = (
    "fx",
    "name",
    "prog_bar",
    "logger",
    "on_step",
    "on_epoch",
    "enable_graph",
    "add_dataloader_idx",
    "metric_attribute",
)

_REDUCTIONS = {
    "mean": torch.mean,
    "sum": torch.sum,
    "max": torch.max,
    "min": torch.min,
    "own sum": sum,
    "own max": max,
    "own min": min,
}
"""What `self.log(reduce_fx=...)` accepts; torch's functions and Python's own are not the same to
Lightning.
"""

_NOTHING_TO_LOAD = ("Callback.", "WeightAveraging.")
"""The classes whose `on_load_checkpoint` a restore does not call. It either does nothing, or loads
a model that `OwnModels` restores.
"""


class Progress:
    """The state that is equal on all ranks: Lightning's counters, and whether a callback has
    stopped training.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._fit = trainer.fit_loop
        self.accumulation = trainer.accumulate_grad_batches
        self._saved: Mapping[str, Any] = {}
        self._missed_starts = 0

    @property
    def epoch(self) -> int:
        """The number of finished epochs."""
        return int(self._fit.epoch_progress.current.processed)

    @property
    def batches(self) -> int:
        """The finished batches of the epoch that was in progress when the state was saved."""
        return int(self._saved["loops"]["batch_progress"]["current"]["ready"]) if self.is_mid else 0

    @property
    def is_mid(self) -> bool:
        """Whether the restored state was saved during an epoch."""
        return (
            bool(self._saved)
            and self._saved["epoch"]["current"]["started"]
            > self._saved["epoch"]["current"]["processed"]
        )

    @property
    def is_cut(self) -> bool:
        """Whether the current epoch has begun and has batches left."""
        done = self._fit.epoch_loop.batch_progress
        return bool(0 < done.current.ready < self._fit.max_batches and not done.is_last_batch)

    def begin_epoch(self) -> None:
        """Call after an epoch's start hooks.

        From its own checkpoint of an epoch's last batch, Lightning runs the next epoch without
        counting it as started. Snapshots count it, because `is_mid` depends on that.
        """
        current = self._fit.epoch_progress.current
        self._missed_starts = current.processed + 1 - current.started

    def state_dict(self) -> dict[str, Any]:
        epoch = self._fit.epoch_progress.state_dict()
        for counted in epoch.values():
            counted["ready"] += self._missed_starts
            counted["started"] += self._missed_starts
        if self.is_cut:  # Lightning counts an epoch that was cut short as finished
            for counted in epoch.values():
                counted["processed"] = counted["completed"] = counted["started"] - 1
        return {
            "epoch": epoch,
            "loops": self._fit.epoch_loop.state_dict(),
            "stopped": bool(self._trainer.should_stop),
            "accumulation": int(self._trainer.accumulate_grad_batches),
            "loader_of": float(self._fit._last_train_dl_reload_epoch),
        }

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        self._saved = saved
        self.enter()

    def clear_stop(self) -> None:
        """Let a training that was paused go on."""
        self.load_state_dict({**self._saved, "stopped": False})

    def resplit(self, change: SplitChange, *, is_kept: bool) -> None:
        """Convert the restored position to another batch split.

        `is_kept` means that the run keeps its global batch. Metadata with "planned_ranks" counts
        the batches of one of the run's original ranks (`kept_batch.py`).
        """
        saved = deepcopy(dict(self._saved))
        if change.is_dealt or change.before["accumulation"] != change.now["accumulation"]:
            saved["accumulation"] = self.accumulation
        counters = saved["loops"]["batch_progress"]
        done = self.as_planned(counters["current"]["ready"], change)
        if "planned_ranks" in change.now:
            done = math.ceil(change.batches(done) / change.now["accumulation"]) * self.accumulation
        else:
            done = change.batches(done, saved["accumulation"])
        counters["current"] = dict.fromkeys(counters["current"], done)

        # `val_check_interval` may count the batches of all epochs.
        if change.keeps_steps:
            total = self.epoch * self._fit._combined_loader.limits[0] + done
        else:
            total = (
                counters["total"]["ready"] * saved["accumulation"] // self._saved["accumulation"]
            )
        if change.keeps_steps or is_kept:
            counters["total"] = dict.fromkeys(counters["total"], total)
        self.load_state_dict(saved)

    def as_planned(self, done: int, change: SplitChange) -> int:
        """Convert a restored number of batches to that of a planned rank, if they were dealt."""
        if "planned_ranks" not in change.before:
            return done
        return int(
            min(
                done // self._saved["accumulation"] * change.before["accumulation"],
                change.before["batches"],
            )
        )

    def reload_loader(self) -> None:
        """Create the loader again as in the epoch of its last reload.

        `train_dataloader()` may depend on the epoch.
        """
        current = self._fit.epoch_progress.current
        epoch = self.epoch
        self._fit._last_train_dl_reload_epoch = loader_epoch = max(self._saved["loader_of"], 0)
        if loader_epoch:
            current.processed = current.completed = int(loader_epoch)
            self._fit._combined_loader = None
            self._fit.setup_data()
            current.processed = current.completed = epoch

    def step_back(self) -> None:
        """Mark the interrupted epoch as not started, so that Lightning starts it and calls its
        hooks. `enter` follows.
        """
        for counted in (self._fit.epoch_progress.total, self._fit.epoch_progress.current):
            counted.ready = counted.started = counted.processed
        # A GradientAccumulationScheduler requires the script's initial value, and then sets its
        # own.
        self._trainer.accumulate_grad_batches = self.accumulation

    def allow_epoch(self) -> None:
        """Make Lightning start that epoch even if the restored step is the last.

        `enter` follows.
        """
        self._trainer.should_stop = False
        loop = self._fit.epoch_loop
        if loop.max_steps > 0:
            for counted in (
                loop.automatic_optimization.optim_progress.optimizer.step,
                loop.manual_optimization.optim_step_progress,
            ):
                counted.total.completed = min(counted.total.completed, loop.max_steps - 1)

    def count_cut_epoch(self) -> None:
        """Count the epoch in which a finished run has ended, as Lightning did."""
        if self.is_mid:
            self._fit.epoch_progress.increment_processed()
            self._fit.epoch_progress.increment_completed()

    def enter(self) -> None:
        """Set Lightning's counters to the saved position."""
        saved = self._saved
        loop = self._fit.epoch_loop
        self._fit.epoch_progress.load_state_dict(saved["epoch"])
        self._missed_starts = 0
        loop.load_state_dict(dict(saved["loops"]))
        for one in (
            self._fit,
            loop,
            loop.val_loop,
            loop.automatic_optimization,
            loop.manual_optimization,
        ):
            # Clear Lightning's restart flags, under which it would repeat or leave out some work.
            one.on_iteration_done()
        self._trainer.should_stop = saved["stopped"]
        self._trainer.accumulate_grad_batches = saved["accumulation"]
        self._fit._last_train_dl_reload_epoch = saved["loader_of"]


class RankPart:
    """The state that each rank saves for itself: callbacks, what the user's hooks save, and metrics
    that are still being summed.

    Create it when the model and the callbacks are set up, and before the restore.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._module = trainer.lightning_module
        self.objects = ObjectCodec(self._module, self._named_objects, trainer.strategy.root_device)
        self._private = PrivateState(trainer.callbacks, builtin.state_of)
        self._is_training = False
        self._cut: dict[str, Any] = {}

    def begin_pass(self) -> None:
        """Call after an epoch's start hooks. From then on, snapshots call `on_save_checkpoint`,
        which may need what those hooks create.
        """
        self._is_training = True
        self._cut = {}

    def cut_pass(self) -> None:
        """Keep the metric sums of an unfinished epoch before Lightning resets them."""
        self._cut = stored_copy(self._of_pass())

    def state(self) -> dict[str, Any]:
        private = self._private.state()
        return {
            **storable(self._of_script(asks_hooks=self._is_training), "trainer", self.objects),
            **({"private": private} if private else {}),
            "cut": self._cut,
            **_assigned_validation_batch(self._trainer),
            **self._of_pass(),
            **builtin.hidden_state(self._trainer),
        }

    def _named_objects(self) -> dict[str, Any]:
        """Return what a snapshot holds elsewhere, apart from the model."""
        trainer = self._trainer
        by_kind = {
            "optimizer": trainer.optimizers,
            "wrapped optimizer": trainer.strategy._lightning_optimizers,
            "scheduler": [config.scheduler for config in trainer.lr_scheduler_configs],
            "datamodule": [] if trainer.datamodule is None else [trainer.datamodule],
        }
        numbered = {
            f"{kind} {number}": one
            for kind, found in by_kind.items()
            for number, one in enumerate(found)
        }
        return {"trainer": trainer} | numbered | named_by_class(trainer.callbacks)

    def _of_script(self, *, asks_hooks: bool) -> dict[str, Any]:
        trainer = self._trainer
        return {
            "callbacks": {
                one.state_key: state
                for one in trainer.callbacks
                if (state := builtin.state_of(one))
            },
            "datamodule": {} if trainer.datamodule is None else trainer.datamodule.state_dict(),
            **(self._saved_by_hooks() if asks_hooks else {"hooks": {}}),
        }

    def _of_pass(self) -> dict[str, Any]:
        """Return the sums of this epoch's metrics, and the newest values that were logged."""
        connector = self._trainer._logger_connector
        logged = {
            key: one
            for key, one in self._trainer.fit_loop.epoch_loop._results.items()
            if not one.has_reset
        }
        shown = {name: getattr(connector, name) for name in _SHOWN}
        return {
            "metrics": {name: _sums(metric) for name, metric in metrics_of(self._module)},
            "logged": {key: {"how": _how(one), "sums": _sums(one)} for key, one in logged.items()},
            "shown": _detached(storable(shown, "logger_connector", self.objects)),
        }

    def restore(self, saved: Mapping[str, Any], without_dirpath: list[Any]) -> None:
        """Restore callbacks and the state saved by hooks.

        ModelCheckpoints in `without_dirpath` keep their previous directory.
        """
        trainer = self._trainer
        callbacks = named_by_class(trainer.callbacks)
        # The hooks come first, and see these states in their checkpoint.
        states: dict[str, Any] = {}
        of_datamodule: dict[str, Any] = {}

        def decode_callback(callback: Any) -> None:
            key = callback.state_key
            if stored := saved["callbacks"].get(key):
                states[key] = self._copy_of(stored, callback.state_dict, key)

        def decode_datamodule() -> None:
            state = self._copy_of(saved["datamodule"], trainer.datamodule.state_dict, "datamodule")
            of_datamodule[type(trainer.datamodule).__qualname__] = state

        def load_callback(callback: Any) -> None:
            if state := states.get(callback.state_key):
                has_no_folder = any(one is callback for one in without_dirpath)
                if has_no_folder or _has_renamed_folder(callback, state):
                    callback.dirpath = state["dirpath"]
                elif "dirpath" in state and os.path.exists(state.get("best_model_path") or ""):
                    # In another folder, Lightning would forget the best score, and take the next
                    # checkpoint for the best. It removes no file outside its present folder.
                    state = state | {"dirpath": callback.dirpath}
                builtin.load_state(callback, state)

        for label, callback in callbacks.items():
            if callback.state_key in saved["callbacks"]:
                restore_value(f"the callback {label}", partial(decode_callback, callback))
        if saved["datamodule"]:
            restore_value("the data module", decode_datamodule)
        if saved["hooks"] or "hook_edits" in saved:
            self._call_load_hooks(saved, states, of_datamodule)
        for label, callback in callbacks.items():
            if callback.state_key in states:
                restore_value(f"the callback {label}", partial(load_callback, callback))
        restore_value(
            "the tensors of Lightning's callbacks",
            partial(builtin.restore_hidden_state, trainer, saved),
        )
        for state in of_datamodule.values():
            restore_value("the data module", partial(trainer.datamodule.load_state_dict, state))
        self._show(saved["shown"])

    def finish_restore(self, saved: Mapping[str, Any]) -> None:
        """Restore the callbacks' private state. Call after the start-up hooks."""
        if "val_check_batch" in saved:  # the loader's creation has computed it
            self._trainer.val_check_batch = saved["val_check_batch"]
        callbacks = named_by_class(self._trainer.callbacks)
        self._private.restore(
            {
                label: state
                for label, state in saved.get("private", {}).items()
                if label in callbacks
                and not _has_other_folder(callbacks[label], saved["callbacks"])
            }
        )
        self.objects.report_missing()

    def _copy_of(self, stored: Any, read_live: Callable[[], Any], name: str) -> Any:
        """Decode a copy of a stored value, because the script's code may keep or change it."""
        return with_live(stored_copy(stored), read_live, self.objects, name)

    def _call_load_hooks(
        self, saved: Mapping[str, Any], states: dict[str, Any], of_datamodule: dict[str, Any]
    ) -> None:
        """Call `on_load_checkpoint` with a checkpoint that has what `on_save_checkpoint` added."""
        checkpoint: dict[str, Any] = {}

        def assemble() -> None:
            stored = {"hooks": saved["hooks"], "hook_edits": saved.get("hook_edits", {})}
            of_hooks = self._copy_of(stored, self._saved_by_hooks, "trainer")
            checkpoint.update(self._checkpoint() | of_datamodule)
            checkpoint["callbacks"] |= states
            for key, edits in of_hooks["hook_edits"].items():
                checkpoint.setdefault(key, {}).update(edits)
            checkpoint.update(of_hooks["hooks"])

        if not restore_value("what on_save_checkpoint has saved", assemble):
            return
        module = self._module
        restore_value(
            f"{type(module).__name__}.on_load_checkpoint",
            partial(module.on_load_checkpoint, checkpoint),
        )
        for label, callback in named_by_class(self._with_hooks()).items():
            restore_value(
                f"{label}.on_load_checkpoint",
                partial(callback.on_load_checkpoint, self._trainer, module, checkpoint),
            )

    def enter(self, saved: Mapping[str, Any], change: SplitChange | None) -> None:
        """Restore the metrics of the interrupted epoch.

        With another number of processes, the per-rank sums start again.
        """
        saved = saved["cut"] or saved
        self.restore_metrics(saved, change)
        if change is None or not change.is_resized:
            for key, logged in saved["logged"].items():
                restore_value(f"the logged value {key}", partial(self._log_again, key, logged))
        self._show(saved["shown"])

    def restore_metrics(self, saved: Mapping[str, Any], change: SplitChange | None) -> None:
        """Restore the module's torchmetrics, which may outlast an epoch, as a best score does."""
        if change is not None and change.is_resized:
            return
        for name, metric in metrics_of(self._module):
            if name in saved["metrics"]:
                restore_value(f"the metric {name}", partial(_put, metric, saved["metrics"][name]))

    def _log_again(self, key: str, logged: Mapping[str, Any]) -> None:
        results = self._trainer.fit_loop.epoch_loop._results
        how = dict(logged["how"])
        attribute = how["metric_attribute"]
        value = (
            torch.zeros((), device=self._module.device)
            if attribute is None
            else self._module.get_submodule(attribute)
        )
        how["reduce_fx"] = _REDUCTIONS[how["reduce_fx"]]
        results.log(value=value, batch_size=1, sync_dist_fn=self._trainer.strategy.reduce, **how)
        _put(results[key], logged["sums"])

    def _show(self, saved: Mapping[str, Any]) -> None:
        connector = self._trainer._logger_connector

        def assign() -> None:
            shown = with_live(saved, partial(vars, connector), self.objects, "logger_connector")
            vars(connector).update(shown)

        restore_value("the newest metrics", assign)

    def _checkpoint(self) -> dict[str, Any]:
        """Return Lightning's checkpoint before any hook.

        It holds only this rank's part of a sharded state, so nothing is gathered.
        """
        trainer = self._trainer
        connector = self._trainer._checkpoint_connector
        with ExitStack() as stack:
            stack.enter_context(
                Patch(
                    declared.LIGHTNING_SNAPSHOT,
                    connector,
                    _get_lightning_module_state_dict=self._local_weights,
                )
            )
            stack.enter_context(
                Patch(
                    declared.LIGHTNING_SNAPSHOT,
                    trainer.strategy,
                    optimizer_state=_local_optimizer_state,
                )
            )
            for owner in (self._module, *trainer.callbacks):
                stack.enter_context(
                    Patch(declared.LIGHTNING_SNAPSHOT, owner, on_save_checkpoint=do_nothing)
                )
            return dict(connector.dump_checkpoint(False))

    def _local_weights(self) -> dict[str, Any]:
        is_flat = fsdp1_handles({"": self._trainer.model})
        return dict(self._module.named_parameters()) if is_flat else self._module.state_dict()

    def _saved_by_hooks(self) -> dict[str, Any]:
        """Call `on_save_checkpoint` of the callbacks and the module, and return what they set.

        "hooks" has the keys that they set in the checkpoint itself, and "hook_edits" those in the
        dicts directly below it.
        """
        callbacks = self._with_hooks()
        if not callbacks and type(self._module).on_save_checkpoint.__qualname__.startswith(
            "CheckpointHooks."
        ):
            return {"hooks": {}}  # Lightning's own, which does nothing
        checkpoint = self._checkpoint()
        given = dict(checkpoint)
        inner = {key: dict(value) for key, value in checkpoint.items() if isinstance(value, dict)}
        for callback in callbacks:
            callback.on_save_checkpoint(self._trainer, self._module, checkpoint)
        self._module.on_save_checkpoint(checkpoint)
        hooks = _set_since(given, checkpoint)
        edits = {
            key: _set_since(before, given[key])
            for key, before in inner.items()
            if key in checkpoint and key not in hooks
        }
        # The weights are saved as they are trained. A converted copy of them would double the
        # snapshot.
        edits["state_dict"] = {
            name: value
            for name, value in edits.get("state_dict", {}).items()
            if name not in inner["state_dict"]
        }
        edits = {key: found for key, found in edits.items() if found}
        return {"hooks": hooks} | ({"hook_edits": edits} if edits else {})

    def _with_hooks(self) -> list[Any]:
        """Return the callbacks that implement `on_load_checkpoint`."""
        return [
            one
            for one in self._trainer.callbacks
            if not getattr(one.on_load_checkpoint, "__qualname__", "").startswith(_NOTHING_TO_LOAD)
        ]


class OwnModels:
    """The state of models that callbacks keep beside the trained one, such as weight averages.

    Some are created in `on_train_start`, after the state is loaded, so `begin` fills them. Models
    created later are held state, or are in `in_states`, the modules that `RankPart` saves with a
    callback's state.
    """

    def __init__(self, trainer: Any, in_states: Container[nn.Module] = ()) -> None:
        self._trainer = trainer
        self._in_states = in_states
        self._models = self._find()
        self._saved: Mapping[str, Any] | None = None
        self._is_training = False

    def begin(self, *, is_mid: bool) -> None:
        """Fill the models that hooks have created, before the first pass.

        Raises LayoutMismatch if they differ from the checkpoint's.

        With `is_mid`, the hooks' changes are undone.
        """
        if self._is_training:
            return
        before = self._models
        self._models = self._find()
        self._is_training = True
        if self._saved is None:
            return
        self._models = {
            name: one
            for name, one in self._models.items()
            if name in self._saved or one not in self._in_states
        }
        missing, unexpected = (
            tuple(sorted(one))
            for one in (self._models.keys() - self._saved, self._saved.keys() - self._models)
        )
        if missing or unexpected:
            raise LayoutMismatch(
                f"models that callbacks keep: the run has {sorted(self._saved)}, this script "
                f"{sorted(self._models)}: give the Trainer the callbacks that the run began with",
                missing,
                unexpected,
            )
        for name, model in self._models.items():
            if is_mid or model is not before.get(name):
                model.load_state_dict(self._saved[name])
        self._saved = None

    def fill(self, saved: Mapping[str, Any]) -> None:
        """Give the models the weights of a stored step."""
        for name, model in self._models.items():
            model.load_state_dict(saved[name])

    def state_dict(self) -> Mapping[str, Any]:
        if self._saved is not None:
            return self._saved
        found = self._find()
        # A callback may have replaced one of its models since the last snapshot.
        self._models |= {name: one for name, one in found.items() if name in self._models}
        return {name: one.state_dict() for name, one in self._models.items()}

    def load_state_dict(self, saved: Mapping[str, Any]) -> None:
        # Until `begin`, some of the models may be missing.
        self._saved = None if self._is_training else saved
        for name in self._models.keys() & saved:
            self._models[name].load_state_dict(saved[name])

    def _find(self) -> dict[str, nn.Module]:
        found: dict[str, nn.Module] = {}
        alike: Counter[str] = Counter()
        trained: set[nn.Module] = set()
        for callback in self._trainer.callbacks:
            held = vars(callback) | builtin.initial_layers(callback)
            modules = {name: value for name, value in held.items() if isinstance(value, nn.Module)}
            if modules and not trained:
                trained = set(self._trainer.model.modules())
            if models := {name: one for name, one in modules.items() if one not in trained}:
                key = callback.state_key
                found |= {
                    f"{key} {alike[key]} {name}" if alike[key] else f"{key} {name}": model
                    for name, model in models.items()
                }
                alike[key] += 1
        return found


def hook_changes(trainer: Any) -> HookChanges:
    """Start to follow the Trainer's settings, optimizers and schedulers."""
    has_own_scheduler = builtin.replaces_scheduler(trainer)

    def steppers() -> dict[str, Any]:
        configs = () if has_own_scheduler else trainer.lr_scheduler_configs
        return {f"optimizer {i}": one for i, one in enumerate(trainer.optimizers)} | {
            f"scheduler {i}": config.scheduler for i, config in enumerate(configs)
        }

    # `Progress` saves the first two, and each start computes the others from its loader. See also
    # `_assigned_validation_batch`.
    left_out = {"should_stop", "accumulate_grad_batches", "max_batches", "val_check_batch"}
    fit = trainer.fit_loop
    owners = {"trainer": trainer, "fit_loop": fit, "epoch_loop": fit.epoch_loop}
    return HookChanges(owners, left_out, steppers)


def _assigned_validation_batch(trainer: Any) -> dict[str, int]:
    """Return `val_check_batch` if it is not what Lightning computes from `val_check_interval`."""
    value, interval = getattr(trainer, "val_check_batch", None), trainer.val_check_interval
    if type(interval) is float and math.isfinite(batches := trainer.fit_loop.max_batches):
        interval = max(1, int(batches * interval))
    return {"val_check_batch": value} if type(value) is int and value != interval else {}


def _local_optimizer_state(optimizer: Any) -> Any:
    return (optimizer.optim if is_zero(optimizer) else optimizer).state_dict()


def _set_since(before: Mapping[str, Any], now: Mapping[str, Any]) -> dict[str, Any]:
    return {
        key: value for key, value in now.items() if key not in before or value is not before[key]
    }


def _how(result: Any) -> dict[str, Any]:
    """Return the arguments with which a metric was logged."""
    meta = result.meta
    sync = result.meta.sync
    (reduction,) = (name for name, function in _REDUCTIONS.items() if function is meta.reduce_fx)
    synced = {
        "reduce_fx": reduction,
        "sync_dist": sync.should,
        "rank_zero_only": sync.rank_zero_only,
    }
    return {name: getattr(meta, name) for name in _LOGGED} | synced


def metrics_of(module: Any) -> list[tuple[str, Any]]:
    """Return a module's torchmetrics objects, whose sums are not in any state_dict."""
    return [
        (name, one)
        for name, one in module.named_modules()
        if "_defaults" in one.__dict__ and hasattr(one, "_update_count")
    ]


def _sums(metric: Any) -> dict[str, Any]:
    own = {name: getattr(metric, name) for name in metric._defaults}
    sums = {"own": own, "updates": metric._update_count, "newest": metric._forward_cache}
    return dict(_detached(storable(sums, "metric")))


def _put(metric: Any, saved: Mapping[str, Any]) -> None:
    saved = with_live(saved, lambda: {"own": vars(metric)})
    for name, value in saved["own"].items():
        setattr(metric, name, _moved(value, metric.device))
    metric._update_count = saved["updates"]
    metric._forward_cache = _moved(saved["newest"], metric.device)
    metric._computed = None


def _moved(value: Any, device: torch.device) -> Any:
    if isinstance(value, list):
        return [_moved(one, device) for one in value]
    return value.to(device) if torch.is_tensor(value) else value


def _detached(value: Any) -> Any:
    """Return a storable value with its tensors detached."""
    if type(value) is dict:
        return {key: _detached(one) for key, one in value.items()}
    if type(value) is list:
        return [_detached(one) for one in value]
    return value.detach() if torch.is_tensor(value) else value


def _has_other_folder(callback: Any, states: Mapping[str, Any]) -> bool:
    """Return True if a ModelCheckpoint has another folder than before, without its saves."""
    state = states.get(callback.state_key, {})
    return "dirpath" in state and state["dirpath"] != getattr(callback, "dirpath", state["dirpath"])


def _has_renamed_folder(callback: Any, state: Mapping[str, Any]) -> bool:
    """Return True if a ModelCheckpoint's folder is the saved one, perhaps under another name.

    A restart may reach it through a link that is named after the time. ModelCheckpoint would then
    forget its best score.
    """
    try:
        return os.path.samefile(callback.dirpath, state["dirpath"])
    except (AttributeError, KeyError, TypeError, OSError):
        return False
