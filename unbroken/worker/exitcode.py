"""Exit with an uncaught UnbrokenError's code under any launcher, so that schedulers do not retry a
permanent failure.
"""

from __future__ import annotations

import sys
from types import TracebackType

from unbroken.core.errors import UnbrokenError
from unbroken.worker.exits import report_refusal


def use_exit_codes() -> None:
    """Make an uncaught UnbrokenError exit with its own code, except in a notebook or an interactive
    prompt.

    Call this again after initialising torch.distributed, which wraps our exception hook and
    swallows what it raises.
    """
    if (
        hasattr(sys, "ps1")
        or "IPython" in sys.modules
        or getattr(sys.excepthook, "_unbroken", False)
    ):
        return
    report = sys.excepthook

    def hook(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if not report_refusal(error):
            report(kind, error, trace)
        if isinstance(error, UnbrokenError) and sys.excepthook is hook:
            raise SystemExit(error.exit_code)  # the interpreter takes its exit code from here

    hook._unbroken = True  # type: ignore[attr-defined]
    sys.excepthook = hook
