"""Tell whether a script has left its training loop by `break` or by an exception.

`follow` saves the state after a `break`, but not after an exception.
"""

from __future__ import annotations

import dis
import inspect
from types import FrameType


def is_break(frame: FrameType | None) -> bool:
    """Return True if `frame` is dropping a loop's iterator because of `break` or `return`, and not
    because of an exception.

    A generator gets GeneratorExit in both cases, so this looks at the current instruction, beyond
    wrappers such as tqdm.
    """
    while frame is not None and frame.f_code.co_flags & inspect.CO_GENERATOR:
        frame = frame.f_back
    return frame is not None and dis.opname[frame.f_code.co_code[frame.f_lasti]] in (
        "POP_TOP",
        "POP_ITER",
    )
