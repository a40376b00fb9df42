"""Combine what the units of a step wrote to buffers, independently of which rank computed them.

    Buffer                           Result
    -------------------------------  ---------------------------------------------------------------
    Floating point                   The weighted mean over the units, reduced with the gradients
    Any other, when all units agree  That value
    Integer, once units have         The old value plus all increments, from that step on
      increased it differently
    Boolean                          Every element that some unit changed
    Replaced (see `live_buffers`)    The lowest rank's tensor

Where this can differ from running the micro-batches one after another, a warning names the buffer.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence

import msgspec
import torch
from msgspec import Struct

from unbroken.core.log import logger
from unbroken.core.readable.amounts import abbreviate
from unbroken.state.model_state import ModelState
from unbroken.state.tensors import name_of
from unbroken.training.run_loop.step.live_buffers import (
    LiveBuffers,
    Packed,
    Replacements,
    tensor_bytes,
)

_OWN_LOOP = (
    "For the result of plain PyTorch, keep your own loop with unbroken.follow(), or update the "
    "buffer after run.step()."
)


class _Write(Struct, frozen=True, array_like=True):
    """The integer buffers that one unit wrote, and their concatenated values."""

    indices: tuple[int, ...]
    data: bytes


class _Report(Struct, frozen=True, array_like=True):
    """One rank's distinct writes, each with the number of units that made it."""

    writes: list[tuple[_Write, int]]
    replaced: Replacements


class BufferMerge:
    """Builds this rank's report and applies the reports of all ranks.

    Buffers that no unit wrote are not sent.
    """

    def __init__(self, models: ModelState, buffers: LiveBuffers, *, warns: bool) -> None:
        self._models = models
        self._buffers = buffers
        self._warns = warns
        self._warned: set[str] = set()

    def report(self, units: Sequence[dict[int, torch.Tensor]], replaced: Replacements) -> bytes:
        """Encode the integer buffers that each unit wrote, given by index.

        Costs one copy from the device per unit.
        """
        writes: Counter[_Write] = Counter()
        for unit in filter(None, units):
            flat = torch.cat(
                [
                    value.reshape(-1).view(torch.uint8).to(self._models.device)
                    for value in unit.values()
                ]
            )
            writes[_Write(tuple(unit), tensor_bytes(flat))] += 1
        return (
            msgspec.msgpack.encode(_Report(list(writes.items()), replaced))
            if writes or replaced
            else b""
        )

    def apply(self, reports: Sequence[tuple[bytes, int]], num_units: int) -> None:
        """Write the combined values.

        Each report comes with the number of ranks that made it. `num_units` counts the units with a
        weight.

        Raises:
            ValueError: Units wrote values that cannot be combined. No buffer has been changed.
        """
        integers = self._buffers.integers
        values: defaultdict[int, Counter[bytes]] = defaultdict(Counter)
        replaced: Replacements = {}
        for raw, num_ranks in reports:
            report = msgspec.msgpack.decode(raw, type=_Report)
            for write, count in report.writes:
                start = 0
                for index in write.indices:
                    values[index][write.data[start : start + integers[index].nbytes]] += (
                        count * num_ranks
                    )
                    start += integers[index].nbytes
            for name, new in report.replaced.items():
                if replaced.setdefault(name, new) != new:
                    self._warn(
                        [name],
                        "got a new shape and different values on different ranks. All ranks take "
                        "the lowest rank's.",
                    )
        if merged := [
            self._merge(integers[index], found, num_units) for index, found in values.items()
        ]:
            flat = torch.frombuffer(bytearray(b"".join(merged)), dtype=torch.uint8).to(
                self._models.device
            )
            for index, part in zip(values, torch.split(flat, list(map(len, merged))), strict=True):
                # A view as a wider dtype needs an aligned address, which the clone has.
                integers[index].copy_(
                    part.clone().view(integers[index].dtype).view(integers[index].shape)
                )
        self._buffers.replace(replaced)
        if num_units > 1:
            counted_once = [
                name
                for name in self._custom([integers[index] for index in values])
                if name not in self._models.summed
            ]
            self._warn(
                counted_once,
                "changed in the forward pass. A change that all micro-batches make takes effect "
                "once per step.",
            )

    def note_averaged(self, buffers: Sequence[torch.Tensor]) -> None:
        """Warn once about floating-point buffers that several units wrote."""
        self._warn(
            self._custom(buffers),
            "changed in the forward pass. Each micro-batch starts from the same value and the "
            "results are averaged, which suits running statistics but not queues, sums or maxima.",
        )

    def _custom(self, buffers: Sequence[torch.Tensor]) -> list[str]:
        """Return the names of the buffers that are not statistics of torch's own normalization
        layers.
        """
        known = (
            "running_mean",
            "running_var",
            "num_batches_tracked",
            "_u",
            "_v",
            "weight_u",
            "weight_v",
        )
        return [
            self._buffers.names[id(buffer)]
            for buffer in buffers
            if self._buffers.slot(buffer).attribute not in known
        ]

    def _merge(self, buffer: torch.Tensor, values: Counter[bytes], num_units: int) -> bytes:
        name = self._buffers.names[id(buffer)]
        agree = len(values) == 1 and values.total() == num_units
        if agree and name not in self._models.summed:
            return next(iter(values))
        old = buffer.detach().cpu()
        written = [
            (Packed(name_of(old.dtype), tuple(old.shape), data).tensor(), count)
            for data, count in values.items()
        ]
        if old.dtype is torch.bool:
            return tensor_bytes(old ^ torch.stack([new != old for new, _ in written]).any(0))
        if old.is_complex() or any((new < old).any() for new, _ in written):
            if agree:  # a reset
                return next(iter(values))
            raise ValueError(
                f"Buffer {name!r} got different values from different micro-batches of one step, "
                f"and they are not increments that could be added up. {_OWN_LOOP}"
            )
        self._models.summed.add(name)
        self._warn(
            [name],
            "grew differently in different micro-batches. The increments are added up, which "
            "suits counts but not maxima.",
        )
        return tensor_bytes(sum(((new - old) * count for new, count in written), old))

    def _warn(self, names: Sequence[str], text: str) -> None:
        if self._warns and (new := [name for name in names if name + text not in self._warned]):
            self._warned.update(name + text for name in new)
            logger.warning(f"Buffer {abbreviate(list(map(repr, new)), 5)} {text} {_OWN_LOOP}")
