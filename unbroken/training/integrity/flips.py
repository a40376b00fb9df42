"""Flip one bit of a weight, of optimizer state or of a gradient, to test the checks for corruption.

This is the "flip" action of `UNBROKEN_FAULTS`, which `core/launch/faults.py` parses.
"""

from __future__ import annotations

import random

import torch

from unbroken.state import sharded
from unbroken.state.training_state import TrainingState


def flip_bit(training_state: TrainingState, target: str, seed: int) -> bool:
    """Flip one bit, and return True. Returns False if there is nothing to flip yet.

    Args:
        target: "weights", "optimizer" or "gradients". A gradient is flipped when the next backward
            pass produces it.
        seed: Chooses the tensor and the bit.
    """
    generator = random.Random(seed)
    if target == "optimizer":
        states = (
            state
            for optimizer in training_state.parts.optimizers.values()
            for state in optimizer.state.values()
        )
        tensors = [
            value
            for state in states
            for value in state.values()
            if torch.is_tensor(value) and value.ndim
        ]
    else:
        tensors = (
            _autograd_parameters(training_state)
            if target == "gradients"
            else list(training_state.parameters().values())
        )
    tensors = [tensor for tensor in tensors if sharded.local(tensor).numel()]
    if not tensors:
        return False
    tensor = generator.choice(tensors)
    if target != "gradients":
        _flip_in_place(tensor, generator)
        return True

    def corrupt(gradient: torch.Tensor) -> torch.Tensor:
        hook.remove()
        return _flip_in_place(
            gradient.to_dense() if gradient.is_sparse else gradient.clone(), generator
        )

    hook = tensor.register_hook(corrupt)  # type: ignore[no-untyped-call]
    return True


def _autograd_parameters(state: TrainingState) -> list[torch.Tensor]:
    """Return the trained parameters that autograd sees.

    FSDP2 swaps in gathered parameters for forward and backward, so a hook belongs on those.
    """
    groups = (
        group
        for _, module in sharded.named_fsdp_modules(state.parts.models)
        for group in sharded.param_groups(module)
    )
    gathered = [
        one._unsharded_param
        for group in groups
        for one in group.fsdp_params
        if hasattr(one, "_unsharded_param")
    ]
    return [
        parameter
        for parameter in gathered or state.parameters().values()
        if parameter.requires_grad
    ]


def _flip_in_place(tensor: torch.Tensor, generator: random.Random) -> torch.Tensor:
    """Flip a random bit of a random element of this rank's shard, and return the tensor."""
    # A write through `.data` leaves the version counter alone, as a hardware fault does.
    shard = sharded.local(tensor.data)
    element_bytes = (
        shard[tuple(generator.randrange(size) for size in shard.shape)]
        .unsqueeze(0)
        .view(torch.uint8)
    )
    element_bytes[generator.randrange(len(element_bytes))] ^= 1 << generator.randrange(8)
    return tensor
