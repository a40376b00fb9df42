"""Run Python code around operators, at the dispatcher's last key before the device.

Unlike a `TorchDispatchMode`, this sees all threads and calls from C++, and changes neither
autograd's formulas nor what is compiled.
"""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Iterable
from typing import Any

import torch

_KEY = "BackendSelect"

Handler = Callable[[str, dict[str, Any], Callable[[], Any]], Any]
"""Gets an operator's name, its arguments by name, and a function that computes it."""


class Interception:
    """Routes operators through a handler.

    The kernels are never removed, because another thread may be inside one.

    Operators that this version of PyTorch lacks, or that have a kernel at the key already, are left
    out.
    """

    def __init__(self, namespace: str, names: Iterable[str]) -> None:
        self.handler: Handler | None = None
        self._namespace = namespace
        self._names = [name for name in names if _can_intercept(operator_named(name, namespace))]
        self._library = self._register(self._kernel)
        self._cover: Any = None

    def switch(self, handler: Handler | None) -> None:
        """Use another handler. Without one, fallthroughs hide the kernels, which costs nothing."""
        self.handler = handler
        if self._cover is not None:
            self._cover._destroy()
        self._cover = (
            None if handler else self._register(lambda _: torch.library.fallthrough_kernel)
        )

    def _register(self, kernel_of: Callable[[str], Any]) -> Any:
        library: Any = torch.library.Library(self._namespace, "IMPL")  # type: ignore[no-untyped-call]
        with warnings.catch_warnings():
            # About overriding a kernel, which `Library.impl` refuses in older versions.
            warnings.simplefilter("ignore")
            for name in self._names:
                library.m.impl(name, _KEY, kernel_of(name), True)
        return library

    def _kernel(self, name: str) -> Any:
        operator = operator_named(name, self._namespace)
        below = torch._C._dispatch_keyset_full_after(getattr(torch._C.DispatchKey, _KEY))
        parameters = [argument.name for argument in operator._schema.arguments]

        def kernel(keys: Any, *args: Any, **kwargs: Any) -> Any:
            compute = functools.partial(operator.redispatch, keys & below, *args, **kwargs)
            handler = self.handler
            if handler is None:
                return compute()
            return handler(name, dict(zip(parameters, args, strict=False)) | kwargs, compute)

        return torch.compiler.disable(kernel)  # type: ignore[no-untyped-call]


def operator_named(name: str, namespace: str = "aten") -> Any:
    """Return an operator such as "mm.out", or None if this version of PyTorch lacks it."""
    packet, _, overload = name.partition(".")
    return getattr(
        getattr(getattr(torch.ops, namespace), packet, None), overload or "default", None
    )


def operators_of(namespace: str) -> list[str]:
    """Return the names of all operators in a namespace."""
    prefix = f"{namespace}::"
    return [
        name.removeprefix(prefix)
        for name in torch._C._dispatch_get_all_op_names()
        if name.startswith(prefix)
    ]


def _can_intercept(operator: Any) -> bool:
    return operator is not None and not torch._C._dispatch_has_kernel_for_dispatch_key(
        operator.name(), _KEY
    )
