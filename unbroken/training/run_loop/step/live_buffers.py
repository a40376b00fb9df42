"""Track what forward passes do to a model's buffers, so that each unit can start from the values at
the beginning of the step.

A forward may write a buffer in place or bind a new tensor to its name. If shape and dtype stay, the
buffer is *written*. If it appears, disappears or changes form, it is *replaced*: later units on the
rank see the new tensor, as in plain PyTorch, and at the end of the step all ranks take the lowest
rank's. Buffers that `state.model_state` classifies as caches are left alone.

Buffers are compared by value, because BatchNorm does not bump `tensor._version`. Unchanged ones are
not averaged, which would round constants.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from msgspec import Struct

from unbroken.state import tensors
from unbroken.state.model_state import ModelState, Slot, form_of
from unbroken.state.names import member
from unbroken.state.tensors import host_bytes
from unbroken.training.collectives.exchange import Exchange


class Packed(Struct, frozen=True, array_like=True):
    """A tensor in a message."""

    dtype: str
    shape: tuple[int, ...]
    data: bytes

    @classmethod
    def of(cls, tensor: torch.Tensor) -> Packed:
        """Copy a tensor to the host."""
        return cls(tensors.name_of(tensor.dtype), tuple(tensor.shape), tensor_bytes(tensor))

    def tensor(self) -> torch.Tensor:
        """Return a new CPU tensor."""
        return tensors.read(self.dtype, self.shape, memoryview(self.data))


REPLACED = -1
"""Among buffer indices: stands for all buffers that were replaced."""

Replacements = dict[str, Packed | None]
"""New values by buffer name. None for a buffer that was removed."""


def tensor_bytes(tensor: torch.Tensor) -> bytes:
    """Return a tensor's elements as bytes, in logical order."""
    return bytes(host_bytes(tensor))


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor's bytes as a flat tensor on the same device."""
    return tensor.detach().resolve_conj().contiguous().flatten().view(torch.uint8)


def from_first_rank(exchange: Exchange, values: list[torch.Tensor]) -> list[torch.Tensor]:
    """Return copies of rank 0's tensors, sent in one broadcast.

    Call on all ranks with the same shapes.
    """
    own = [as_bytes(value).to(exchange.device) for value in values]
    parts = torch.split(exchange.broadcast(torch.cat(own)), list(map(len, own))) if own else ()
    return [
        part.to(like.device, copy=True).view(like.dtype).view(like.shape)
        for part, like in zip(parts, values, strict=True)
    ]


