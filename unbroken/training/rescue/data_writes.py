"""Detect writes through `parameter.data`, which leave the parameter's version counter alone.

    model.weight.data[777] *= 0.5

A rescue would save the halved row as the state of the last boundary, and the repeated step would
halve it again. The tensor that `.data` returns has a version counter of its own, so the hook keeps
that counter.
"""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

_DATA: Any = torch.Tensor.data

_counters: list[tuple[int, torch.Tensor]] | None = None
"""For each use of `.data` since `begin`: the parameter's address, and a tensor with the counter."""


def watch_data() -> Patch:
    """Install the hook. It does nothing until `begin`."""
    return Patch(declared.DATA_WRITES, nn.Parameter, data=property(_read, _DATA.__set__))


def begin() -> list[tuple[int, torch.Tensor]]:
    """Return the list that gets the uses of `.data` from now on, for `written_addresses`."""
    global _counters
    _counters = []
    return _counters


def end() -> None:
    """Stop noting uses, such as those of an average that follows the update."""
    global _counters
    _counters = None


def written_addresses(counters: list[tuple[int, torch.Tensor]]) -> set[int]:
    """Return the addresses of the parameters that have been written. Any thread may ask."""
    return {address for address, counter in counters[:] if counter._version}


def _read(parameter: nn.Parameter) -> Any:
    data, counters = _DATA.__get__(parameter), _counters
    if counters is not None and type(data) is torch.Tensor and data.layout is torch.strided:
        if torch.compiler.is_compiling() or data.is_inference() or data.is_quantized:
            return data
        # The kept tensor shares the version counter of `data`, but not its memory, which FSDP and
        # ZeRO free in the middle of a step.
        counter = data.detach()
        counter.data = data.new_empty(0)
        counters.append((data.data_ptr(), counter))
    return data
