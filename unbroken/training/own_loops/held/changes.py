"""Tell which held tensors no longer have the values that the script gave them.

The evidence is that of a rescue: a sample of each tensor and its version counter at every look, and
a hash of everything within a share of the training time. Small tensors are compared whole.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch
from xxhash import xxh3_64_hexdigest

from unbroken.core.ports import Clock
from unbroken.snapshot.capture.copying import LARGE_BYTES, fingerprints
from unbroken.snapshot.capture.sampling import Sampler
from unbroken.state.flatten import flatten
from unbroken.state.tensors import host_bytes, unwritable
from unbroken.training.rescue.boundary import sample_of, to_host
from unbroken.training.rescue.recorder import AUDIT_SHARE
from unbroken.training.snapshots.outline import VERSION

Leaves = Mapping[str, Sequence[torch.Tensor]]
"""By path, the plain tensors that hold the values of a tensor or an array."""


class _Mark(NamedTuple):
    form: Any
    sample: bytes
    hashes: bytes


class Changes:
    """Remembers tensors, without copying them."""

    def __init__(self, watched: Leaves, clock: Clock) -> None:
        self._clock = clock
        self._marks: dict[str, _Mark] = {}
        self._versions: dict[str, list[int]] = {}
        began_s = clock.monotonic()
        self.remember(watched)
        self._schedule_audit(began_s)

    def remember(self, watched: Leaves) -> None:
        """Take the present values of these tensors for the script's."""
        samples = _samples(watched)
        self._marks |= {
            name: _Mark(form_of(leaves), samples[name], hashes_of(leaves))
            for name, leaves in watched.items()
        }
        self._versions |= {name: _versions(leaves) for name, leaves in watched.items()}

    def __contains__(self, name: str) -> bool:
        return name in self._marks

    @property
    def is_audit_due(self) -> bool:
        return self._clock.monotonic() >= self._audit_due_s

    def digest(self, names: Sequence[str]) -> str:
        """Return a digest of the initial values of these tensors."""
        return xxh3_64_hexdigest(b"".join(self._marks[name].hashes for name in names))

    def written(self, watched: Leaves) -> set[str]:
        """Return the names of the remembered tensors that an in-place operation has written since
        the last call of `find_changed`.
        """
        pairs = (
            (name, zip(_versions(leaves), self._versions[name], strict=False))
            for name, leaves in watched.items()
            if name in self._marks
        )
        return {name for name, versions in pairs if any(now > before for now, before in versions)}

    def find_changed(self, watched: Leaves, *, is_audit: bool = False) -> set[str]:
        """Return the names of those that are new or have changed.

        An audit hashes them all. Waits for the device.
        """
        changed = {
            name
            for name, leaves in watched.items()
            if name not in self._marks or form_of(leaves) != self._marks[name].form
        }
        others = {name: leaves for name, leaves in watched.items() if name not in changed}
        changed |= {
            name for name, sample in _samples(others).items() if sample != self._marks[name].sample
        }
        began_s = self._clock.monotonic()
        written = self.written(others)
        suspects = (others.keys() if is_audit else written) - changed
        changed |= {
            name for name in suspects if hashes_of(others[name]) != self._marks[name].hashes
        }
        self._versions |= {name: _versions(others[name]) for name in written}
        if is_audit:
            self._schedule_audit(began_s)
        return changed

    def _schedule_audit(self, began_s: float) -> None:
        now_s = self._clock.monotonic()
        self._audit_due_s = now_s + (now_s - began_s) / AUDIT_SHARE


class Constants:
    """Reads the evidence for many plain tensors in a few calls.

    While it stays the same, `Changes` would find none of them changed.
    """

    def __init__(self, found: Mapping[str, torch.Tensor]) -> None:
        found = {
            path: tensor
            for path, tensor in found.items()
            if tensor.is_contiguous() and not tensor.is_inference()
        }
        self.paths = set(found)
        self._tensors = list(found.values())
        self._large = Sampler([tensor for tensor in self._tensors if tensor.nbytes >= LARGE_BYTES])
        self._small: dict[Any, list[torch.Tensor]] = defaultdict(list)
        for tensor in self._tensors:
            if tensor.nbytes < LARGE_BYTES:
                self._small[tensor.device, tensor.dtype].append(tensor.detach().view(-1))
        self._places = self._read_places()
        self._values = self._read_values()

    def are_unchanged(self) -> bool:
        return self._read_places() == self._places and self._read_values() == self._values

    def _read_places(self) -> list[list[int]]:
        return [
            list(map(read, self._tensors))
            for read in (VERSION, torch.Tensor.data_ptr, torch.Tensor.numel)
        ]

    def _read_values(self) -> list[bytes]:
        return [
            self._large.read(),
            *(bytes(host_bytes(torch.cat(group))) for group in self._small.values()),
        ]


def form_of(tensors: Sequence[torch.Tensor]) -> list[tuple[torch.dtype, torch.Size]]:
    """Return the dtypes and shapes."""
    return [(tensor.dtype, tensor.shape) for tensor in tensors]


def can_fill(live: Sequence[torch.Tensor], forms: Sequence[Any], used: set[int]) -> bool:
    """Return True if the tensors have these forms, and no memory in common with each other or with
    `used`, which then includes them.
    """
    addresses = [tensor.data_ptr() for tensor in live if tensor.numel()]
    is_shared = len(set(addresses)) < len(addresses) or not used.isdisjoint(addresses)
    if is_shared or form_of(live) != list(forms) or any(map(unwritable, live)):
        return False
    used.update(addresses)
    return True


def hashes_of(tensors: Sequence[torch.Tensor]) -> bytes:
    """Hash all values."""
    items = [
        item for number, tensor in enumerate(tensors) for item in flatten(tensor, f"/{number}")
    ]
    found = fingerprints(items)
    return b"".join(found[item.piece] for item in items)


def _versions(leaves: Sequence[torch.Tensor]) -> list[int]:
    return [0 if tensor.is_inference() else tensor._version for tensor in leaves]


def _samples(watched: Leaves) -> dict[str, bytes]:
    with torch.no_grad():
        vectors = [
            one.reshape(-1) if one.nbytes < LARGE_BYTES else sample_of(one)
            for leaves in watched.values()
            for one in leaves
        ]
        values = iter(to_host(vectors))
    return {name: b"".join([next(values) for _ in leaves]) for name, leaves in watched.items()}
