"""Flip one bit of a weight, of optimizer state or of a gradient, for the "flip" action of
`core.faults`.
"""

from __future__ import annotations

import random

import torch

from unbroken.state import sharded
from unbroken.state.training_state import TrainingState


def flip_bit(training_state: TrainingState, target: str, seed: int) -> bool:
    """Flip a seeded bit in "weights", "optimizer" or "gradients".

    Returns False if there is nothing to flip yet.

    A gradient is flipped when the next backward pass produces it.
    """
    draw = random.Random(seed)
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
            _unsharded(training_state)
            if target == "gradients"
            else list(training_state.parameters().values())
        )
    tensors = [tensor for tensor in tensors if sharded.local(tensor).numel()]
    if not tensors:
        return False
    tensor = draw.choice(tensors)
    if target != "gradients":
        _flip(tensor, draw)
        return True

    def corrupt(gradient: torch.Tensor) -> torch.Tensor:
        hook.remove()
        return _flip(gradient.to_dense() if gradient.is_sparse else gradient.clone(), draw)

    hook = tensor.register_hook(corrupt)  # type: ignore[no-untyped-call]
    return True


def _unsharded(state: TrainingState) -> list[torch.Tensor]:
    """Return the parameters that autograd sees. FSDP2 swaps in its own for forward and backward."""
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


def _flip(tensor: torch.Tensor, draw: random.Random) -> torch.Tensor:
    own = sharded.local(tensor.data)  # a hardware fault does not change the version counter
    raw = own[tuple(draw.randrange(size) for size in own.shape)].unsqueeze(0).view(torch.uint8)
    raw[draw.randrange(len(raw))] ^= 1 << draw.randrange(8)
    return tensor
