"""A replacement for a built-in function that other code cannot tell from it.

The launch record and `job_files` put these in place of functions such as `open` and `torch.seed`.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import BuiltinFunctionType
from typing import Any

from unbroken.core.errors import UnbrokenError
from unbroken.core.interpreter.meter import METER, metered, unmetered


class Hook:
    """Calls `handler(original, ...)`.

    Unlike a Python function, it does not become a method when a class stores it, and it is found in
    sets such as `os.supports_fd`.
    """

    def __new__(cls, original: Callable[..., Any], _handler: Callable[..., Any]) -> Hook:
        """Only the hook of a built-in function passes for one."""
        return super().__new__(_BuiltinHook if isinstance(original, BuiltinFunctionType) else cls)

    def __init__(self, original: Callable[..., Any], handler: Callable[..., Any]) -> None:
        functools.update_wrapper(self, original)
        self._original = original
        self.handler = handler
        self._metered = functools.partial(metered(handler), unmetered(original))

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        try:
            if METER.began_s is not None:  # our own call, which counts in full
                return self.handler(self._original, *args, **kwargs)
            return self._metered(*args, **kwargs)
        except (OSError, ValueError, TypeError, UnbrokenError) as error:
            # It is the caller's error, and must not be diagnosed as ours.
            error.__traceback__ = None
            raise

    def switch_off(self) -> None:
        """Only call the original from now on, because `Patch.undo` cannot remove this hook."""
        self.handler = lambda original, /, *args, **kwargs: original(*args, **kwargs)
        self._metered = functools.partial(self._original)

    def __eq__(self, other: object) -> bool:
        return other is self or other == self._original

    def __hash__(self) -> int:
        return hash(self._original)

    def __reduce__(self) -> str:
        """Be copied and serialised by name. `datasets` hashes the functions that a `map` uses."""
        module = self._original.__module__
        self.__module__ = {"posix": "os", "_io": "io", "torch.random": "torch"}.get(module, module)
        return self._original.__name__


class _LikeBuiltinType(type):
    """Makes a class compare as the type of built-in functions.

    Programs use `type(open)` as a name for that type. For example, one replaces `print` only if
    `type(print) == type(open)`, so that it never wraps `print` twice.
    """

    def __eq__(cls, other: object) -> bool:
        return other is cls or other is BuiltinFunctionType

    def __instancecheck__(cls, instance: object) -> bool:
        return type(instance) in (cls, BuiltinFunctionType)

    # Tables by type, such as those of `dill`, must still lead to a hook's own `__reduce__`.
    __hash__ = type.__hash__


class _BuiltinHook(Hook, metaclass=_LikeBuiltinType):
    @property  # type: ignore[misc]
    def __class__(self) -> type:
        """The type that `isinstance` and `inspect.isbuiltin` see."""
        return BuiltinFunctionType

    @property
    def __self__(self) -> object:
        """The original's module, which code may read of any built-in function."""
        return self._original.__self__  # type: ignore[attr-defined]
