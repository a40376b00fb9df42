"""At the restart of an attached Trainer job under ZeRO 3, do not send weights between the ranks
that the restore is about to overwrite.

ZeRO 3 broadcasts rank 0's parameters when it wraps a model, and gathers them once more. Without
that, each rank keeps the values that its script has given it until the restore. So the ranks first
agree that the restore is certain, and that only library code runs before it. Buffers are still
sent, because a snapshot need not hold them.

Each of those transfers moves the whole model, of which a rank restores only its shard. DDP and the
other stages are left alone: their ranks load the whole model anyway, and one broadcast adds little.

The initialisation is not skipped, because the script can read a weight in ways that no hook sees,
such as `torch.tensor(weight)`.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import sys
from collections.abc import Callable, Iterator
from typing import Any

import torch
import torch.distributed as dist

from unbroken.core.log import logger
from unbroken.core.ports import environment
from unbroken.integrations.fast_start.zero3_unread import read_all_but
from unbroken.integrations.versions import allows_shortcuts
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.store.heads import locate
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.config import Options, configure
from unbroken.training.launches.attempts import opened_so_far

_LIBRARIES = ("torch.", "transformers.", "peft.", "unbroken.")

_TRAINER_METHODS = (
    "_inner_training_loop",
    "_prepare_for_training",
    "_init_training_state",
    "_load_optimizer_and_scheduler",
    "_load_scaler",
    "create_scheduler",
)
"""These run between the wrapping of the model and `on_train_begin`, in one version or another."""

_MODULE_METHODS = (
    "train",
    "zero_grad",
    "to",
    "_apply",
    "state_dict",
    "_save_to_state_dict",
    "load_state_dict",
    "_load_from_state_dict",
)
"""These run before the restore, or could keep a parameter out of it."""

_ZERO = "deepspeed.runtime.zero"
_DEEPSPEED_COLLECTIVES = (
    ("deepspeed.runtime.engine", "DeepSpeedEngine", "_broadcast_model", "broadcast"),
    (f"{_ZERO}.partition_parameters", "Init", "_zero_init_param", "broadcast"),
    (
        f"{_ZERO}.stage3",
        "DeepSpeedZeroOptimizer_Stage3",
        "create_reduce_and_remove_grad_hooks",
        "all_gather_into_tensor",
    ),
)
"""Module, class and method, and the function of `deepspeed.comm` with which that method sends
parameters and nothing else.
"""


@contextlib.contextmanager
def skipping_weight_sync(
    trainer: Any, directory: str, require_restore: Callable[[], None]
) -> Iterator[None]:
    """Skip ZeRO 3's weight transfers if a restore will follow. Put this around `Trainer.train`, on
    all ranks.

    If they are skipped, `require_restore` is called, and the run must then not start afresh.
    """
    has_peers = dist.is_initialized() and dist.get_world_size() > 1
    if not (has_peers and _uses_zero3(trainer) and allows_shortcuts()):
        yield
        return
    prepare = trainer.accelerator.prepare

    def prepare_for_restore(*objects: Any, **options: Any) -> Any:
        if not any(one is trainer.model for one in objects):
            return prepare(*objects, **options)
        patch.close()
        skips = all_agree(_may_skip(trainer, directory), trainer.args.device)
        read_all_but(trainer.model.parameters() if skips else ())
        if not skips:
            return prepare(*objects, **options)
        require_restore()
        with _without_deepspeed_sync():
            return prepare(*objects, **options)

    with contextlib.ExitStack() as patch:
        patch.enter_context(
            Patch(declared.WEIGHT_SYNC_ENTRY, trainer.accelerator, prepare=prepare_for_restore)
        )
        yield


def _uses_zero3(trainer: Any) -> bool:
    plugin = trainer.accelerator.state.deepspeed_plugin if trainer.is_deepspeed_enabled else None
    return getattr(plugin, "zero_stage", None) == 3


def all_agree(agrees: bool, device: torch.device) -> bool:
    """Return True if all ranks pass True."""
    objections = torch.tensor([int(not agrees)], device=device)
    dist.all_reduce(objections)
    return not objections.item()


def _may_skip(trainer: Any, directory: str) -> bool:
    try:
        if dist.get_rank() == 0 and not will_restore(directory):
            return False
        reason = reason_to_sync(trainer)
    except Exception as error:  # noqa: BLE001
        # The job runs without this shortcut, and the other ranks wait for the answer (I23).
        reason = repr(error)
    if reason:
        logger.debug(f"The initial weights are broadcast because of {reason}.")
    return not reason


def will_restore(directory: str) -> bool:
    """Return True at a restart by the launcher, if the run has a checkpoint.

    A memory snapshot alone may still be lost.
    """
    # A new launch needs its initial weights, because it compares them with the run's.
    opened = {folder for _, folder in opened_so_far() or ()}
    if not opened:
        return False
    config = configure(None, None, Options())
    folder, lineage = locate(directory, config.lineage)
    if folder not in opened or config.resume == "never":
        return False
    return bool(Repository.open(tier_at(folder), lineage).visible())


def reason_to_sync(trainer: Any) -> str:
    """Name what might read the wrapped model's weights before the restore, or keep some from being
    restored. Otherwise return "".
    """
    for name in _TRAINER_METHODS:
        if not is_from(getattr(trainer, name, None), _LIBRARIES):
            return f"{type(trainer).__name__}.{name}"
    for callback in trainer.callback_handler.callbacks:
        if not _ignores_weights(callback):
            return f"{type(callback).__name__}.on_train_begin"
    for module in trainer.model.modules():
        for name in _MODULE_METHODS:
            if not is_from(getattr(module, name), _LIBRARIES):
                return f"{type(module).__name__}.{name}"
        if (
            module._state_dict_hooks
            or module._state_dict_pre_hooks
            or module._load_state_dict_pre_hooks
        ):
            return f"a state dict hook of {type(module).__name__}"
    for parameter in trainer.model.parameters():
        if type(parameter) is not torch.nn.Parameter:
            return type(parameter).__name__
    return ""


def _ignores_weights(callback: Any) -> bool:
    kind = type(callback)
    if kind.__module__ != "transformers.integrations.integration_utils":
        return is_from(callback.on_train_begin, ("transformers.trainer_callback", "unbroken."))
    if kind.__name__ == "WandbCallback":  # it can upload the initial model
        return not environment("WANDB_LOG_MODEL")
    return kind.__name__ in ("TensorBoardCallback", "MLflowCallback")


def is_from(method: Any, packages: tuple[str, ...]) -> bool:
    """Return True if these packages define the method and all that it wraps.

    `__module__` would not show a wrapper.
    """
    while method is not None:
        if not getattr(method, "__globals__", {}).get("__name__", "").startswith(packages):
            return False
        method = getattr(method, "__wrapped__", None)
    return True


@contextlib.contextmanager
def _without_deepspeed_sync() -> Iterator[None]:
    """Turn off `_DEEPSPEED_COLLECTIVES`. A method that this version lacks is left alone."""
    with contextlib.ExitStack() as patches:
        for module, class_name, name, collective in _DEEPSPEED_COLLECTIVES:
            # DeepSpeed imports some modules late. What a rank skips must not depend on what its
            # fork server has imported.
            with contextlib.suppress(ImportError, AttributeError):
                kind = getattr(importlib.import_module(module), class_name)
                method = getattr(kind, name)
                patches.enter_context(
                    Patch(
                        declared.WEIGHT_SYNC, kind, **{name: without_collective(method, collective)}
                    )
                )
        # ZeRO 3 formats the values of all parameters, for a message that it does not log.
        patches.enter_context(
            Patch(
                declared.WEIGHT_SYNC,
                torch.nn.Parameter,
                __repr__=lambda one: f"Parameter of shape {list(one.shape)}",
            )
        )
        yield


def without_collective(method: Callable[..., Any], name: str) -> Callable[..., Any]:
    """Return a version of the method during which this function of `deepspeed.comm`
    does nothing.
    """
    comm = sys.modules["deepspeed.comm"]
    collective = getattr(comm, name)

    def skip(*args: Any, **given: Any) -> Any:
        needs_handle = given.get("async_op", False)
        return collective(*args, **given) if needs_handle else None

    @functools.wraps(method)
    def local_method(*args: Any, **given: Any) -> Any:
        with Patch(declared.SKIPPED_COLLECTIVES, comm, **{name: skip}):
            return method(*args, **given)

    return local_method
