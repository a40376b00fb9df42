"""Describe how this node's workers failed, from their exit codes, their error files and the agent's
view of the run.

`Evidence.failure` begins with the rank that `root_cause.py` chooses, and then refines the result:

1. A worker may only be the parent of the failed rank, whose report is *adopted* (`rank_ends.py`).
2. `explain` adds the kind of error, or the watchdog's diagnosis of a hang.
3. A rank that has exited early with 0, or a lost mount, may be the real cause.
4. The workers may have said more over the launcher's socket, such as that a device is corrupt.

The agent outlives the workers, so its `Progress` may still be that of earlier ones (`_is_new`).
"""

from __future__ import annotations

import re
import signal
from collections.abc import Mapping

from msgspec.structs import replace

from unbroken.agent.disk_space import usable_bytes
from unbroken.cluster.attached.state import NOT_REOPENED
from unbroken.cluster.launcher.lost_paths import LostPaths
from unbroken.cluster.launcher.progress import Progress, ProgressMonitor
from unbroken.cluster.launcher.rank_ends import adopt_rank_ends, exit_codes
from unbroken.cluster.launcher.root_cause import (
    EARLY_MISTAKES,
    MISTAKES,
    explain,
    has_error,
    hear_late_ranks,
    is_mistake,
    is_shared,
    last_line,
    root_cause,
    whole_message,
)
from unbroken.cluster.pool.links import Attempt, RankEnd
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.host.cgroups import oom_kills
from unbroken.core.host.os import HANG_EXIT_CODE
from unbroken.core.ports import Clock
from unbroken.core.redaction import hide_in_values
from unbroken.core.restarts.bad_steps import SKIPPABLE
from unbroken.core.restarts.failures import FINAL_EXIT_CODES, HANGS, OUTAGES, Failure
from unbroken.diagnosis.error_rules import NO_SPACE
from unbroken.diagnosis.hangs import Late

_STORE_ERROR = re.compile(r"(unbroken\.core\.errors\.)?(Permanent|Transient): ")
"""These names say whether one request is worth repeating, which would mislead in an error that is
being waited out.
"""

WEDGED_S = 15.0
"""The watchdog needs a few seconds to write the stacks and to have the last step rescued."""


