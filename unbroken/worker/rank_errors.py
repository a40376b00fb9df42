"""Send a rank's error to the launcher where the worker's error file would lack it.

A rank writes that file only when the exception reaches the top of the script. A clean-up that
blocks, such as `finally: dist.barrier()`, prevents that. And the ranks that a script starts itself
share one worker, whose file tells only of the parent. `cluster/launcher/rank_ends.py` has the
launcher's part.

An error is *fatal* if no handler is going to recover from it. It is *hearsay* if it probably only
follows from another rank's failure, as a collective's timeout does.
"""

from __future__ import annotations

import contextlib
import os
import sys
import traceback
from collections.abc import Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from unbroken.core.errors import UnbrokenError
from unbroken.core.ports import environment
from unbroken.core.readable.error_text import encodable
from unbroken.core.restarts.failures import HEARSAY
from unbroken.diagnosis.evidence import RankError, Sample
from unbroken.diagnosis.handlers import handled_errors, will_escape, with_context
from unbroken.diagnosis.stacks import script_line
from unbroken.diagnosis.tracebacks import parse_traceback
from unbroken.worker.error_report import error_report, in_words, programs_frames
from unbroken.worker.link import Failing, tell

MAX_TEXT_CHARS = 200


@dataclass
class _Process:
    """What this process knows of its errors. A fork starts with its own.

    Attributes:
        rank: None until the process is known to be a rank.
        left_by: The error that has ended its training loop, until it enters another.
        sampled: The error that its newest sample has found.
    """

    rank: int | None = None
    left_by: RankError | None = None
    sampled: RankError | None = None


_processes: dict[int, _Process] = {}


def _own() -> _Process:
    return _processes.setdefault(os.getpid(), _Process())


def note_rank(rank: int) -> None:
    """Make `tell_last_error` report this process's error as that of a rank."""
    _own().rank = rank


def group_rank() -> int | None:
    """Return this process's rank in the default process group, or None if there is none."""
    dist = sys.modules.get("torch.distributed")
    is_member = dist is not None and hasattr(dist, "get_rank") and dist.is_initialized()
    return int(dist.get_rank()) if dist is not None and is_member else None


def entered_loop() -> None:
    """Forget an error from which the script has recovered. The launcher does so too."""
    own = _own()
    own.left_by = own.sampled = None


def left_loop(error: BaseException, rank: int) -> None:
    """Report the exception that is leaving the training loop.

    The peers may fail at once, and the launcher then kills this rank in its clean-up.
    """
    own = _own()
    own.rank = rank
    with contextlib.suppress(Exception):  # a second error must not hide the script's
        own.left_by = own.left_by or _tell(error, is_fatal=will_escape(error))


def tell_last_error(error: BaseException) -> None:
    """Report the exception that ends this process, if it is a rank."""
    own = _own()
    if own.rank is None:
        return
    with contextlib.suppress(Exception):
        # A collective may have failed in the clean-up after the real error. Report that one then.
        cause = _fatal(with_context(error)) if _is_hearsay(error) else None
        own.left_by = _tell(cause or error, is_fatal=True)


def with_error(sample: Sample, thread_id: int) -> Sample:
    """Add the exception that is ending the sampled thread, if there is one, and report it."""
    own = _own()
    if own.left_by is not None and own.left_by.is_fatal:
        return replace(sample, error=own.left_by)
    with contextlib.suppress(Exception):  # the stack alone still gives a diagnosis
        error = _fatal(handled_errors(thread_id))
        if error is None and own.sampled is not None:
            tell(Failing(_rank(), ""))
            own.sampled = None
        elif error is not None and own.sampled != _summary(error, is_fatal=True):
            own.sampled = _tell(error, is_fatal=True)
    return replace(sample, error=own.sampled or own.left_by)


def _fatal(errors: Iterable[Exception]) -> Exception | None:
    escaping = (one for one in errors if not isinstance(one, UnbrokenError) and will_escape(one))
    return next((one for one in escaping if not _is_hearsay(one)), None)


def _is_hearsay(error: BaseException) -> bool:
    # The import is here because a worker that does not fail never needs it.
    from unbroken.diagnosis.errors import kind_of_exception

    return kind_of_exception(error) in HEARSAY


def _tell(error: BaseException, *, is_fatal: bool) -> RankError | None:
    """Report an error, and return its summary, or None if it only follows from another rank's."""
    is_hearsay = _is_hearsay(error)
    report = error_report(error, programs_frames(error.__traceback__))
    tell(Failing(_rank(), report, is_fatal=is_fatal, is_hearsay=is_hearsay))
    return None if is_hearsay else _summary(error, is_fatal=is_fatal)


def _summary(error: BaseException, *, is_fatal: bool) -> RankError:
    stack = parse_traceback("".join(traceback.format_tb(error.__traceback__)))
    text = encodable(in_words(error)).partition("\n")[0][:MAX_TEXT_CHARS]
    return RankError(text, script_line(stack), is_fatal)


def _rank() -> int:
    given = environment("RANK") or environment("LOCAL_RANK")
    ranks = (group_rank(), _own().rank, int(given) if given.isdigit() else 0)
    return next(rank for rank in ranks if rank is not None)
