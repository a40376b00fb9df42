"""`unbroken run`: start a training script like torchrun does, and start it again when a worker
dies.
"""

from __future__ import annotations

import contextlib
import gc
import signal
from collections.abc import Iterator
from pathlib import Path
from shlex import quote
from typing import TYPE_CHECKING, Annotated

import typer
from msgspec import structs

from unbroken.cli.disk_use import finished_lines
from unbroken.cli.output import errors_as_exit_codes, print_json, say_on_own_line
from unbroken.cli.planning import opened
from unbroken.core.errors import UnbrokenError
from unbroken.core.host.keyboard import Keyboard
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.log import print_refusal
from unbroken.core.ports import SystemClock, unix_time
from unbroken.core.scheduler.scheduler_job import describe_stop
from unbroken.diagnosis.causes import refusal_of
from unbroken.planner.quantities import duration

if TYPE_CHECKING:
    from unbroken.cluster.outcome import Outcome

PASS_EVERYTHING_ON = {"ignore_unknown_options": True, "allow_interspersed_args": False}
"""Pass all arguments to torchrun's parser, including `--help` and `--json`."""


NOTHING_ATTACHED = (
    "WARNING: the job has opened no run, so it had no snapshots. If no earlier warning says why: "
    "--attach needs a supported trainer or a PyTorch training loop, and a command that keeps "
    "PYTHONPATH when it sets it (PYTHONPATH=src:$PYTHONPATH). See docs/attach.md"
)


def command(
    args: Annotated[
        list[str] | None,
        typer.Argument(metavar="[torchrun flags] script [args]", show_default=False),
    ] = None,
) -> None:
    """Run a training command, and restart it after a failure.

    `--attach DIR -- COMMAND` protects an unchanged command, and resumes it from DIR. Takes all of
    torchrun's flags (`unbroken run --help` lists them) and `--json`, before the command or script.
    """
    keyboard = Keyboard()
    try:
        _run(args, keyboard)
    finally:
        keyboard.die_if_interrupted()


def _run(args: list[str] | None, keyboard: Keyboard) -> None:
    with errors_as_exit_codes(as_json="--json" in (args or [])):
        from unbroken.cluster import start
        from unbroken.training.config import require_valid_options, startup_variables_warning

        if strange := startup_variables_warning():
            say_on_own_line(strange)
        if any(word.partition("=")[0] == "--attach" for word in args or []):
            require_valid_options()
        outcome, wants_json = start(args or [], say_on_own_line)
    if keyboard.was_interrupted():
        outcome = structs.replace(outcome, exit_code=128 + signal.SIGINT, end_signal="SIGINT")
    if outcome.restarts:
        say_on_own_line(_summary(outcome))
    if (
        attachment_in_force()
        and outcome.directory is None
        and not (outcome.exit_code or outcome.end_signal or outcome.is_spare)
    ):
        say_on_own_line(NOTHING_ATTACHED)
    if wants_json:
        print_json(outcome)
    for line in _closing_lines(outcome):
        say_on_own_line(line)
    if (
        outcome.directory
        and outcome.node_index == 0
        and not (outcome.exit_code or outcome.end_signal)
    ):
        for line in finished_lines(outcome.directory):
            say_on_own_line(line)
    if outcome.unprotected is not None:
        say_on_own_line(f"WARNING: {outcome.unprotected}")
    # Spare the exit its collection of torch's objects, which would take a second of a stop's grace
    # period. Nothing here needs a destructor.
    gc.freeze()
    raise typer.Exit(outcome.exit_code)


def _closing_lines(outcome: Outcome) -> Iterator[str]:
    """Say why the job has not finished. The workers' own output may be in a file, or far above."""
    last = outcome.failures[-1] if outcome.has_failed and outcome.failures else None
    is_refusal = last is not None and last.kind == "refused"
    reason = outcome.reason
    if outcome.gave_up is not None and outcome.gave_up.cause is not None and not is_refusal:
        yield f"{outcome.gave_up.cause.text} {outcome.gave_up.remedy}"
    if refusal := refusal_of(last):
        print_refusal(refusal)  # it may be another node's
    elif last is not None and last.message:
        whose = f" of rank {last.rank}" if last.rank >= 0 else ""
        yield f"the full error{whose}:\n{last.message}"
    if last is not None and is_refusal and (refusal or last.message):
        reason = reason.replace(last.error, "that error")  # it would quote the beginning again
    if outcome.end_signal and outcome.committed is not None and not outcome.has_failed:
        yield describe_stop(outcome.committed)
    elif outcome.exit_code or outcome.end_signal:
        has_logs = outcome.has_failed and outcome.log_dir
        yield f"{reason} (logs: {outcome.log_dir})" if has_logs else reason


def _summary(outcome: Outcome) -> str:
    """Describe this launch's failures and lost time.

    The journal is not read after a signal, when the job must end quickly.
    """
    from unbroken.reporting.launches import FOLDER
    from unbroken.reporting.ledger import read_ledger

    restarts = (
        f"{outcome.restarts} restart{'s' * (outcome.restarts != 1)} in {duration(outcome.seconds)}"
    )
    if outcome.directory is None:
        if outcome.log_dir is not None and Path(outcome.log_dir, FOLDER).is_dir():
            return f"{restarts}; see `unbroken report {quote(str(outcome.log_dir))}`"
        return f"{restarts}; pass --log-dir DIR to see the lost time with `unbroken report DIR`"
    failed_runs = {failure.run.rpartition("@")[0] for failure in outcome.failures if failure.run}
    earlier = sorted(failed_runs - {outcome.directory})  # the last one's ledger lacks them
    see = f"see `unbroken report {quote(earlier[0] if earlier else outcome.directory)}`"
    if not (earlier or outcome.end_signal or outcome.exit_code):
        with (
            contextlib.suppress(UnbrokenError, OSError, ValueError),
            opened(outcome.directory) as repository,
        ):
            ledger = read_ledger(repository, since_s=unix_time(SystemClock()) - outcome.seconds)
            if ledger.incidents:  # it lacks a failure before the run was opened
                return f"{ledger.summary()}; {see}"
    return f"{restarts}; {see}"
