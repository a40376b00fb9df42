"""The stacks that the adapters' contract and `make test-kills` cover."""

import os
from typing import NamedTuple

import pytest

from tests.rigs.forked_ranks import engine, oldest_engine
from tests.stacks.recipes import ENVIRONMENTS


class Stack(NamedTuple):
    """A stack's package, a metric that it logs, a hook that its adapter needs, and the name of its
    own checkpoint.

    A script's own loop needs no hook, does not tell its length, and starts from weights alone.
    """

    package: str
    metric: str
    hook: tuple[str, str] | None
    checkpoint: str
    is_trainer: bool = True


STACKS = {
    "hugging_face": Stack(
        "transformers",
        "learning_rate",
        ("transformers:Trainer", "get_batch_samples"),
        "checkpoint-4",
    ),
    "lightning": Stack(
        "lightning",
        "learning_rate",
        ("lightning.pytorch.loops:_TrainingEpochLoop", "_on_after_fetch"),
        "own.ckpt",
    ),
    "accelerate": Stack(
        "accelerate",
        "learning_rate",
        ("accelerate:Accelerator", "sync_gradients"),
        "weights.pt",
        is_trainer=False,
    ),
    "torchtitan": Stack(
        "torchtitan",
        "grad_norm",
        ("torchtitan.training_engine:TrainingEngine", "forward_backward"),
        "step-4",
    ),
    "torchtitan_0_3": Stack(
        "torchtitan", "grad_norm", ("torchtitan.trainer:Trainer", "forward_backward_step"), "step-4"
    ),
    "megatron": Stack(
        "megatron-core",
        "learning-rate",
        ("megatron.training.training", "training_log"),
        "iter_0000004",
    ),
    "follow": Stack("torch", "learning_rate", None, "weights.pt", is_trainer=False),
    "loops": Stack("torch", "learning_rate", None, "weights.pt", is_trainer=False),
    "mmengine": Stack(
        "mmengine", "part_loss", ("mmengine.runner:EpochBasedTrainLoop", "run_iter"), "epoch_1.pth"
    ),
    "mmengine_iterations": Stack(
        "mmengine", "part_loss", ("mmengine.runner:IterBasedTrainLoop", "run_iter"), "iter_8.pth"
    ),
}


def megatron_path():
    """Return the packages of Megatron-LM. The engines' Megatron-Core has no training loop."""
    for path in ENVIRONMENTS.glob("megatron/lib/*/site-packages"):
        return str(path)
    give_up = pytest.fail if os.environ.get("CI") else pytest.skip
    give_up("Megatron-LM is not installed: `make test-kills` does it")


def search_path_of(stack):
    """Return the folders that a stack needs besides the tests' own environment."""
    if stack == "megatron":
        return [megatron_path()]
    if stack == "torchtitan_0_3":
        return [oldest_engine("torchtitan")]
    package = STACKS[stack].package
    return [engine(package)] if package in ("torchtitan", "mmengine") else []
