"""Detect which tensors no longer have the values that they had earlier, without copying them.

There are three kinds of evidence:

- A sample of the values is compared at every check. A small tensor is compared whole.
- PyTorch's version counter shows an in-place operation, and the tensor is then hashed. A write
  through `.data` or NumPy does not move the counter, so the caller has arrays hashed.
- An *audit* hashes all tensors, and so finds the writes that the other two have missed. Audits are
  spaced so that they take at most `AUDIT_SHARE` of the time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence, Set
from typing import Any, NamedTuple

import torch
from xxhash import xxh3_64_hexdigest

from unbroken.core.ports import Clock
from unbroken.snapshot.capture.copying import fingerprints
from unbroken.snapshot.capture.sampling import Sampler
from unbroken.snapshot.slots import LARGE_BYTES
from unbroken.state.flatten import flatten
from unbroken.state.tensors import host_bytes, unwritable
from unbroken.training.rescue.boundary import sample_of, to_host
from unbroken.training.rescue.recorder import AUDIT_SHARE
from unbroken.training.snapshots.outline import VERSION

TensorsByPath = Mapping[str, Sequence[torch.Tensor]]
"""By the path of a tensor or an array, the plain tensors that hold this rank's values of it.

There is usually one. A quantized tensor has several, such as its integers and its scales.
"""


class _Baseline(NamedTuple):
    """What is remembered of the tensors at one path."""

    form: list[tuple[torch.dtype, torch.Size]]
    sample: bytes
    hashes: bytes


class TensorChangeDetector:
    """Compares tensors with the values that they had when they were remembered.

    The detector keeps no reference to a tensor, so each call is given the tensors to compare.
    `path in detector` tells whether a path is remembered.
    """

    def __init__(self, watched: TensorsByPath, clock: Clock) -> None:
        self._clock = clock
        self._baselines: dict[str, _Baseline] = {}
        self._versions: dict[str, list[int]] = {}
        began_s = clock.monotonic()
        self.remember(watched)
        self._schedule_audit(began_s)

    def remember(self, watched: TensorsByPath) -> None:
        """Hash these tensors, so that later calls compare them with their present values."""
        samples = _samples(watched)
        self._baselines |= {
            path: _Baseline(form_of(local), samples[path], hashes_of(local))
            for path, local in watched.items()
        }
        self._versions |= {path: _versions(local) for path, local in watched.items()}

    def __contains__(self, path: str) -> bool:
        return path in self._baselines

    @property
    def is_audit_due(self) -> bool:
        """True if enough time has passed to afford another audit."""
        return self._clock.monotonic() >= self._audit_due_s

    def digest(self, paths: Sequence[str]) -> str:
        """Return one digest of the remembered values at these paths."""
        return xxh3_64_hexdigest(b"".join(self._baselines[path].hashes for path in paths))

    def find_written(self, watched: TensorsByPath) -> set[str]:
        """Return the remembered paths whose version counters have moved since `find_changed`.

        An in-place operation has written these tensors, though perhaps with the same values.
        """
        written = set()
        for path, local in watched.items():
            if path in self._baselines:
                versions = zip(_versions(local), self._versions[path], strict=False)
                if any(now > before for now, before in versions):
                    written.add(path)
        return written

    def find_changed(
        self, watched: TensorsByPath, hashed: Set[str] = frozenset(), *, is_audit: bool = False
    ) -> set[str]:
        """Return the paths in `watched` that are not remembered, or whose tensors have changed.

        Waits for the device. Of the tensors that seem unchanged, it hashes those in `hashed`, and
        with `is_audit` all.
        """
        baselines = self._baselines
        changed = {
            path
            for path, local in watched.items()
            if path not in baselines or form_of(local) != baselines[path].form
        }
        same_form = {path: local for path, local in watched.items() if path not in changed}
        changed |= {
            path for path, sample in _samples(same_form).items() if sample != baselines[path].sample
        }
        began_s = self._clock.monotonic()
        written = self.find_written(same_form)
        to_hash = (same_form.keys() if is_audit else written | hashed) - changed
        changed |= {
            path for path in to_hash if hashes_of(same_form[path]) != baselines[path].hashes
        }
        self._versions |= {path: _versions(same_form[path]) for path in written}
        if is_audit:
            self._schedule_audit(began_s)
        return changed

    def _schedule_audit(self, began_s: float) -> None:
        """Set the time of the next audit, given when the hashing that has just ended began."""
        now_s = self._clock.monotonic()
        self._audit_due_s = now_s + (now_s - began_s) / AUDIT_SHARE


class BatchedCheck:
    """A fast check that none of many tensors has changed, such as the weights of a teacher model.

    It reads the same samples and version counters as `TensorChangeDetector`, but in a few calls for
    all tensors. It cannot tell which tensor has changed. It keeps references to the tensors.

    Attributes:
        paths: The paths that the check covers. Tensors that are not contiguous are left out, and so
            are inference tensors, which have no version counter.
    """

    def __init__(self, by_path: Mapping[str, torch.Tensor]) -> None:
        covered = {
            path: tensor
            for path, tensor in by_path.items()
            if tensor.is_contiguous() and not tensor.is_inference()
        }
        self.paths = set(covered)
        self._tensors = list(covered.values())
        self._large = Sampler([tensor for tensor in self._tensors if tensor.nbytes >= LARGE_BYTES])
        # Small tensors are joined, which needs the same device and dtype.
        self._small: dict[Any, list[torch.Tensor]] = defaultdict(list)
        for tensor in self._tensors:
            if tensor.nbytes < LARGE_BYTES:
                self._small[tensor.device, tensor.dtype].append(tensor.detach().view(-1))
        self._metadata = self._read_metadata()
        self._samples = self._read_samples()

    def are_unchanged(self) -> bool:
        """Return True if the tensors look as they did when this object was created."""
        return self._read_metadata() == self._metadata and self._read_samples() == self._samples

    def _read_metadata(self) -> list[list[int]]:
        """Return the version counters, the addresses and the sizes."""
        return [
            list(map(read, self._tensors))
            for read in (VERSION, torch.Tensor.data_ptr, torch.Tensor.numel)
        ]

    def _read_samples(self) -> list[bytes]:
        return [
            self._large.read(),
            *(bytes(host_bytes(torch.cat(group))) for group in self._small.values()),
        ]


def form_of(tensors: Sequence[torch.Tensor]) -> list[tuple[torch.dtype, torch.Size]]:
    """Return the *form* of each tensor: its dtype and its shape."""
    return [(tensor.dtype, tensor.shape) for tensor in tensors]


def claim_for_filling(
    targets: Sequence[torch.Tensor], forms: Sequence[Any], claimed_addresses: set[int]
) -> bool:
    """Return True if stored tensors of these forms may be copied into `targets`.

    The targets must be writable, have those forms, and begin at distinct addresses that are not
    claimed yet. Otherwise one stored tensor would overwrite another. On success, the targets'
    addresses are added to `claimed_addresses`.
    """
    addresses = [tensor.data_ptr() for tensor in targets if tensor.numel()]
    is_shared = len(set(addresses)) < len(addresses) or not claimed_addresses.isdisjoint(addresses)
    if is_shared or form_of(targets) != list(forms) or any(map(unwritable, targets)):
        return False
    claimed_addresses.update(addresses)
    return True


def hashes_of(tensors: Sequence[torch.Tensor]) -> bytes:
    """Hash all values of each tensor, and return the hashes joined."""
    items = [
        item for number, tensor in enumerate(tensors) for item in flatten(tensor, f"/{number}")
    ]
    hashes = fingerprints(items)
    return b"".join(hashes[item.piece] for item in items)


def _versions(tensors: Sequence[torch.Tensor]) -> list[int]:
    """Return the version counters. An inference tensor has none, and gets 0."""
    return [0 if tensor.is_inference() else tensor._version for tensor in tensors]


def _samples(watched: TensorsByPath) -> dict[str, bytes]:
    """Return by path a sample of the large tensors' values, and all of the small tensors'."""
    with torch.no_grad():
        vectors = [
            tensor.reshape(-1) if tensor.nbytes < LARGE_BYTES else sample_of(tensor)
            for local in watched.values()
            for tensor in local
        ]
        on_host = iter(to_host(vectors))
    return {path: b"".join([next(on_host) for _ in local]) for path, local in watched.items()}
