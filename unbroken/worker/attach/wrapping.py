"""Make a trainer's training method run inside an adapter. Plug-ins call `attach` for that."""

from __future__ import annotations

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch.distributed as dist

from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.ports import environment
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.trainings import training


def attach(
    trainer_class: type[Any],
    method: str,
    adapter: Callable[[Any, str], AbstractContextManager[Any]],
) -> None:
    """Make a method run inside an adapter whenever the job has `--attach`.

    Otherwise the method behaves as before.

    Args:
        trainer_class: The stack's class.
        method: The name of the method that does one whole training.
        adapter: A subclass of `Adapter`. Each call of the method creates one, from the trainer and
            that training's run folder.
    """
    train = getattr(trainer_class, method)

    @functools.wraps(train)
    def attached_train(trainer: Any, *args: Any, **kwargs: Any) -> Any:
        if attachment_in_force() is None:
            return train(trainer, *args, **kwargs)
        with (
            training(trainer_name(trainer), process_rank()) as directory,
            adapter(trainer, directory),
        ):
            return train(trainer, *args, **kwargs)

    Patch(declared.PLUG_IN, trainer_class, **{method: attached_train})


def process_rank() -> int:
    """Return this process's global rank, also before there is a process group."""
    if dist.is_initialized():
        return int(dist.get_rank())
    return int(environment("RANK", "0"))


def trainer_name(trainer: Any) -> str:
    """Return a name for the start-up line, such as "SFTTrainer of trl"."""
    package = type(trainer).__module__.partition(".")[0]
    return (
        type(trainer).__name__
        if package == "__main__"
        else f"{type(trainer).__name__} of {package}"
    )
