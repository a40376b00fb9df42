"""Give a resumed DistributedDataParallel the gradient buckets and the buffer broadcasts of the
uninterrupted run.

DDP rebuilds its buckets after the first step, in the order in which the gradients became ready. On
three or more ranks the layout decides the order of additions, so the first step after a restart
would give other bits. This module records that order, and repeats it after a restart with one
backward pass of zeros.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from functools import partial
from typing import Any, TypeGuard

import torch
from torch.nn.parallel import DistributedDataParallel

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state.discovery import entries
from unbroken.state.discovery.kinds import Kind, kind_of


def ddp_wrappers(models: Mapping[str, Any]) -> dict[str, DistributedDataParallel]:
    """Find the DDP wrappers, also inside `torch.compile` or a container."""
    modules = (
        (key, *named)
        for key, model in models.items()
        if isinstance(model, torch.nn.Module)
        for named in model.named_modules()
    )
    return {
        f"{key}.{name}" if name else key: module
        for key, name, module in modules
        if isinstance(module, DistributedDataParallel)
    }


def can_replay(model: Any) -> TypeGuard[DistributedDataParallel]:
    """Return True for a DDP wrapper that rebuilds its buckets in a way that can be repeated."""
    if (
        not isinstance(model, DistributedDataParallel)
        or model.find_unused_parameters
        or model.static_graph
    ):
        return False
    # Two ranks add in only one order, but a communication hook keeps its state by bucket.
    layout_matters = model.process_group.size() > 2 or bool(hook_states(model))
    return layout_matters and not any(
        getattr(module, "sparse", False) is True for module in model.modules()
    )


def hook_states(ddp: DistributedDataParallel) -> list[Any]:
    """Return the mutable states of the communication hooks, such as PowerSGD's residuals.

    A state that holds a module is left out. It is a trainer, which is searched for held state.
    """
    return [
        state
        for _, state in ddp._comm_hooks
        if kind_of(state) in (Kind.OBJECT, Kind.DICT, Kind.SEQUENCE, Kind.TENSOR)
        and not isinstance(state, torch.distributed.ProcessGroup)
        and Kind.MODULE not in map(kind_of, (entries.read(state) or {}).values())
    ]


def unsynced(wrappers: Mapping[str, DistributedDataParallel]) -> list[str]:
    """Name the wrappers that will not broadcast their buffers in the next forward pass, because the
    last one had no gradients.
    """
    return [key for key, ddp in wrappers.items() if not ddp.require_forward_param_sync]


def skip_next_sync(wrappers: Mapping[str, DistributedDataParallel], keys: Container[str]) -> None:
    """Restore what `unsynced` returned."""
    for key, ddp in wrappers.items():
        ddp.require_forward_param_sync = key not in keys


class BucketOrder:
    """Records the order in which a DDP model's gradients first become ready, or replays it."""

    def __init__(self, ddp: DistributedDataParallel) -> None:
        self._ddp: Any = ddp
        self._parameters = [parameter for parameter in ddp.parameters() if parameter.requires_grad]
        self._order: list[int] = []
        self._hooks: dict[int, Any] = {}

    def state(self) -> torch.Tensor:
        return torch.tensor(self._order, dtype=torch.int32, device="cpu")

    def start(self, saved: torch.Tensor | None) -> None:
        """Replay a complete saved order, or else begin to record. Call on all ranks."""
        if saved is None or len(saved) != len(self._parameters):
            register: Any = torch.Tensor.register_post_accumulate_grad_hook
            self._hooks = {
                index: register(one, partial(self._ready, index))
                for index, one in enumerate(self._parameters)
            }
            return
        self._order = saved.tolist()
        # Otherwise this forward pass would replace the restored buffers by the first rank's.
        self._ddp.require_forward_param_sync = False
        with (
            Patch(declared.BUCKET_REPLAY, self._ddp, _run_ddp_forward=self._zero_loss),
            torch.enable_grad(),
        ):
            self._ddp.forward(None).backward()
        self._ddp.zero_grad()

    def _zero_loss(self, _: None) -> torch.Tensor:
        """Autograd visits the newest operation first, so the parameters are used in reverse."""
        sums = [self._parameters[index].sum().real.float() for index in reversed(self._order)]
        return torch.stack(sums).sum() * 0

    def _ready(self, index: int, parameter: torch.Tensor) -> None:
        self._order.append(index)
        self._hooks.pop(index).remove()
