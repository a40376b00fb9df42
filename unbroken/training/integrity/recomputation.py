"""Run the heavy operators of a step twice, and count the operators whose two results differ.

A device that computes wrongly now and then is unlikely to make the same error twice.

The operators are intercepted at the dispatcher's last key before the device. There they see plain
tensors under DTensor, autocast and activation checkpointing, the backward threads, and the library
calls of compiled code. A `TorchDispatchMode` would not do: under one, autograd picks other
formulas, which changes bits, and `torch.compile` recompiles or falls back.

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
"""The names of aten's matrix products."""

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
"""The operators whose kernels on an accelerator add with atomics, and so in any order.

They are reproducible only under `torch.use_deterministic_algorithms`. On ROCm, the same holds for
the matrix products of some shapes.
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

_INTEGER_OF_SIZE = {1: torch.int8, 2: torch.int16, 4: torch.int32, 8: torch.int64}


class Recomputation:
    """Runs each of `OPERATORS` twice on one device, from this object's creation until `stop`.

    Args:
        ignored: The names of operators to run only once.

    Attributes:
        seen: The operators that have been recomputed, by name, with the dtype of their last result.
        mismatches: For each of `OPERATORS`, how often its two results have differed. The tensor is
            on the device.
    """

    def __init__(self, device: torch.device, ignored: Collection[str] = ()) -> None:
        self.seen: dict[str, torch.dtype] = {}
        self.mismatches = torch.zeros(len(OPERATORS), dtype=torch.int32, device=device)
        self._ignored = set(ignored)
        self._rounded = rounded_operators(device)
        self._pid = os.getpid()
        self._busy_threads: set[int] = set()
        _interception().switch(self._run)

    def stop(self) -> None:
        """Return to the plain kernels. Idempotent."""
        if _interception().handler == self._run:
            _interception().switch(None)

    def _run(self, name: str, arguments: dict[str, Any], compute: Callable[[], Any]) -> Any:
        """Handle one call of the operator `name`, and return its result. `compute` runs the kernel.

        An operator that the kernel itself calls is run once, because the outer one is already
        repeated.
        """
        if not _is_repeatable(arguments):
            return compute()
        thread = threading.get_ident()
        device = next(iter(arguments.values())).device
        # A data loader may fork its workers during the step, and they inherit the interception.
        is_own_device = device == self.mismatches.device and os.getpid() == self._pid
        if (
            not is_own_device
            or name in self._ignored
            or thread in self._busy_threads
            or is_tracing()
        ):
            return compute()
        self._busy_threads.add(thread)
        try:
            may_round = name in self._rounded
            summaries = list(map(_norms if may_round else _checksum, _outputs(name, compute())))
            result = compute()
            for first, output in zip(summaries, _outputs(name, result), strict=True):
                wrong = (
                    _differ_beyond_rounding(first, _norms(output))
                    if may_round
                    else first != _checksum(output)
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
def _interception() -> Interception:
    """Return the process's one interception of `OPERATORS`."""
    return Interception("aten", OPERATORS)


def _is_repeatable(arguments: dict[str, Any]) -> bool:
    """Return False for a call that draws random numbers, or overwrites its own input."""
    tensors = [value for value in arguments.values() if isinstance(value, torch.Tensor)]
    if arguments.get("dropout_p") or any(
        tensor.layout != torch.strided or tensor.is_nested for tensor in tensors
    ):
        return False
    out = arguments.get("out")
    # `out` is one of the tensors, so a second alias is an input.
    return out is None or sum(torch._C._is_alias_of(out, tensor) for tensor in tensors) == 1  # type: ignore[attr-defined]


def _outputs(name: str, result: Any) -> list[torch.Tensor]:
    """Return the floating-point tensors of an operator's result, which are the ones compared."""
    outputs = result if isinstance(result, tuple) else (result,)
    if name in _ATTENTION:  # its further outputs may have uninitialised parts
        outputs = outputs[:1]
    return [output for output in outputs if output is not None and output.is_floating_point()]


def _checksum(tensor: torch.Tensor) -> torch.Tensor:
    """Return the sums of a tensor's bits, read as integers, along its longest dimension.

    Integer sums are exact in any order. One total would miss the same bit flipped in two places. A
    wider integer type would first copy the tensor.
    """
    longest = max(range(tensor.ndim), key=tensor.size, default=0)
    integers = _INTEGER_OF_SIZE[tensor.element_size()]
    return tensor.view(integers).sum(longest, dtype=integers)


def _norms(tensor: torch.Tensor) -> torch.Tensor:
    """Return the norms along the longest dimension."""
    longest = max(range(tensor.ndim), key=tensor.size, default=0)
    dtype = torch.promote_types(tensor.dtype, torch.float32)
    norms: torch.Tensor = torch.linalg.vector_norm(tensor, dim=longest, dtype=dtype)
    return norms


def _differ_beyond_rounding(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
    """Compare two results of `_norms`, and return a mask of the rows that differ.

    A row whose terms cancel is all rounding, so the tolerance also grows with the mean of all rows.
    An overflow in float16 may depend on the rounding, and is left to the rules for NaN.
    """
    distance = (first - second).abs().nan_to_num(posinf=0.0)
    return distance > TOLERANCE * (first + first.mean())
