"""Patch a library when the job imports it.

When the script imports `transformers.trainer`, for example, the function that `PATCHES` names gets
that module, and wraps its trainer.

This file imports only what Python has loaded at its start. `bootstrap/sitecustomize.py` also runs
it outside the package, in interpreters that may not have unbroken. A patch changes nothing by
itself: it looks for the attachment each time that it is called.
"""

from __future__ import annotations

import importlib
import os
import sys
from importlib.machinery import ModuleSpec, SourceFileLoader
from types import CodeType, ModuleType

PATCHES = {
    "torch.distributed.run": "unbroken.cluster.inner_launchers:patch_torchrun",
    "deepspeed.launcher.launch": "unbroken.cluster.inner_launchers:patch_deepspeed",
    "deepspeed.launcher.runner": "unbroken.cluster.inner_launchers:patch_deepspeed_runner",
    "transformers.trainer": "unbroken.integrations.attaching:patch_transformers",
    "lightning.pytorch.trainer.trainer": "unbroken.integrations.attaching:patch_lightning",
    "pytorch_lightning.trainer.trainer": "unbroken.integrations.attaching:patch_lightning",
    "torchtitan.trainer": "unbroken.integrations.attaching:patch_torchtitan",
    "megatron.training.training": "unbroken.integrations.attaching:patch_megatron",
    "verl.trainer.ppo.v1.trainer_base": "unbroken.integrations.verl:patch_trainer",
    "ray._private.services": "unbroken.integrations.ray.processes:patch_services",
    "ray.tune.trainable.trainable": "unbroken.integrations.ray.processes:patch_tune",
    "ray._private.worker": "unbroken.integrations.ray.standing:patch_worker",
    "verl.single_controller.ray.base": "unbroken.integrations.verl:patch_resources",
    "torch.optim.optimizer": "unbroken.integrations.without_trainer:patch_optimizer",
    "torch.utils.data.dataloader": "unbroken.integrations.loops.hooks:patch_data_loader",
    "torch.distributed.algorithms.join": "unbroken.integrations.loops.hooks:patch_join",
    "torch.autograd": "unbroken.integrations.without_trainer:patch_autograd",
    "keras.src.optimizers.base_optimizer": "unbroken.integrations.without_trainer:patch_keras",
    "torch.serialization": "unbroken.worker.job_files.own_checkpoints:patch_torch_save",
    "safetensors.torch": "unbroken.worker.job_files.own_checkpoints:patch_safetensors",
    "transformers.modeling_utils": "unbroken.integrations.attaching:patch_pretrained",
    "lightning.fabric.loggers.csv_logs": ".log_files:patch_csv_logger",
    "lightning_fabric.loggers.csv_logs": ".log_files:patch_csv_logger",
    "lightning.fabric.loggers.tensorboard": ".log_files:patch_logger_version",
    "lightning_fabric.loggers.tensorboard": ".log_files:patch_logger_version",
    "torch.utils.tensorboard.writer": ".log_files:patch_tensorboard",
    "tensorboardX.writer": ".log_files:patch_tensorboard",
    "torch.distributed.distributed_c10d": ".placeholder:patch_rendezvous",
    "hydra._internal.utils": ".placeholder:patch_hydra",
    "wandb": ".wandb_runs:patch_wandb",
    "mlflow.tracking.client": ".mlflow_runs:patch_mlflow",
}
"""For each module, the function that gets it after its import, written like an entry point.

A leading dot means this package.
"""

PLUGINS = "UNBROKEN_ATTACH_PLUGINS"
"""More such entries, as "module=package:function,...".

The launcher reads them from the entry points, which is too slow for here.
"""

PROGRAMS = ("torch.distributed.run", "deepspeed.launcher.launch")
"""Modules that are also started with `python -m`, which would run a second, unpatched copy."""

_TRAINERS = (".trainer", ".trainer_base", ".training")
_NEEDED = (*_TRAINERS, ".run", ".launch", ".runner")

_plugins: dict[str, list[str]] = {}


