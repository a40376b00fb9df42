"""Tell which held tensors no longer have the values that the script gave them.

The evidence is that of a rescue: a sample of each tensor and its version counter at every look, and a hash of everything within a share
of the training time. Small tensors are compared whole.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from xxhash import xxh3_64_hexdigest

from unbroken.core.ports import Clock
from unbroken.snapshot.capture.copying import LARGE_BYTES, fingerprints
from unbroken.state.flatten import flatten
from unbroken.training.own_loops.held.walk import Slot
from unbroken.training.rescue.boundary import sample_of, to_host
from unbroken.training.rescue.recorder import AUDIT_SHARE


class _Mark(NamedTuple):
    form: Any
    sample: bytes
    hashes: bytes


class Changes:
    """Remembers the slots that have tensors, without copying them."""

    def __init__(self, slots: Mapping[str, Slot], clock: Clock) -> None:
        self._clock = clock
        slots = {name: slot for name, slot in slots.items() if slot.tensors}
        samples, began_s = _samples(slots), clock.monotonic()
        self._marks = {name: _Mark(form_of(slot.tensors), samples[name], hashes_of(slot.tensors)) for name, slot in slots.items()}
        self._versions = {name: _versions(slot) for name, slot in slots.items()}
        self._schedule_audit(began_s)

    def __contains__(self, name: str) -> bool:
        return name in self._marks

    def digest(self, names: Sequence[str]) -> str:
        """Return a digest of the initial values of these slots."""
        return xxh3_64_hexdigest(b"".join(self._marks[name].hashes for name in names))

    def written(self, slots: Mapping[str, Slot]) -> set[str]:
        """Return the names of the remembered slots that an in-place operation has written since the last call of `among`."""
        pairs = ((name, zip(_versions(slot), self._versions[name], strict=False)) for name, slot in slots.items() if name in self._marks)
        return {name for name, versions in pairs if any(now > before for now, before in versions)}

    def among(self, slots: Mapping[str, Slot], *, is_thorough: bool = False) -> set[str]:
        """Return the names of those that are new or have changed. Waits for the device."""
        changed = {name for name, slot in slots.items() if name not in self._marks or form_of(slot.tensors) != self._marks[name].form}
        others = {name: slot for name, slot in slots.items() if name not in changed}
        changed |= {name for name, sample in _samples(others).items() if sample != self._marks[name].sample}
        began_s = self._clock.monotonic()
        is_audit = is_thorough or began_s >= self._audit_due_s
        written = self.written(others)
        suspects = (others.keys() if is_audit else written) - changed
        changed |= {name for name in suspects if hashes_of(others[name].tensors) != self._marks[name].hashes}
        self._versions |= {name: _versions(others[name]) for name in written}
        if is_audit:
            self._schedule_audit(began_s)
        return changed

    def _schedule_audit(self, began_s: float) -> None:
        now_s = self._clock.monotonic()
        self._audit_due_s = now_s + (now_s - began_s) / AUDIT_SHARE


def form_of(tensors: Sequence[torch.Tensor]) -> list[tuple[torch.dtype, torch.Size]]:
    """Return the dtypes and shapes."""
    return [(tensor.dtype, tensor.shape) for tensor in tensors]


def hashes_of(tensors: Sequence[torch.Tensor]) -> bytes:
    """Hash all values."""
    items = [item for number, tensor in enumerate(tensors) for item in flatten(tensor, f"/{number}")]
    found = fingerprints(items)
    return b"".join(found[item.piece] for item in items)


def _versions(slot: Slot) -> list[int]:
    return [0 if tensor.is_inference() else tensor._version for tensor in slot.tensors]


def _samples(slots: Mapping[str, Slot]) -> dict[str, bytes]:
    with torch.no_grad():
        vectors = [one.reshape(-1) if one.nbytes < LARGE_BYTES else sample_of(one) for slot in slots.values() for one in slot.tensors]
        values = iter(to_host(vectors))
    return {name: b"".join([next(values) for _ in slot.tensors]) for name, slot in slots.items()}