class LiveBuffers:
    """A model's buffers, such as BatchNorm's statistics, with their values at the beginning of the
    step.

    Cost: two walks over the modules per step, and one copy of the buffers per step and per unit.

    Attributes:
        floats: The floating-point buffers, each once.
        integers: All other buffers, including boolean and complex ones.
        names: The first name of each buffer, by id.
    """

    def __init__(self, models: ModelState) -> None:
        self._models = models
        self._slots: dict[str, Slot] = {}  # each buffer's module and attribute, by name
        self._began: dict[int, torch.Tensor] = {}  # the values at the step's beginning, by id
        self.floats: list[torch.Tensor] = []
        self.integers: list[torch.Tensor] = []
        self.names: dict[int, str] = {}
        self.remember()

    @property
    def all(self) -> list[torch.Tensor]:
        """Each buffer once, floating-point ones first."""
        return [*self.floats, *self.integers]

    def remember(self) -> None:
        """Mark the beginning of a step."""
        self.settle()
        self._slots = {}
        self._began = {}
        self.floats = []
        self.integers = []
        self.names = {}
        self.track()

    def track(self, module: torch.nn.Module | None = None) -> None:
        """Track the buffers of one module, or of all, starting from their current values."""
        for name, slot in self._models.slots("buffers").items():
            if module is None or slot.module is module:
                self._slots[name] = slot
                if id(slot.tensor) not in self.names:
                    self.names[id(slot.tensor)] = name
                    (self.floats if slot.tensor.is_floating_point() else self.integers).append(
                        slot.tensor
                    )
                self._began[id(slot.tensor)] = slot.tensor.detach().clone()

    def slot(self, buffer: torch.Tensor) -> Slot:
        """Return where a tracked buffer is registered."""
        return self._slots[self.names[id(buffer)]]

    def is_resized(self, buffer: torch.Tensor) -> bool:
        """Return True if the buffer was resized in place during this step."""
        return form_of(buffer) != form_of(self._began[id(buffer)])

    @torch.no_grad()
    def settle(self) -> None:
        """Turn the binding of a new tensor of the same form into a write to the tracked tensor."""
        for _, _, module, attribute, buffer in self._slots.values():
            now = member(module._buffers, attribute)
            if now is not buffer and now is not None and form_of(now) == form_of(buffer):
                module._buffers[attribute] = buffer.copy_(now)

    @torch.no_grad()
    def rewind(self) -> None:
        """Undo the writes since the beginning of the step."""
        self.settle()
        for buffer in self.all:
            if not self.is_resized(buffer):
                buffer.copy_(self._began[id(buffer)])

    def changed(self) -> list[torch.Tensor]:
        """Return for each buffer whether it was written, as tensors on the device.

        Version counters miss BatchNorm's writes.
        """
        return [
            b.new_zeros((), dtype=torch.bool)
            if self.is_resized(b)
            else _differs(b, self._began[id(b)])
            for b in self.all
        ]

    def replaced(self) -> dict[str, torch.Tensor | None]:
        """Return the buffers that were replaced since the beginning of the step."""
        self.settle()
        now = {name: slot.tensor for name, slot in self._models.slots("buffers").items()}
        kept = {
            name
            for name, slot in self._slots.items()
            if form_of(now.get(name)) == form_of(self._began[id(slot.tensor)])
        }
        return {name: now.get(name) for name in (*now, *self._slots) if name not in kept}

    def undo(self) -> Replacements:
        """Undo all writes and replacements since the beginning of the step, and return the
        replacements.
        """
        replaced = _packed(self.replaced())
        self._bind(
            {name: self._slots[name].tensor if name in self._slots else None for name in replaced}
        )
        for buffer in filter(self.is_resized, self.all):
            buffer.data = torch.empty_like(self._began[id(buffer)])
        self.rewind()
        return replaced

    def replace(self, replacements: Replacements) -> None:
        """Register new values."""
        self._bind(
            {
                name: None if new is None else new.tensor().to(self._models.device)
                for name, new in replacements.items()
            }
        )

    @torch.no_grad()
    def broadcast(self, exchange: Exchange, indices: set[int]) -> None:
        """Give all ranks rank 0's values of the buffers with these indices in `all`.

        Call on all ranks with the same indices.
        """
        replaced = (
            set[str]().union(*exchange.share(list(self.replaced()), set[str]))
            if REPLACED in indices
            else set()
        )
        if replaced:
            live = {name: slot.tensor for name, slot in self._models.slots("buffers").items()}
            mine = (
                _packed({name: live.get(name) for name in sorted(replaced)})
                if exchange.rank == 0
                else {}
            )
            self.replace(exchange.share(mine, Replacements)[0])
        written = [
            b
            for index, b in enumerate(self.all)
            if index in indices and b.numel() and self.names[id(b)] not in replaced
        ]
        for buffer, value in zip(written, from_first_rank(exchange, written), strict=True):
            buffer.copy_(value)

    def _bind(self, values: Mapping[str, torch.Tensor | None]) -> None:
        modules = self._models.modules() if values else {}
        for name, value in values.items():
            path, _, attribute = name.rpartition(".")
            modules[path]._buffers[attribute] = value


def _packed(values: Mapping[str, torch.Tensor | None]) -> Replacements:
    return {name: None if value is None else Packed.of(value) for name, value in values.items()}


def _differs(now: torch.Tensor, began: torch.Tensor) -> torch.Tensor:
    """Return whether any element has another value. NaN equals NaN."""
    if now.is_floating_point() and now.element_size() == 1:  # float8 has no comparison of its own
        return (now.view(torch.uint8) != began.view(torch.uint8)).any()
    if now.is_floating_point() or now.is_complex():
        return ((now != began) & ~(now.isnan() & began.isnan())).any()
    return (now != began).any()
