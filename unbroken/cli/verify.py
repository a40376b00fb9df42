"""`unbroken verify`: recompute every digest from stored bytes."""

from __future__ import annotations

import typer

from unbroken.cli.branches import selected_branches
from unbroken.cli.output import (
    DirArgument,
    JsonOption,
    LineagesOption,
    console,
    print_json,
    styled,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.journal.records import MAIN_LINEAGE


def command(
    directory: DirArgument, lineage: LineagesOption = None, as_json: JsonOption = False
) -> None:
    """Verify the checksums of all checkpoints.

    Reads all their data, including that of branches and of archived milestones. Exits with 1 if
    anything is damaged, or if an archive cannot be read.
    """
    from unbroken.checkpoint.archive import open_lineage as open_run
    from unbroken.checkpoint.reference import chosen_lineage

    folder, _ = chosen_lineage(directory, lineage or MAIN_LINEAGE)
    names = [one.lineage for one in selected_branches(directory, lineage) if one.folder == folder]
    with showing_progress("Verifying", as_json):
        report = open_run(folder, names[0]).verify(*names[1:])
    if as_json:
        print_json(report)
    else:
        for path, reason in report.bad:
            console().print(styled("bad", "red", f" {path}: {reason}"))
        for step, generation, reason in report.condemned:
            console().print(f"condemned: step {step} of generation {generation}: {reason}")
        verdict = styled("all good", "green") if report.ok else styled("damaged", "red")
        lossy = f" ({report.num_quantised} of them quantised)" if report.num_quantised else ""
        archived = f", {report.num_archived} of them archived" if report.num_archived else ""
        console().print(
            verdict + f": {report.num_checkpoints} checkpoints{lossy}{archived}, "
            f"{report.num_chunks} chunks"
        )
    raise typer.Exit(0 if report.ok else 1)
