"""Tell apart the trainings that children of `multiprocessing` run at once.

They share their command, and a pool hands out its tasks in any order. So a task is known by the
arguments of the script's functions on its stack.
"""

from __future__ import annotations

import inspect
import re
import sys
import traceback
from collections.abc import Iterator
from itertools import islice, takewhile
from pathlib import PurePath
from types import FrameType
from typing import Any, NamedTuple

from unbroken.core.ports import environment, whole_environment
from unbroken.worker.record.command import LIBRARIES, without_launch
from unbroken.worker.record.launch_record import short_digest

MAX_DEPTH = 3
MAX_ITEMS = 256

_POOLS = ("multiprocessing.pool", "concurrent.futures.process", "joblib.externals.loky")
_OF_THE_PROCESS = re.compile(r"^_|(?:^|_)(?:port|addr|gpu|device|pid|time|worker|resume)(?:$|_)")
_RANDOM_NAME = re.compile(r"/tmp[\w]{8}\b|[0-9a-f]{8}(?:-?[0-9a-f]{4}){4}[0-9a-f]{8}")


class Task(NamedTuple):
    """`digest` is the same at each launch. A pool cannot go on if a worker dies in its task."""

    digest: str
    is_in_pool: bool


def current_task() -> Task | None:
    """Return None unless this process is a child that trains by itself."""
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is None or multiprocessing.parent_process() is None or _is_rank():
        return None
    # A fork has its parent's frames too.
    stack = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    frames = list(takewhile(lambda frame: frame.f_code.co_name != "_bootstrap", stack))
    words: list[str] = []
    for frame in frames:
        module = _module(frame)
        if module == "torch.multiprocessing.spawn" and frame.f_locals.get("i") == 0:
            return None  # it continues its parent's count, and has its launch record
        if module.partition(".")[0] not in LIBRARIES:
            names, varargs, keywords, values = inspect.getargvalues(frame)
            names = [*names, *filter(None, (varargs, keywords)), *frame.f_code.co_freevars]
            words += _words({name: values.get(name) for name in names}, 0)
    text = without_launch(_RANDOM_NAME.sub("", " ".join(words)), whole_environment())
    return Task(short_digest(text), any(_module(frame).startswith(_POOLS) for frame in frames))


def _is_rank() -> bool:
    dist = sys.modules.get("torch.distributed")
    has_peers = dist is not None and dist.is_initialized() and dist.get_world_size() > 1
    return has_peers or bool(environment("LOCAL_RANK") or environment("RANK"))


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _words(value: Any, depth: int) -> Iterator[str]:
    """Yield the plain values in an argument, such as a seed or the indices of a fold."""
    if isinstance(value, int | float | str | PurePath | range):
        yield repr(value)
    elif type(value).__module__ == "numpy" and hasattr(value, "flat"):
        yield from _words(value.flat[:MAX_ITEMS].tolist(), min(depth, MAX_DEPTH))
    elif depth > MAX_DEPTH:
        return
    elif isinstance(value, list | tuple):
        for item in value[:MAX_ITEMS]:
            yield from _words(item, depth + 1)
    elif inspect.isfunction(value) or inspect.isclass(value):
        yield value.__qualname__
    elif isinstance(value, dict) or _is_settings(value):
        entries = value if isinstance(value, dict) else getattr(value, "__dict__", {})
        for key, item in islice(entries.items(), MAX_ITEMS):
            if not _OF_THE_PROCESS.search(str(key)):
                yield from _words(item, depth + 1)


def _is_settings(value: Any) -> bool:
    """A library's object, such as a queue, belongs to the process."""
    package = type(value).__module__.partition(".")[0]
    return package not in LIBRARIES or package in ("argparse", "types")