class PatchingFinder:
    """Lets the other finders find a module, and makes its loader apply the patch."""

    is_unbroken = True

    def find_spec(
        self, name: str, path: list[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if name not in PATCHES and name not in _plugins:
            return None
        # Only the later finders are asked. An earlier one has declined, or is a hook like this one
        # that is asking us.
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]  # type: ignore[arg-type]
        for finder in later:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None:
                if isinstance(spec.loader, SourceFileLoader):
                    _patch_on_load(name, spec.loader)
                return spec
        return None


def install() -> None:
    """Patch the modules that are loaded, and the others when they are imported.

    A second call does nothing.
    """
    if any(getattr(finder, "is_unbroken", False) for finder in sys.meta_path):
        return
    sys.meta_path.insert(0, PatchingFinder())  # type: ignore[arg-type]
    for entry in filter(None, os.environ.get(PLUGINS, "").split(",")):
        name, _, function = entry.partition("=")
        _plugins.setdefault(name, []).append(function)
    is_snippet = sys.argv[0] in ("", "-", "-c") and not is_multiprocessing_interpreter()
    install_loop_hooks(is_snippet=is_snippet)
    loaded = [name for name in {**PATCHES, **_plugins} if name in sys.modules]
    for name in loaded:
        _patch(name, sys.modules[name])


def install_loop_hooks(*, is_snippet: bool = False) -> None:
    """Have the user's files compiled with loop hooks, unless the job has `--no-loops`.

    A snippet such as `python -c ...` hardly ever trains, so it is slowed only under `--loops`.
    """
    # A JSON parser is too slow to import here.
    attachment = os.environ.get("UNBROKEN_ATTACHMENT", "")
    is_expected = '"is_loop_expected":true' in attachment
    if is_expected or ('"loops":true' in attachment and not is_snippet):
        target = "unbroken.integrations.loops.importer:patch_interpreter"
        # A tool of the command may run on a Python without unbroken.
        _apply(target, "the training loops", sys, is_needed=is_expected)


def is_multiprocessing_interpreter() -> bool:
    """Return True in a spawned child of `multiprocessing`, and in its fork server and their forks.

    Such an interpreter imports the script again. The fork server is the default from Python 3.14.
    """
    marks = ("from multiprocessing.spawn import", "from multiprocessing.forkserver import")
    return any(mark in word for word in getattr(sys, "orig_argv", ()) for mark in marks)


def begin_launch_record() -> None:
    """Begin the launch record if this interpreter may come to train. Call while it starts.

    A script or a module may turn out to train, and so may a child of `multiprocessing`.
    """
    words = getattr(sys, "orig_argv", [])
    is_program = sys.argv[0] not in ("", "-", "-c") and "UNBROKEN_ATTACHMENT" in os.environ
    is_ours = sys.argv[0] == "-m" and any(word.partition(".")[0] == "unbroken" for word in words)
    if (is_program and not is_ours) or is_multiprocessing_interpreter():
        _apply(
            "unbroken.worker.script:begin_in_interpreter",
            "the launch record",
            sys,
            is_needed=False,
        )


def _patch_on_load(name: str, loader: SourceFileLoader) -> None:
    """Override two methods of a loader, which belongs to one module.

    The loader keeps its type, which tools look at.
    """

    def exec_module(module: ModuleType) -> None:
        vars(loader).clear()
        vars(loader).update(before)  # another hook may have overridden a method too
        loader.exec_module(module)
        _patch(name, module)

    def get_code(_: str) -> CodeType:
        return compile(f"from {name} import main; main()", loader.path, "exec")

    before = dict(vars(loader))
    overrides = (
        {"exec_module": exec_module, "get_code": get_code}
        if name in PROGRAMS
        else {"exec_module": exec_module}
    )
    vars(loader).update(overrides)


def _patch(name: str, module: ModuleType) -> None:
    if name in PATCHES:
        # A tool of the command may import most of these modules without training, and without
        # having unbroken.
        _apply(PATCHES[name], name, module, is_needed=name.endswith(_NEEDED))
    for target in _plugins.get(name, ()):
        _apply(target, name, module, is_needed=True)
    if name.endswith(_TRAINERS) or name in _plugins:
        _apply(".placeholder:expect_training", name, module, is_needed=False)


def module_of(target: str) -> ModuleType:
    """Import the module that a value of `PATCHES` names."""
    where = target.partition(":")[0]
    return importlib.import_module(
        "unbroken.worker.attach" + where if where.startswith(".") else where
    )


def _apply(target: str, name: str, module: ModuleType, *, is_needed: bool) -> None:
    """Call the function that `target` names with `module`, and only warn if that fails.

    Unless `is_needed`, there is no warning if this Python cannot import the function.
    """
    where, _, function = target.partition(":")
    try:
        patches = module_of(target)
    except (Exception, SystemExit) as error:  # noqa: BLE001
        # The plug-in is broken, or this Python is too old.
        if is_needed:
            package = where.partition(".")[0] or "unbroken"
            print(
                f"unbroken: WARNING: not attached to {name} ({error}). Install {package} for "
                f"{sys.executable}",
                file=sys.stderr,
            )
        return
    try:
        getattr(patches, function)(module)
    except Exception as error:  # noqa: BLE001
        # A version that we do not know must still be able to train.
        print(
            f"unbroken: WARNING: not attached to this version of {name} ({error})", file=sys.stderr
        )
