"""Replace a worker's own account of its failure by that of the rank that has failed first.

A worker may only be the parent of the ranks, as with `torch.multiprocessing.spawn`, or may be
blocked in its clean-up. Each rank therefore reports its *end*, an exception or an exit, to the
launcher (`worker/rank_errors.py`). `Evidence.failure` has that report written to the worker's
error file, so that every reader of the file sees it.

An end is *hearsay* if it probably follows from another rank's failure, as a lost connection does.
It is *fatal* if no handler is going to recover from it.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping, Sequence

from unbroken.cluster.launcher.root_cause import has_error, is_hearsay, read_error_file
from unbroken.cluster.pool.links import RankEnd
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.host.os import HANG_EXIT_CODE
from unbroken.core.restarts.failures import FINAL_EXIT_CODES
from unbroken.diagnosis.hangs import Late


def adopt_rank_ends(pool: WorkerPool, hang: Late | None) -> dict[int, RankEnd]:
    """Return the ends that explain the workers' failures, by local rank, and rewrite their files.

    `hang` is the diagnosis with which the workers were ended, if they were.
    """
    if pool.links.state.command.has_driver:  # its framework may have outlived these ends
        return {}
    adopted = {}
    for local, path in pool.logs.files.error_files.items():
        code = pool.failures.get(local, pool.codes.get(local))
        if code in (0, *FINAL_EXIT_CODES) or path in ("", os.devnull):
            continue
        ends = [end for end in _ends_of(pool, local) if _counts(end, code, hang)]
        # `min` takes the first of equals.
        end = min(ends, key=lambda one: one.is_hearsay, default=None)
        if end is not None and _tells_more(end, path):
            _rewrite(path, end, is_worker=end.pid == pool.processes[local].pid)
            adopted[local] = end
    return adopted


def exit_codes(causes: Mapping[int, int], adopted: Mapping[int, RankEnd]) -> dict[int, int]:
    """Return the exit code of each adopted end that is no hearsay, by local rank.

    `causes` has the workers' own codes, which stand in if the rank's is not known. But if the rank
    has raised and its worker was then killed, the code is 1, as for any exception.
    """
    codes = {}
    for local, end in adopted.items():
        if end.is_hearsay:
            continue
        own = causes.get(local, 1)
        codes[local] = end.code or (1 if end.report and (own < 0 or own == HANG_EXIT_CODE) else own)
    return codes


def _ends_of(pool: WorkerPool, local: int) -> Sequence[RankEnd]:
    ends, ranks = pool.links.attempt.ends, pool.assignment.ranks
    return [end for end in ends if len(ranks) == 1 or end.rank == ranks[local]]


def _counts(end: RankEnd, code: int | None, hang: Late | None) -> bool:
    """Return True if this end of a rank can explain its worker's failure.

    `code` is the worker's exit code, or None if it was still running.
    """
    if hang is not None and hang.kind == "raised" and hang.rank == end.rank:
        return bool(end.report) and not end.is_hearsay
    # The watchdog or the launcher has then ended the other ranks.
    if hang is not None or code is None:
        return bool(end.report) and end.is_fatal and not end.is_hearsay
    return end.is_fatal


def _tells_more(end: RankEnd, path: str) -> bool:
    """Return True if this end explains more than the worker's error file at `path` does."""
    if end.is_hearsay:
        return is_hearsay(path)
    # A parent that fails takes its ranks along.
    has_failed_before = has_error(path) and read_error_file(path)[1] < end.at_ns
    return bool(end.report) or not has_failed_before or is_hearsay(path) or end.is_from_parent


def _rewrite(path: str, end: RankEnd, *, is_worker: bool) -> None:
    has_own_error = has_error(path) and not is_hearsay(path)
    with contextlib.suppress(OSError):
        if not end.report:
            if not has_own_error:
                os.unlink(path)
            return
        if not (is_worker and has_own_error):  # the script may have wrapped the error since
            with open(path, "w", encoding="utf-8") as file:
                file.write(end.report)
        os.utime(path, ns=(end.at_ns, end.at_ns))  # the earliest error is the root cause