class Evidence:
    """Builds the `Failure` that this node reports to the leader when its workers have stopped.

    Call `started` whenever workers have been started.
    """

    def __init__(self, pool: WorkerPool, monitor: ProgressMonitor) -> None:
        self._pool = pool
        self._monitor = monitor
        self._before = self._latest = Progress()
        self.paths = LostPaths()
        self._looked_s = 0.0
        self._is_hung = False
        self._oom_kills = oom_kills()

    def started(self) -> None:
        """Note that new workers have started.

        The agent reports the previous workers' generation until the new ones open theirs.
        """
        self._before = self._latest
        self._pool.links.attempt = Attempt()
        self._is_hung = False
        self._oom_kills = oom_kills()

    def has_stepped(self) -> bool:
        """Return True if the present workers have completed a step."""
        progress = self._monitor.progress()
        return self._is_new(progress) and (progress.applied or 0) > (progress.base or 0)

    def is_wedged(self, now_s: float) -> bool:
        """Return True if the workers still exist WEDGED_S after the hang watchdog has ended them.

        Call while no worker has exited. Workers that wait for a file server do not count, and an
        inner launcher judges its own workers.
        """
        if now_s - self._looked_s < WEDGED_S or self._pool.links.state.command.sockets:
            return False
        progress, was_hung = self._monitor.progress(), self._is_hung
        is_storage = progress.late is not None and progress.late.kind == "storage"
        self._is_hung = self._is_new(progress) and bool(progress.hang) and not is_storage
        self._looked_s = now_s
        return was_hung and self._is_hung

    def is_repeat(self, previous: Failure | None) -> bool:
        """Return True if workers have raised an error without getting past the previous failure."""
        codes = self._pool.failures.values()
        if previous is None or any(
            code < 0 or code in (HANG_EXIT_CODE, *FINAL_EXIT_CODES) for code in codes
        ):
            return False
        progress = self._monitor.progress()
        return (
            not self._is_new(progress)
            or (progress.applied or 0) < (previous.step or 0)
            or not self.has_stepped()
        )

    def only_mistakes(self, codes: Mapping[int, int]) -> bool:
        """Return True if all these failures are programming errors that would recur, and this
        launch has completed no step.
        """
        if self._pool.setup.config.max_nodes > 1 or self._before.generation is not None:
            return False
        # A script without a run may have done any number of steps.
        kinds = MISTAKES if self._monitor.directory is None else EARLY_MISTAKES
        files = self._pool.logs.files.error_files
        return (
            all(is_mistake(code, files.get(local, ""), kinds) for local, code in codes.items())
            and not self._monitor.has_trained()
        )

    def hear_late_ranks(self, clock: Clock) -> None:
        """If a collective has timed out, get the stacks of the workers that still run."""
        hear_late_ranks(
            self._pool.logs.files.error_files.values(),
            [one.pid for one in self._pool.living.values()],
            clock,
        )

    def failure(
        self, causes: dict[int, int], detected_s: float, hang: Late | None = None
    ) -> Failure:
        """Describe the root cause among `causes`, the exit codes of failed workers by local rank.

        Without causes, the result still has the step that the workers had reached.

        A worker that had reported its error but was still on its way out when we killed it counts
        as failed: often it is the cause. `hang` is the diagnosis of workers that were ended outside
        their loop.
        """
        pool, progress = self._pool, self._monitor.progress()
        ranks = pool.assignment.ranks
        files = pool.logs.files.error_files
        is_new = self._is_new(progress)
        report = progress if is_new else Progress()
        if hang is not None:
            report = Progress(hang=f"hang: {hang.text}", hanging=hang.rank, late=hang)
        adopted = adopt_rank_ends(pool, (report.late or Late()) if report.hang else None)
        if adopted and report.hang:  # the hang only follows from these errors
            causes, report = {}, Progress()
        else:
            running = (local for local in files if local not in pool.codes)
            causes = causes | {local: 1 for local in running if has_error(files[local])}
        causes = causes | exit_codes(causes, adopted)
        failed = {ranks[local]: (code, files.get(local, "")) for local, code in causes.items()}
        rank, error = root_cause(failed) if failed else (-1, "")
        code, error_file = failed.get(rank, (0, ""))
        self._latest = progress
        failure = Failure(
            at_s=detected_s,
            codes=tuple(sorted((rank, code) for rank, (code, _) in failed.items())),
            rank=rank,
            error=error,
            step=progress.applied + 1 if is_new and progress.applied is not None else None,
            run=progress.run,
            committed=progress.committed,
            is_mistake=len(failed) == len(ranks) and self.only_mistakes(causes),
            message=whole_message(code, error_file),
        )
        by_rank = {ranks[local]: path for local, path in files.items()}
        failure = explain(
            failure,
            by_rank,
            report,
            was_oom_kill=oom_kills() > self._oom_kills,
            owns_world=pool.links.owns_world,
        )
        failure = self._with_early_exit(failure)
        texts = {name: getattr(failure, name) for name in ("error", "message", "summary", "line")}
        failure = replace(failure, **hide_in_values(texts))
        if failed:
            failure = replace(failure, output=pool.last_lines(failure.rank))
        is_before_opening = not is_new and self._before.generation is not None
        failure = self.paths.explain(
            failure,
            self._monitor.directory,
            # An error with a suspect is from our own code, which no earlier attempt may have run.
            is_repeated_setup=is_before_opening and not pool.links.attempt.suspected,
            lacks_file=code == 1 and is_mistake(code, error_file, frozenset({"FileNotFoundError"})),
        )
        if failure.kind == "storage" and re.search(NO_SPACE, failure.summary):
            failure = replace(failure, is_run_full=usable_bytes(self._monitor.directory or "") < 0)
        if failure.kind in OUTAGES:
            failure = replace(
                failure,
                error=_STORE_ERROR.sub("", failure.error),
                summary=_STORE_ERROR.sub("", failure.summary),
            )
        failure = replace(failure, is_shared=is_shared(failure, failed))
        if len(ranks) == 1 and adopted and failure.kind not in HANGS:
            failure = self._with_scripts_rank(failure, adopted[0])
        # A rank that is killed, as in a save, cannot say that the next step has not begun.
        if not failure.summary and failure.rank in report.between_steps:
            failure = replace(failure, moment="between_steps")
        return self._with_workers_reports(failure)

    def _with_scripts_rank(self, failure: Failure, end: RankEnd) -> Failure:
        """Name the failed rank of a script that is the only worker and starts its ranks itself."""
        if end.rank == failure.rank:
            return failure
        if self._pool.setup.config.max_nodes == 1:
            codes = tuple((end.rank, code) for _, code in failure.codes)
            return replace(failure, rank=end.rank, codes=codes)
        # The leader finds a failure's node by the number of its worker.
        where = f" (in rank {end.rank} of the script)"
        summary = failure.summary and failure.summary + where
        return replace(failure, error=failure.error + where, summary=summary)

    def _with_early_exit(self, failure: Failure) -> Failure:
        """Blame the first rank that has exited with 0 before the end of the training.

        The other ranks have failed only because they lost that peer.
        """
        pool = self._pool
        if not pool.left_early:
            return failure
        local = pool.left_early[0]
        blamed = replace(
            failure, rank=pool.assignment.ranks[local], summary="", line="", batch="", message=""
        )
        if local in pool.failures:
            runs = pool.links.state.runs
            error = (
                "exit code 0 before it had reopened the unfinished run in "
                f"{runs.awaited or runs.unfinished}"
            )
            said = last_line(pool.logs.files.error_files.get(local, ""))
            return replace(
                blamed,
                kind="refused",
                error=f"{error} (its last output: {said})" if said else error,
                message=NOT_REOPENED,
            )
        if failure.kind == "peer":
            return replace(
                blamed, kind="unknown", error="exit code 0 while the other ranks were training"
            )
        return failure

    def _with_workers_reports(self, failure: Failure) -> Failure:
        """Refine a failure with what the workers have said over the launcher's socket."""
        attempt, ranks = self._pool.links.attempt, self._pool.assignment.ranks
        # Without a summary, the script may have caught the error and ended in another way.
        if failure.summary and failure.kind not in HANGS:
            # After its run has ended, a worker reports no moment, and no step can have begun.
            runs = self._pool.links.state.runs
            has_ended = bool(runs.opened) and not runs.unfinished
            failure = replace(failure, moment="between_steps" if has_ended else attempt.moment)
        # Under a framework such as Ray, the worker that has exited is the driver, not a rank.
        if self._pool.links.state.command.has_driver and failure.kind not in HANGS:
            failure = replace(failure, rank=-1)
        # After a corruption all ranks exit with the same error, so only a report names the rank.
        if failure.codes and (corrupt := [rank for rank in attempt.corrupt if rank in ranks]):
            reason = attempt.corrupt[corrupt[0]]
            return replace(
                failure,
                rank=corrupt[0],
                kind="device",
                broken="device",
                summary=reason,
                is_shared=len(corrupt) > 1,
            )
        if attempt.blamed is not None:
            failure = replace(failure, step=attempt.blamed)
        # The other ranks of a restore raise an error that quotes the first one.
        text = f"{failure.error}\n{failure.message}"
        report = next((one for one in attempt.suspected if one.text in text), None)
        # A `suspect` is the part of unbroken that may have caused the error. A refusal is put down
        # to it only if a restart may leave that part out.
        may_step_down = report is not None and report.suspect.may_step_down
        kinds = ("script", "data", "refused") if may_step_down else ("script", "data")
        if report is not None and failure.kind in kinds:
            step = report.step or failure.step
            return replace(failure, step=step, suspect=report.suspect, way_out=report.way_out)
        is_aborted = (failure.rank, -signal.SIGABRT) in failure.codes
        skippable = attempt.skippable or (attempt.skippable_if_aborted if is_aborted else None)
        if skippable is not None and failure.kind in SKIPPABLE:
            return replace(failure, is_skippable=True, step=skippable)
        return failure

    def _is_new(self, progress: Progress) -> bool:
        """Return True if `progress` is about the present workers, and not about earlier ones."""
        return progress.generation is not None and (progress.run, progress.generation) != (
            self._before.run,
            self._before.generation,
        )
