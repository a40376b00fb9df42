"""Find the sample at which a DataLoader has failed, from the frames of its error.

A loader's worker sends only the text of its traceback. It therefore looks for the sample itself,
and adds the result to PyTorch's wrapper of the error. The script's exception does not change.
"""

from __future__ import annotations

import os
import sys
import traceback
from numbers import Integral
from types import FrameType, TracebackType
from typing import Any

from unbroken.core.interpreter.optional_part import PACKAGE
from unbroken.core.readable.amounts import abbreviate
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch

MAX_SAMPLES_NAMED = 16

_ATTRIBUTE = "unbroken_sample"


def describe_sample(trace: TracebackType | None) -> str:
    """Return "sample 417", "one of samples 3, 417" if only the batch is known, or ""."""
    frames = [frame for frame, _ in traceback.walk_tb(trace)]
    for depth, frame in enumerate(frames):
        if frame.f_code.co_filename.endswith("/torch/utils/data/_utils/fetch.py"):
            indices = frame.f_locals.get("possibly_batched_index")
            return _named(_index_of_item(frames[depth:])) or _named(indices)
    # The main process raises a worker's error again in `ExceptionWrapper.reraise`.
    if frames and frames[-1].f_code.co_filename.endswith("/torch/_utils.py"):
        return getattr(frames[-1].f_locals.get("self"), _ATTRIBUTE, "")
    return ""


def name_samples_in_worker() -> None:
    """Make this process add the sample to the errors that it sends to a DataLoader. Idempotent."""
    wrapper: Any = getattr(sys.modules.get("torch._utils"), "ExceptionWrapper", None)
    if wrapper is None or hasattr(wrapper, _ATTRIBUTE):
        return
    wrap = wrapper.__init__

    def wrap_with_sample(self: Any, *args: Any, **kwargs: Any) -> None:
        wrap(self, *args, **kwargs)
        setattr(self, _ATTRIBUTE, describe_sample(sys.exc_info()[2]))

    Patch(
        declared.SAMPLE_IN_ERROR,
        wrapper,
        may_add=True,
        __init__=wrap_with_sample,
        **{_ATTRIBUTE: ""},
    )


# This reaches every loader, also that of an evaluation. `WorkerStart` covers spawned workers.
os.register_at_fork(after_in_child=name_samples_in_worker)


def _index_of_item(frames: list[FrameType]) -> Any:
    """Return the argument of the data set's `__getitem__`, below wrappers such as `Subset`."""
    for frame in frames:
        code = frame.f_code
        if "/torch/utils/data/" not in code.co_filename and not code.co_filename.startswith(
            PACKAGE
        ):
            is_item = code.co_name == "__getitem__" and code.co_argcount > 1
            return frame.f_locals.get(code.co_varnames[1]) if is_item else None
    return None


def _named(indices: Any) -> str:
    given = indices if isinstance(indices, list | tuple) else [indices]
    numbers = [str(int(index)) for index in given if isinstance(index, Integral)]
    if len(numbers) < 2:
        return f"sample {numbers[0]}" if numbers else ""
    return f"one of samples {abbreviate(numbers, MAX_SAMPLES_NAMED)}"
