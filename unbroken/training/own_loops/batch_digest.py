"""Hash a batch's contents for the journal, because a script's loop reports no sample ids.

A restart that repeats a step compares the digests, to see whether it has got the same data.

Training may never read all of a batch. If reading it fails here, as for a lazy mapping, a tensor on
the meta device or a list that contains itself, the batch is identified by its class alone.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import numpy as np
import torch
from blake3 import blake3

from unbroken.state import sharded
from unbroken.state.tensors import host_bytes
from unbroken.training.recomputed import PartedDigest

DIGEST_ELEMENTS = 1 << 17
"""In a new run, a larger tensor of a batch is identified by a sample of at most twice this size."""


def content_digest(value: Any) -> str:
    """Hash a micro-batch to 32 hex digits: tensors, arrays, numbers, text, in dicts (any order),
    lists and tuples.

    For other objects, only the class is hashed. Cost: a copy of its tensors to the host and 1 ns
    per byte.
    """
    try:
        return _hash(_parts(value))
    except Exception:  # noqa: BLE001  (see the module's docstring)
        return _hash([_class_of(value)])


class PendingDigest:
    """A batch's `content_digest` that is computed later, by `str(digest)` at the end of the step.

    By then the device is busy with the batch, so hashing delays nothing.

    Tensors on a device are copied to pinned memory at once, without a wait. Those on the host are
    not copied, and are hashed with the values that they have at the end.
    """

    def __init__(self, value: Any) -> None:
        self._num_copied = 0
        self._parts: list[bytes | torch.Tensor] = []
        self._arrivals: dict[torch.device, torch.Event] = {}
        try:
            for part in _parts(value):
                self._parts.append(
                    part if isinstance(part, bytes) or part.is_cpu else self._fetch(part)
                )
        except Exception:  # noqa: BLE001  (see the module's docstring)
            self._parts = [_class_of(value)]

    def __str__(self) -> str:
        for arrival in self._arrivals.values():
            if not arrival.query():
                arrival.synchronize()
        return _hash(self._parts)

    def if_arrived(self) -> str:
        """Return the digest if the copies from the device have arrived, or else "".

        A batch with a tensor on the host always gives "", because the step may change that tensor.
        """
        num_tensors = sum(not isinstance(part, bytes) for part in self._parts)
        is_copied = num_tensors == self._num_copied
        has_arrived = all(arrival.query() for arrival in self._arrivals.values())
        return _hash(self._parts) if is_copied and has_arrived else ""

    def _fetch(self, tensor: torch.Tensor) -> torch.Tensor:
        host = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu", pin_memory=True)
        host.copy_(tensor, non_blocking=True)
        self._num_copied += 1
        self._arrivals[tensor.device] = torch.accelerator.current_stream(
            tensor.device
        ).record_event()
        return host


def digest_later(value: Any) -> str | PendingDigest:
    """Like `content_digest`, but a batch that is on the device is hashed when the step ends."""
    if isinstance(value, PartedDigest):
        return value
    try:
        is_on_device = any(not (isinstance(part, bytes) or part.is_cpu) for part in _parts(value))
    except Exception:  # noqa: BLE001  (`content_digest` meets the same error)
        is_on_device = False
    return PendingDigest(value) if is_on_device else content_digest(value)


def thinned(value: Any, most: int) -> Any:
    """Return a batch in which each tensor of more than `most` elements is replaced by a sample."""
    try:
        return _thinned(value, most)
    except Exception:  # noqa: BLE001  (see the module's docstring)
        return _class_of(value)


def _thinned(value: Any, most: int) -> Any:
    if isinstance(value, Mapping):
        return {key: _thinned(child, most) for key, child in value.items()}
    if isinstance(value, list | tuple):
        return [_thinned(child, most) for child in value]
    is_dense = type(value) is torch.Tensor and value.layout is torch.strided and not value.is_nested
    if is_dense and value.numel() > most:
        return value.reshape(-1)[:: value.numel() // most | 1]
    return value


def _hash(parts: Iterable[bytes | torch.Tensor]) -> str:
    digest = blake3()
    for part in parts:
        digest.update(part if isinstance(part, bytes) else host_bytes(part.cpu().contiguous()))
    return digest.hexdigest(length=16)


def _parts(value: Any) -> Iterator[bytes | torch.Tensor]:
    if torch.is_tensor(value) and value.is_nested:
        yield from _parts(value.unbind())
    elif torch.is_tensor(value) and value.layout != torch.strided:
        sparse = value.detach().to_sparse().coalesce()
        yield from _parts((sparse.indices(), sparse.values()))
    elif torch.is_tensor(value):
        plain = sharded.local(value.detach())
        yield f"{plain.dtype}{list(plain.shape)}".encode()
        yield plain
    elif isinstance(value, np.ndarray) and value.dtype != object:
        yield f"{value.dtype}{list(value.shape)}".encode()
        yield np.ascontiguousarray(value).tobytes()
    elif isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield f"{{{key!r}".encode()
            yield from _parts(value[key])
    elif isinstance(value, list | tuple):
        yield f"[{len(value)}".encode()
        for child in value:
            yield from _parts(child)
    elif value is None or isinstance(value, str | bytes | bool | int | float):
        yield f"{type(value).__name__}:{value!r}".encode()
    else:
        yield _class_of(value)


def _class_of(value: Any) -> bytes:
    return type(value).__qualname__.encode()
