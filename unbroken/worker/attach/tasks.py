"""Tell apart the trainings that a process pool or a hyperparameter search hands to the script.

A pool of `multiprocessing` hands out its tasks in any order, and a search with a database gives a
restart new trials. The order therefore cannot tell which run folder a task had before. Instead, a
task is known by the arguments of the script's functions on its stack: with `pool.map(train,
seeds)`, by its seed. A *trial* is here one training of a search, such as Optuna's.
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

from unbroken.core.interpreter.installed import is_in_site_packages
from unbroken.core.ports import environment, whole_environment
from unbroken.worker.record.command import LIBRARIES, without_launch
from unbroken.worker.record.launch_record import short_digest

MAX_DEPTH = 3
MAX_ITEMS = 256

_POOLS = ("multiprocessing.pool", "concurrent.futures.process", "joblib.externals.loky")
_SEARCHES = ("optuna", "hyperopt", "skopt", "bayes_opt", "nevergrad", "smac", "ax")
_MAX_SETTING = 10**9
"""A larger number may be a time or an address."""
_OF_THE_PROCESS = re.compile(r"^_|(?:^|_)(?:port|addr|gpu|device|pid|fd|time|worker|resume)(?:$|_)")
_RANDOM_NAME = re.compile(r"/tmp[\w]{8}\b|[0-9a-f]{8}(?:-?[0-9a-f]{4}){4}[0-9a-f]{8}")


class Task(NamedTuple):
    """One such training. Its `digest` is the same at each launch.

    `is_in_pool` matters because a pool cannot go on if a worker dies in its task.
    """

    digest: str
    is_in_pool: bool
    is_trial: bool = False
    """A search has chosen it, and may never come back to it."""


def current_task() -> Task | None:
    """Describe a search's trial, or a child that trains by itself. Otherwise return None."""
    # A fork has its parent's frames too, beyond the `_bootstrap` of `multiprocessing`.
    stack = (frame for frame, _ in traceback.walk_stack(sys._getframe()))
    frames = list(takewhile(lambda frame: frame.f_code.co_name != "_bootstrap", stack))
    # The frames inside the search's call. Without a search, these are all frames.
    of_trial = list(takewhile(lambda frame: _package(frame) not in _SEARCHES, frames))
    multiprocessing = sys.modules.get("multiprocessing")
    is_child = multiprocessing is not None and multiprocessing.parent_process() is not None
    if _is_rank() or not (is_child or of_trial != frames):
        return None
    words: list[str] = []
    for frame in frames if is_child else of_trial:
        if _module(frame) == "torch.multiprocessing.spawn" and frame.f_locals.get("i") == 0:
            return None  # it continues its parent's count, and has its launch record
        if _package(frame) not in (*LIBRARIES, *_SEARCHES):
            words += _words(_arguments(frame), 0)
    text = without_launch(_RANDOM_NAME.sub("", " ".join(words)), whole_environment())
    is_in_pool = any(_module(frame).startswith(_POOLS) for frame in frames)
    return Task(short_digest(text), is_in_pool, is_trial=of_trial != frames)


def numeric_arguments() -> dict[str, float]:
    """Return the numbers that the script's functions on the stack were called with, by name."""
    found: dict[str, float] = {}
    for frame, _ in traceback.walk_stack(sys._getframe()):
        is_scripts = not is_in_site_packages(frame.f_code.co_filename)
        for name, value in (
            _arguments(frame).items() if is_scripts and _package(frame) not in LIBRARIES else ()
        ):
            for key, number in value.items() if type(value) is dict else [(name, value)]:
                is_setting = type(number) in (int, float) and abs(number) < _MAX_SETTING
                if is_setting and type(key) is str and not _OF_THE_PROCESS.search(key):
                    found.setdefault(key, number)
        if frame.f_code.co_name == "<module>":
            break  # the rest only runs the script
    return dict(islice(found.items(), MAX_ITEMS))


def _arguments(frame: FrameType) -> dict[str, Any]:
    names, varargs, keywords, values = inspect.getargvalues(frame)
    names = [*names, *filter(None, (varargs, keywords)), *frame.f_code.co_freevars]
    return {name: values.get(name) for name in names}


def _package(frame: FrameType) -> str:
    return _module(frame).partition(".")[0]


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
    elif type(value).__module__.startswith("optuna.trial."):
        yield from _words(value.params, 0)
    elif isinstance(value, dict) or _is_settings(value):
        entries = value if isinstance(value, dict) else getattr(value, "__dict__", {})
        for key, item in islice(entries.items(), MAX_ITEMS):
            if not _OF_THE_PROCESS.search(str(key)):
                yield from _words(item, depth + 1)


def _is_settings(value: Any) -> bool:
    """Return True if an object may hold settings. A library's object, such as a queue, does not."""
    package = type(value).__module__.partition(".")[0]
    return package not in LIBRARIES or package in ("argparse", "types")
