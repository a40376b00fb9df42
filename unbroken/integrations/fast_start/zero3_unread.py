"""At a restart under ZeRO 3, put off reading the pretrained weights, because the restore will
overwrite most of them.

A partitioned weight shows its values only through a gather or inside an engine, and all ranks take
part in either. A weight is therefore read when it is first gathered, or when an engine takes it
over. Until then its shards are NaN, and rank 0 keeps a tensor that maps the file.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import math
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

import torch
from torch import nn

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.state import zero3

_unread: dict[int, nn.Parameter] = {}
"""The weights that have not been read yet, by id. Their order is the same on all ranks."""

_sources: dict[int, torch.Tensor] = {}
_triggers = contextlib.ExitStack()


@contextlib.contextmanager
def leaving_unread(weights: Container[int]) -> Iterator[None]:
    """Put off reading these weights. Put this around transformers' loading of a state dict, on all
    ranks.

    `weights` has ids of the `weight` of plain layers.
    """
    zero = importlib.import_module("deepspeed").zero
    gathered, load = zero.GatheredParameters, nn.Module._load_from_state_dict

    def gather_others(parameters: list[nn.Parameter], *args: Any, **given: Any) -> Any:
        for parameter in parameters:
            if id(parameter) in weights:
                _leave(parameter)
        return gathered(
            [parameter for parameter in parameters if id(parameter) not in weights], *args, **given
        )

    def load_others(
        layer: nn.Module, values: Mapping[str, torch.Tensor], prefix: str, *args: Any
    ) -> None:
        weight, key = layer._parameters.get("weight"), f"{prefix}weight"
        if (
            weight is not None
            and id(weight) in _unread
            and key in values
            and values[key].shape == zero3.full_shape(weight)
        ):
            _sources[id(weight)] = values[key]
            values = {name: value for name, value in values.items() if name != key}
        load(layer, values, prefix, *args)

    with (
        Patch(declared.ZERO3_LOADING, zero, GatheredParameters=gather_others),
        Patch(declared.ZERO3_LOADING, nn.Module, _load_from_state_dict=load_others),
    ):
        yield


def read_all_but(restored: Iterable[nn.Parameter]) -> None:
    """Give up the weights that are about to be restored, and read the others. Call on all ranks."""
    for parameter in restored:
        _unread.pop(id(parameter), None)
        _sources.pop(id(parameter), None)
    _read(list(_unread.values()))


def _leave(weight: nn.Parameter) -> None:
    if not _unread:
        _install_triggers()
    _unread[id(weight)] = weight
    zero3.shard_of(weight).detach().fill_(math.nan)


def _read(parameters: Iterable[nn.Parameter]) -> None:
    partitioning = "deepspeed.runtime.zero.partition_parameters"
    for parameter in parameters:
        if _unread.pop(id(parameter), None) is None:
            continue
        with importlib.import_module(partitioning).GatheredParameters([parameter], modifier_rank=0):
            if id(parameter) in _sources:
                parameter.detach().copy_(_sources.pop(id(parameter)))
    if not _unread:
        _triggers.close()


def _install_triggers() -> None:
    deepspeed = importlib.import_module("deepspeed")
    gather, create = deepspeed.zero.Init._all_gather, deepspeed.DeepSpeedEngine.__init__

    def read_and_gather(zero: Any, param_list: list[nn.Parameter], *args: Any, **given: Any) -> Any:
        _read(param_list)
        return gather(zero, param_list, *args, **given)

    @functools.wraps(create)
    def read_and_create(engine: Any, *args: Any, **given: Any) -> None:
        _read(given["model"].parameters() if "model" in given else list(_unread.values()))
        create(engine, *args, **given)

    _triggers.enter_context(
        Patch(declared.ZERO3_LOADING, deepspeed.zero.Init, _all_gather=read_and_gather)
    )
    _triggers.enter_context(
        Patch(declared.ZERO3_LOADING, deepspeed.DeepSpeedEngine, __init__=read_and_create)
    )
