"""Hash the state after a step, so that a restart can verify that it has resumed exactly.

The digests go into the journal. When a restart computes a step again, it compares the new digests
with the first attempt's. There is one digest for each part of the state, so that a warning can say
which part differs.
"""

from __future__ import annotations

import operator
from collections import UserDict
from collections.abc import Callable, Iterable, Mapping
from itertools import chain, islice
from typing import Any

import torch
from blake3 import blake3

from unbroken.core.codec.digest import text_digest
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.snapshot.capture import sampling
from unbroken.state import packing, sharded, tensors, zero3

MAX_MEMBERS = 16
"""How many items of a list, tuple or dict in a variable are searched for tensors."""


class StateDigests:
    """Computes the digests of the state after each step of one training."""

    def __init__(self, graph: LoopGraph, trained: TrainedObjects) -> None:
        self._graph = graph
        self._trained = trained
        self._hashers = [TensorHasher() for _ in range(trained.num_shares)]
        self._carried: list[str] = []

    @property
    def names(self) -> str:
        """The names of a step's digests for messages, one on each line.

        The first is for the digest of the batches, and the others are for the results of `compute`.
        """
        variables = " or ".join(self._carried) or "a tensor variable"
        state = "state of the random generators\nstate of the model or optimizer"
        return f"batch\n{state}\nvalue of {variables}"

    def compute(
        self, step: int, frames: list[dict[str, Any]], streams: dict[str, Any]
    ) -> tuple[str, str, str]:
        """Return the digests of the random generators, the trained state and the tensor variables.

        Args:
            step: The step's number. Steps take turns in hashing a subset (a share) of the tensors.
            frames: The live variables of each frame.
            streams: The states of the global random generators.
        """
        carried = carried_tensors(frames, self._graph.path_of)
        self._carried = list(carried)
        share_index = step % self._trained.num_shares
        # Python's generator is left out, because libraries draw from it in their own threads.
        generators = packing.fingerprint_of(streams | {"python": None})
        return (
            text_digest(generators or b""),
            self._hashers[share_index].digest(self._trained.state_tensors(share_index)),
            TensorHasher().digest(chain(*carried.values())),
        )


class TensorHasher:
    """Hashes a sample of the elements of each tensor, with a single wait for the device.

    It reuses its choice of elements as long as it is given the same tensors.
    """

    def __init__(self) -> None:
        self._tensors: list[torch.Tensor] = []
        self._sizes: list[tuple[int, int]] = []
        self._samples = sampling.Sampler([])

    def digest(self, found: Iterable[Any]) -> str:
        """Return one digest for all the tensors in `found`. Other values are ignored."""
        given = [
            value if type(value) is torch.Tensor else _local(value)
            for value in found
            if isinstance(value, torch.Tensor)
        ]
        sizes = [(tensor.numel(), tensor.itemsize) for tensor in given]
        if sizes != self._sizes or not all(map(operator.is_, given, self._tensors)):
            self._samples = sampling.Sampler(list(filter(_has_elements, given)))
            self._tensors = given
            self._sizes = sizes
        return blake3(self._samples.read()).hexdigest(length=16)


def _has_elements(tensor: torch.Tensor) -> bool:
    """Return True for a dense tensor whose elements are in memory, and so can be sampled."""
    is_dense = tensors.refusal(tensor) is None and not tensor.is_nested
    return is_dense and tensor.numel() > 0 and tensor.untyped_storage().nbytes() > 0


def carried_tensors(
    frames: Iterable[Mapping[str, Any]], is_from_setup: Callable[[Any], Any]
) -> dict[str, list[torch.Tensor]]:
    """Return, by variable, the tensors that a step leaves for the next, like a prefetched batch.

    Numbers, scalar tensors and the set-up's objects are left out, because they may differ after an
    exact resume too. They may hold timings, or a checkpoint that only the restart has loaded.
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
    """Return this rank's shard of a tensor of FSDP or ZeRO 3."""
    return sharded.local(zero3.shard_of(tensor))
