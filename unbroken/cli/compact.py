"""`unbroken compact`: reclaim unused space in pack files."""

from __future__ import annotations

from unbroken.cli.branches import open_branch
from unbroken.cli.output import (
    DirArgument,
    DryRunOption,
    JsonOption,
    LineageOption,
    console,
    print_json,
)
from unbroken.cli.progress import showing_progress
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.readable.amounts import size


def command(
    directory: DirArgument,
    dry_run: DryRunOption = False,
    lineage: LineageOption = MAIN_LINEAGE,
    as_json: JsonOption = False,
) -> None:
    """Reclaim unused space in checkpoint files.

    Rewrites mostly unused files and shortens delta chains. Use it after `unbroken prune` if
    checkpoints are incremental or share data.

    No checkpoint is removed or changed. Refused while a run or Store is writing.
    """
    with showing_progress("Compacting", as_json):
        made = open_branch(directory, lineage).compact(dry_run=dry_run)
    if as_json:
        print_json(made)
        return
    if not made.num_packs:
        console().print("nothing to do: all files are at least half in use")
        return
    about = "would be rewritten" if dry_run else "rewritten"
    steps = ", ".join(map(str, made.steps)) or "none"
    console().print(
        f"{about}: {made.num_chunks} chunks copied, {made.num_whole} deltas stored in full; "
        f"affected checkpoints: {steps}"
    )
    freed = (
        "about " + size(made.freed_bytes) + " would be freed"
        if dry_run
        else size(made.freed_bytes) + " freed"
    )
    console().print(f"{made.num_packs} packs, {size(made.written_bytes)} written, {freed}")
