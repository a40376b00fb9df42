"""`unbroken repair`: restore damaged or missing files from a copy of the run."""

from __future__ import annotations

from typing import Annotated

import typer

from unbroken.cli.output import (
    DirArgument,
    DryRunOption,
    JsonOption,
    LineageOption,
    console,
    print_json,
    styled,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.readable.amounts import size


def command(
    directory: DirArgument,
    source: Annotated[
        str,
        typer.Option(
            "--from",
            metavar="URL",
            help="A copy of the run: s3://bucket/run or a folder.",
            show_default=False,
        ),
    ],
    dry_run: DryRunOption = False,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Restore damaged or missing checkpoint files from a copy.

    Packs and manifests are verified before they replace anything. Exits with 1 if damage remains.
    """
    from unbroken.checkpoint.reference import chosen_lineage
    from unbroken.checkpoint.sites import repair_place

    directory, lineage = chosen_lineage(directory, lineage)
    with showing_progress("Repairing", as_json):
        report = repair_place(directory, source, lineage, dry_run=dry_run)
    if as_json:
        print_json(report)
    else:
        done = "would be repaired" if dry_run else "repaired"
        for fault in report.faults:
            verdict = (
                styled("cannot be repaired", "red", f": {fault.why}")
                if fault.why
                else styled(done, "green")
            )
            console().print(f"{fault.path}: {fault.reason}:", verdict)
        named = {fault.path for fault in report.faults}
        for path, reason in report.bad:
            if path not in named:
                console().print(f"{path}: {reason}:", styled("cannot be repaired", "red"))
        verdict = styled("all good", "green") if report.ok else styled("damaged", "red")
        console().print(
            verdict
            + f": {len(report.faults)} objects were bad, {size(report.written_bytes)} written"
        )
        if report.left_out:
            console().print(
                f"Not checked: the archived {report.left_out}. `unbroken verify` reads them, "
                "and `unbroken repair` with the archive's URL repairs them from another copy."
            )
    raise typer.Exit(0 if report.ok else 1)
