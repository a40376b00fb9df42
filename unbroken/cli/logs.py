"""`unbroken logs`: send the metrics in a run's journals to a sink."""

from __future__ import annotations

from typing import Annotated

import typer

from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineageOption,
    print_line_or_json,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.journal.records import MAIN_LINEAGE

SinkOption = Annotated[
    str,
    typer.Option(
        metavar="SINK",
        help="jsonl, jsonl:FILE, tensorboard:DIR, wandb:PROJECT, mlflow:URI or swanlab:PROJECT.",
    ),
]


def command(
    directory: DirArgument,
    to: SinkOption = "jsonl",
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Send a run's metrics to a file or an experiment tracker.

    Writes the committed steps that the sink does not have yet. A new sink receives all of them.
    """
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.loggers.choose import targets
    from unbroken.loggers.feed import complete
    from unbroken.store.tiers.choose import named

    directory, lineage = chosen_lineage(directory, lineage)
    (target,) = targets(to)
    with showing_progress("Sending steps", as_json):
        before, now = complete(target, named(directory), lineage)
    print_line_or_json(
        f"{target}: wrote {now - before} steps after step {before}; now complete up to step {now}",
        {"sink": str(target), "held": before, "written": now - before, "holds": now},
        as_json,
    )
