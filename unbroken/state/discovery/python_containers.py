"""Read and refill those containers of Python's library whose items are in no plain attribute.

    recent = queue.Queue(10)
    sums = weakref.WeakKeyDictionary()

    @functools.cache
    def projection(size):
        return torch.randn(size, 64)

The audit watches and saves these like lists, and a `ContextVar` too. Two of them are often no
state. A queue that another thread uses is a channel, which the restarted thread fills again. And
most cached functions would return the same results again.
"""

from __future__ import annotations

import contextvars
import functools
import gc
import linecache
import queue
import re
import sys
import threading
from collections.abc import Iterator
from itertools import chain
from traceback import walk_stack
from types import FrameType, FunctionType
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import torch
from torch import nn

from unbroken.core.redaction import names_secret
from unbroken.state.discovery import entries, origins
from unbroken.state.generators import KINDS

QUEUES = (queue.Queue, queue.LifoQueue, queue.PriorityQueue)
WEAK_DICTS = (WeakKeyDictionary, WeakValueDictionary)
_CACHE: Any = type(functools.cache(len))
CLASSES = (*QUEUES, *WEAK_DICTS, contextvars.ContextVar, _CACHE)

_DRAWS = re.compile(
    r"(?<![a-z])(get|u)?rand|"
    r"^(bernoulli|choices?|multinomial|normal|permutation|shuffle|uniform|orthogonal)_?$"
)
_USES_QUEUE = re.compile(r"(?i)queue|\.put(_nowait)?\(")
_may_vary: WeakKeyDictionary[Any, bool] = WeakKeyDictionary()
"""For each cached function that has had an entry, whether its results are state."""


def may_be_state(value: Any) -> bool:
    """Return True for an instance of `CLASSES`, except a channel or a library's cached function."""
    if type(value) is _CACHE:
        function = value.__wrapped__
        return type(function) is FunctionType and origins.is_from_project(function)
    return type(value) in CLASSES and not (type(value) in QUEUES and _is_channel(value))


def items_of(value: Any) -> list[Any]:
    """Return what `refill` needs."""
    if type(value) in QUEUES:
        return [value.unfinished_tasks, *list(value.queue)]
    if type(value) in WEAK_DICTS:
        return list(chain.from_iterable(value.items()))
    if type(value) is contextvars.ContextVar:
        context = contextvars.copy_context()
        return [context[value]] if value in context else []
    if not (may_be_state(value) and value.cache_info().currsize and _may_vary.get(value, True)):
        return []
    calls = list(_cached_calls(value))
    if calls and value not in _may_vary:
        function, (args, kwargs, result) = value.__wrapped__, calls[0]
        varies = _varies(function, [*args, *kwargs.values()], set())
        _may_vary[value] = varies and not _may_be_credential(function, result)
    return calls if _may_vary.get(value) else []


def references_of(value: Any) -> list[Any]:
    """Return objects that stay the same while a container does. A cache's `items_of` are new."""
    if type(value) is not _CACHE:
        return items_of(value)
    calls = items_of(value)
    return [one for args, kwargs, result in calls for one in (*args, *kwargs.values(), result)]


def results_of(value: Any) -> list[Any]:
    """Return the results of a cached function that are state, or [] for any other value."""
    return [result for *_, result in items_of(value)] if type(value) is _CACHE else []


def refill(value: Any, items: list[Any]) -> None:
    """Give a container the result of an earlier `items_of`."""
    if type(value) in QUEUES:
        value.queue.clear()
        value.queue.extend(items[1:])
        value.unfinished_tasks = items[0]
    elif type(value) in WEAK_DICTS:
        value.clear()
        value.update(zip(items[::2], items[1::2], strict=True))
    elif type(value) is _CACHE:
        value.cache_clear()
        _may_vary[value] = True
        for args, kwargs, result in items:
            _add_to_cache(value, args, kwargs, result)
    elif items:
        value.set(items[0])


def _is_channel(value: Any) -> bool:
    """Return True if another thread runs a file of the script that uses queues, or a function that
    has this queue in a variable or in an attribute of `self`.
    """
    threads = sys._current_frames()
    del threads[threading.get_ident()]
    frames = (frame for top in threads.values() for frame, _ in walk_stack(top))
    return any(_may_use(frame, value) for frame in frames)


