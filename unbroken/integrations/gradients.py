"""Save and restore the gradients that exist between two steps.

Usually there are none that matter. But a loop with two optimizers may step one of them less often,
and that optimizer's gradients are then still accumulating when a snapshot is taken. And in a GAN,
the generator's backward pass leaves gradients on the discriminator, after its update. A layer that
no optimizer has, and that is not frozen, collects gradients which nothing clears. Clipping reads
them.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch.optim import Optimizer

from unbroken.state import sharded
from unbroken.training.optimizer_hooks import after_each_step


def gradient_state(
    optimizers: Iterable[Optimizer], stepped: Container[int], carried: Collection[int] = ()
) -> dict[str, Any]:
    """Return the gradients for a snapshot. `stepped` is a `SteppedOptimizers.ids`.

    Parameters are identified by their index over all optimizers. The result has these entries:

    - "pending" has the gradients of the other optimizers, and the `carried` ones.
    - "carried", if there are any, lists the parameters whose gradients outlast an update.
    - "sparse", if there are any, has the sparse ones among them, each as its indices, its values
      and whether it is coalesced. Coalescing them here would change the order of additions.
    - "used" lists the other parameters that have a gradient. The script has zeroed those gradients
      or will, so their values are not saved. But their existence matters: an optimizer updates a
      parameter whose gradient is zero, and skips one whose gradient is None.
    """
    used, pending, sparse = [], {}, {}
    for number, (optimizer, parameter) in enumerate(parameters_of(optimizers)):
        gradient = parameter.grad
        if gradient is None or gradient.layout not in (torch.strided, torch.sparse_coo):
            continue
        if id(optimizer) in stepped and number not in carried:
            if not gradient.is_sparse:
                used.append(number)
        elif gradient.is_sparse:
            sparse[number] = gradient._indices(), gradient._values(), gradient.is_coalesced()
        else:
            pending[number] = sharded.local(gradient.detach())
    state = {"used": torch.tensor(used, dtype=torch.int32, device="cpu"), "pending": pending}
    optional = {"sparse": sparse, "carried": tuple(sorted(carried))}
    return state | {name: value for name, value in optional.items() if value}


def restore_gradients(optimizers: Iterable[Optimizer], saved: Mapping[str, Any]) -> None:
    """Restore what `gradient_state` returned. The "used" gradients become zeros."""
    used = set(saved["used"].tolist())
    for number, (_, parameter) in enumerate(parameters_of(optimizers)):
        if number in saved.get("sparse", ()):
            indices, values, is_coalesced = saved["sparse"][number]
            parameter.grad = torch.sparse_coo_tensor(
                indices.clone(),
                values.clone(),
                parameter.shape,
                device=parameter.device,
                check_invariants=True,
                is_coalesced=is_coalesced,
            )
        elif number in used or number in saved["pending"]:
            parameter.grad = torch.zeros_like(parameter)
            if number in saved["pending"]:
                sharded.local(parameter.grad).copy_(saved["pending"][number])
        else:
            parameter.grad = None


def unoptimized_state(
    candidates: Sequence[torch.Tensor], optimizers: Iterable[Optimizer]
) -> dict[int, torch.Tensor]:
    """Return the dense gradients of those parameters that no optimizer has, by their index."""
    found = {
        number: one.grad
        for number, one in enumerate(candidates)
        if one.grad is not None and one.grad.layout is torch.strided
    }
    optimized = {id(one) for _, one in parameters_of(optimizers)} if found else set()
    return {
        number: sharded.local(gradient.detach())
        for number, gradient in found.items()
        if id(candidates[number]) not in optimized
    }


def restore_unoptimized(candidates: Sequence[torch.Tensor], saved: Mapping[int, Any]) -> bool:
    """Restore what `unoptimized_state` returned. Returns False for the shards of other ranks."""
    if any(sharded.local(candidates[number]).shape != one.shape for number, one in saved.items()):
        return False
    for number, gradient in saved.items():
        candidates[number].grad = zeros = torch.zeros_like(candidates[number])
        sharded.local(zeros).copy_(gradient)
    return True


class SteppedOptimizers:
    """The optimizers that have used up their gradients in this step.

    One no longer counts if a backward pass has given it gradients again before the next optimizer's
    update. One gradient of each is watched for that.
    """

    def __init__(self) -> None:
        self.ids: set[int] = set()
        self._watched: dict[int, tuple[torch.Tensor, weakref.ref[torch.Tensor], int]] = {}

    def add(self, optimizer: Optimizer, *_: Any) -> None:
        """Call after an optimizer's `step()`."""
        for key, (parameter, used, version) in self._watched.items():
            gradient = parameter.grad
            if gradient is not None and (gradient is not used() or gradient._version != version):
                self.ids.discard(key)
        self.ids.add(id(optimizer))
        for _owner, parameter in parameters_of([optimizer]):
            if (gradient := parameter.grad) is not None:
                self._watched[id(optimizer)] = parameter, weakref.ref(gradient), gradient._version
                break

    def clear(self) -> None:
        self.ids, self._watched = set(), {}


class PendingGradients:
    """Follows which optimizers have stepped, for a stack that lets the script step."""

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self._stepping = SteppedOptimizers()
        self._stepped: set[int] = set()
        self._hook = after_each_step(self._stepping.add)

    def end_step(self) -> None:
        """Call after the last update of a step."""
        self._stepped = self._stepping.ids
        self._stepping.clear()

    @property
    def stepped(self) -> set[int]:
        """The ids of those that have used up their gradients in the last step."""
        # A lone optimizer has ended the step, even if a scaler or an engine has kept it from us.
        return self._stepped if len(self._optimizers) > 1 else set(map(id, self._optimizers))

    def close(self) -> None:
        self._hook.remove()


def parameters_of(optimizers: Iterable[Optimizer]) -> Iterator[tuple[Optimizer, torch.Tensor]]:
    return (
        (optimizer, parameter)
        for optimizer in optimizers
        for group in optimizer.param_groups
        for parameter in group["params"]
    )
