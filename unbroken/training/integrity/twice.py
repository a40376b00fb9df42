"""Run the heavy operators of a step twice, and count those whose results differ.

Our kernels sit at the dispatcher's last key before the device. They see plain tensors under
DTensor, autocast and activation checkpointing, the backward threads, and the library calls of
compiled code. A `TorchDispatchMode` would not do: under one, autograd picks other formulas, which
changes bits, and `torch.compile` recompiles or falls back.

Only a checksum of the first result is kept, so no result is in memory twice. Nothing here waits for
the device. The results of kernels that use atomics are compared up to rounding.
"""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable, Collection
from typing import Any

import torch

from unbroken.compat.kernels import Interception
from unbroken.core.tensors.rounding import TOLERANCE
from unbroken.training.stream_probe import is_tracing

PRODUCTS = tuple(
    f"{name}{overload}" for name in ("mm", "addmm", "bmm", "baddbmm") for overload in ("", ".out")
)
_ATTENTION = tuple(
    f"_scaled_dot_product_{kind}"
    for kind in (
        "flash_attention",
        "efficient_attention",
        "cudnn_attention",
        "flash_attention_for_cpu",
    )
)
_USE_ATOMICS = ("convolution_backward", *(f"{name}_backward" for name in _ATTENTION))
"""On an accelerator, these are reproducible only under `torch.use_deterministic_algorithms`.

On ROCm, so are the products of some shapes.
"""

OPERATORS = (
    *PRODUCTS,
    *("_scaled_mm", "_scaled_mm.out", "convolution"),
    *_ATTENTION,
    *_USE_ATOMICS,
    *("_softmax", "_softmax_backward_data", "_log_softmax", "_log_softmax_backward_data"),
    *("native_layer_norm", "native_layer_norm_backward", "rsqrt"),
    *(
        "gelu",
        "gelu_backward",
        "silu",
        "silu_backward",
        "tanh",
        "tanh_backward",
        "sigmoid",
        "sigmoid_backward",
        "relu",
        "threshold_backward",
    ),
)

_INTEGERS = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Recomputation:
    """Recomputes the operators on one device, from its creation until `stop`.

    Attributes:
        seen: The operators that have run, by name, with the dtype of their last result.
        mismatches: For each of `OPERATORS`, how often its two results have differed.
    """

    def __init__(self, device: torch.device, ignored: Collection[str] = ()) -> None:
        self.seen: dict[str, torch.dtype] = {}
        self.mismatches = torch.zeros(len(OPERATORS), dtype=torch.int32, device=device)
        self._ignored = set(ignored)
        self._rounded = rounded_operators(device)
        self._pid = os.getpid()
        self._busy_threads: set[int] = set()
        _kernels().switch(self._run)

    def stop(self) -> None:
        """Return to the plain kernels. Idempotent."""
        if _kernels().handler == self._run:
            _kernels().switch(None)

    def _run(self, name: str, arguments: dict[str, Any], compute: Callable[[], Any]) -> Any:
        """Return the result of an operator.

        Those that it calls itself are not recomputed once more.
        """
        if not _is_repeatable(arguments):
            return compute()
        thread = threading.get_ident()
        device = next(iter(arguments.values())).device
        # A loader may fork its workers during the step.
        is_ours = device == self.mismatches.device and os.getpid() == self._pid
        if not is_ours or name in self._ignored or thread in self._busy_threads or is_tracing():
            return compute()
        self._busy_threads.add(thread)
        try:
            may_round = name in self._rounded
            summaries = list(map(_norms if may_round else _checksum, _outputs(name, compute())))
            result = compute()
            for first, output in zip(summaries, _outputs(name, result), strict=True):
                wrong = (
                    _are_apart(first, _norms(output)) if may_round else first != _checksum(output)
                )
                self.mismatches[OPERATORS.index(name)].add_(wrong.any())
                self.seen[name] = output.dtype
            return result
        finally:
            self._busy_threads.discard(thread)


def rounded_operators(device: torch.device) -> tuple[str, ...]:
    """Return the operators that may give two results on a healthy device."""
    is_deterministic = (
        torch.are_deterministic_algorithms_enabled()
        and not torch.is_deterministic_algorithms_warn_only_enabled()
    )
    if device.type == "cpu" or is_deterministic:
        return ()
    return (*_USE_ATOMICS, *PRODUCTS) if torch.version.hip else _USE_ATOMICS


@functools.cache
def _kernels() -> Interception:
    return Interception("aten", OPERATORS)


def _is_repeatable(arguments: dict[str, Any]) -> bool:
    """Return False for a call that draws random numbers, or overwrites its own input."""
    tensors = [value for value in arguments.values() if isinstance(value, torch.Tensor)]
    if arguments.get("dropout_p") or any(
        tensor.layout != torch.strided or tensor.is_nested for tensor in tensors
    ):
        return False
    out = arguments.get("out")
    return out is None or sum(torch._C._is_alias_of(out, tensor) for tensor in tensors) == 1  # type: ignore[attr-defined]


def _outputs(name: str, result: Any) -> list[torch.Tensor]:
    outputs = result if isinstance(result, tuple) else (result,)
    if name in _ATTENTION:  # its further outputs may have uninitialised parts
        outputs = outputs[:1]
    return [output for output in outputs if output is not None and output.is_floating_point()]


def _checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Add the bits as integers along the longest dimension, which is exact in any order.

    One total would miss the same bit flipped in two places. A wider integer would first copy the
    tensor.
    """
    longest = max(range(tensor.ndim), key=tensor.size, default=0)
    integers = _INTEGERS[tensor.element_size()]
    return tensor.view(integers).sum(longest, dtype=integers)


def _norms(tensor: torch.Tensor) -> torch.Tensor:
    """Return the norms along the longest dimension."""
    longest = max(range(tensor.ndim), key=tensor.size, default=0)
    dtype = torch.promote_types(tensor.dtype, torch.float32)
    norms: torch.Tensor = torch.linalg.vector_norm(tensor, dim=longest, dtype=dtype)
    return norms


def _are_apart(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
    """A row whose terms cancel is all rounding, so the other rows give the scale too.

    An overflow in float16 may depend on the rounding, and is left to the rules for NaN.
    """
    distance = (first - second).abs().nan_to_num(posinf=0.0)
    return distance > TOLERANCE * (first + first.mean())
