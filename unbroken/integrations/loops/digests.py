"""Short digests of a step's batches and of the state after it.

A restart compares them when it computes the step again.
"""

from __future__ import annotations

import operator
from collections import UserDict, defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any

import torch
from blake3 import blake3

from unbroken.state import sharded, tensors, zero3
from unbroken.training.own_loops.batch_digest import content_digest
from unbroken.training.rescue.boundary import sample_of

MAX_WHOLE = 1 << 14
"""A tensor of a batch with more elements is sampled, so that a batch of images costs no more than
one of tokens.
"""

MAX_MEMBERS = 16


def batch_digest(batch: Any) -> str:
    return content_digest(_thinned(batch))


class Sampler:
    """Hashes a sample of each tensor, with one wait for the device.

    It keeps its plan while it is given the same tensors.
    """

    def __init__(self) -> None:
        self._tensors: list[torch.Tensor] = []
        self._sizes: list[int] = []
        self._groups: list[list[tuple[Any, ...]]] = []

    def digest(self, found: Iterable[Any]) -> str:
        """Values that are no tensors are ignored."""
        given = [
            value if type(value) is torch.Tensor else _local(value)
            for value in found
            if isinstance(value, torch.Tensor)
        ]
        sizes = list(map(torch.Tensor.numel, given))
        if sizes != self._sizes or not all(map(operator.is_, given, self._tensors)):
            self._plan(given)
            self._tensors = given
            self._sizes = sizes
        with torch.no_grad():
            windows = (list(map(torch.Tensor.as_strided, *group)) for group in self._groups)
            samples = [tensors.host_bytes(torch.cat(views)) for views in windows]
        return blake3(b"".join(samples)).hexdigest(length=16)

    def _plan(self, given: list[torch.Tensor]) -> None:
        groups = defaultdict(list)
        for tensor in given:
            if (
                tensors.refusal(tensor) is None
                and not tensor.is_nested
                and tensor.numel()
                and tensor.untyped_storage().nbytes()
            ):
                sample = sample_of(tensor.detach())
                groups[tensor.device, tensor.dtype].append((tensor, sample.shape, sample.stride()))
        self._groups = [list(zip(*group, strict=True)) for group in groups.values()]


def carried_tensors(
    frames: Iterable[Mapping[str, Any]], is_from_setup: Callable[[Any], Any]
) -> dict[str, list[torch.Tensor]]:
    """Return, by variable, the tensors that one step leaves for the next, such as a prefetched
    batch.

    Numbers, scalar tensors and what the set-up has made are left out. They hold timings, or a
    checkpoint that only a restart has loaded, so they differ after an exact resume too.
    """
    found = {}
    for variables in frames:
        for name, value in variables.items():
            if issubclass(type(value), dict | UserDict):
                members = list(islice(value.values(), MAX_MEMBERS))
            else:
                members = value[:MAX_MEMBERS] if type(value) in (list, tuple) else [value]
            carried = [
                one
                for one in members
                if type(one) is torch.Tensor and one.numel() > 1 and not is_from_setup(one)
            ]
            if carried and not is_from_setup(value):
                found[name] = carried
    return found


def _local(tensor: torch.Tensor) -> torch.Tensor:
    return sharded.local(zero3.shard_of(tensor))


def _thinned(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _thinned(child) for key, child in value.items()}
    if isinstance(value, list | tuple):
        return [_thinned(child) for child in value]
    if (
        type(value) is torch.Tensor
        and value.layout is torch.strided
        and not value.is_nested
        and value.numel() > MAX_WHOLE
    ):
        return value.reshape(-1)[:: value.numel() // MAX_WHOLE | 1]
    return value