def _may_use(frame: FrameType, value: Any) -> bool:
    module = sys.modules.get(str(frame.f_globals.get("__name__")))
    is_of_script = module is not None and origins.is_from_project(module)
    if is_of_script and any(map(_USES_QUEUE.search, linecache.getlines(frame.f_code.co_filename))):
        return True
    variables = dict(frame.f_locals)
    attributes = entries.attributes_of(variables.get("self")) or {}
    return any(one is value for one in (*variables.values(), *attributes.values()))


# -- cached functions ------------------------------------------------------------------------------


def _varies(function: FunctionType, arguments: list[Any], seen: set[FunctionType]) -> bool:
    """Return True if a function, or one of the script's that it mentions, draws random numbers or
    uses a model.
    """
    seen.add(function)
    names = origins.names_in(function.__code__)
    used: list[Any] = [function.__globals__.get(name) for name in names]
    used += [
        one for cell in function.__closure__ or () for one in (entries.read(cell) or {}).values()
    ]
    # A layer's method may well compute a mask, so only the members that it mentions count.
    is_method = function.__code__.co_varnames[:1] == ("self",)
    for owner in [*used, *arguments]:
        members = entries.attributes_of(owner) or {}
        if issubclass(type(owner), nn.Module):
            members |= dict(chain(owner._modules.items(), owner._parameters.items()))
        used += [members.get(name, vars(type(owner)).get(name)) for name in names]
    return any(map(_DRAWS.search, names)) or any(
        issubclass(type(one), nn.Module | nn.Parameter)
        or type(one) in KINDS
        or (type(one) is torch.Tensor and one.requires_grad)
        or (
            type(one) is FunctionType
            and one not in seen
            and origins.is_from_project(one)
            and _varies(one, arguments[:is_method], seen)
        )
        for one in (*used, *arguments[is_method:])
    )


def _may_be_credential(function: FunctionType, result: Any) -> bool:
    """Return True for text from a `get_token`, or from a function that draws its time to sleep."""
    parts = [result, *(entries.read(result) or {}).values()]
    parts += result if type(result) is tuple else ()
    is_request = names_secret(function.__name__) or "sleep" in origins.names_in(function.__code__)
    return is_request and any(type(one) in (str, bytes) for one in parts)


def _cached_calls(cached: Any) -> Iterator[tuple[tuple[Any, ...], dict[str, Any], Any]]:
    """Yield the arguments and the result of each entry, from the least recently used.

    Python shows the entries only to its garbage collector. A bounded cache lists each key and
    result, and then its dict of links. In an unbounded one, that dict has the results.
    """
    parts = gc.get_referents(cached)
    end = max(n for n, part in enumerate(parts) if type(part) is dict and part is not vars(cached))
    pairs, options = list(parts[end].items()), cached.cache_parameters()
    if options["maxsize"] and pairs:
        classes = (_CACHE, type(pairs[0][1]))
        listed = [part for part in parts[:end] if not any(part is cls for cls in classes)]
        is_understood = len(listed) == 2 * len(pairs)
        pairs = list(zip(listed[::2], listed[1::2], strict=True)) if is_understood else []
    for stored, result in pairs:
        # A key has the positional arguments, a bare object, the names and values of the others, and
        # with `typed` the class of each argument. A single integer or string stands for itself.
        key = stored if type(stored) is tuple else (stored,)
        marks = (index for index, part in enumerate(key) if type(part) is object)
        num_args = next(marks, len(key) // (1 + options["typed"]))
        rest = key[num_args + 1 :]
        num_named = (len(rest) - num_args) // 3 if options["typed"] else len(rest) // 2
        named = rest[: 2 * max(0, num_named)]
        yield key[:num_args], dict(zip(named[::2], named[1::2], strict=True)), result


def _add_to_cache(cached: Any, args: tuple[Any, ...], kwargs: dict[str, Any], result: Any) -> None:
    """Add an entry. Only a call can, so the function gets a body that returns `result` for it."""
    function = cached.__wrapped__
    code, defaults = function.__code__, function.__kwdefaults__
    function.__code__ = _given_result.__code__.replace(co_freevars=code.co_freevars)
    function.__kwdefaults__ = {"_given": result}
    try:
        cached(*args, **kwargs)
    finally:
        function.__code__, function.__kwdefaults__ = code, defaults


def _given_result(*_args: Any, _given: Any, **_kwargs: Any) -> Any:
    return _given
