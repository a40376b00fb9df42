"""`unbroken check`: test whether a script resumes to the same bits."""

from __future__ import annotations

from typing import Annotated

import typer

from unbroken.cli.output import JsonOption, console, print_json, say, styled
from unbroken.cli.progress import showing_progress
from unbroken.core.interpreter.floors import require_torch
from unbroken.core.launch.trial import EVENTS

ADVICE = {
    "lost-state": (
        "Two resumes agree with each other, so some state is not saved. Look for counters, "
        "iterators and generators that change during training, and name them in "
        "UNBROKEN_VARIABLES or extras=, or add them to the state that the script saves."
    ),
    "nondeterministic": (
        "Two resumes from one checkpoint differ too, and no lost state stands out from that noise. "
        "This is usual on GPUs. For equal bits, call "
        "torch.use_deterministic_algorithms(True), and seed every generator, including the one "
        "that builds or splits the dataset."
    ),
}
CARRIED = (
    "These variables are set before the loop and change in it, but are not saved: {}. Keep a "
    "prefetched batch in rank_extras=, and use it through that dict. For an iterator, pass its "
    "loader as loader= and use run.batches()."
)
UNSAVED_IF_ATTACHED = (
    "unbroken cannot save {}. Name that state in UNBROKEN_VARIABLES, or keep it in Python "
    "variables and attributes. See docs/attach.md#choose-what-is-saved."
)
HIDDEN_STATE = "some state that it cannot see, such as that in a file or a C extension"


def command(
    args: Annotated[
        list[str], typer.Argument(metavar="[torchrun flags] SCRIPT [ARGS]", show_default=False)
    ],
    steps: Annotated[
        int | None,
        typer.Option(
            min=2,
            metavar="N",
            help="Steps to train. The restart comes after half of them. Default: 8, and with "
            "--attach on through some epochs, evaluations and saves, for up to 2 minutes.",
        ),
    ] = None,
    scratch: Annotated[
        str | None, typer.Option(metavar="DIR", help="Where to put the temporary run folders.")
    ] = None,
    as_json: JsonOption = False,
) -> None:
    """Train a few steps with and without a restart, and name what differs.

    Exits with 1 if anything does.

    The script's run and checkpoint folders, copies and metric sinks are not changed. Other files
    that it writes are written, and with `--attach` compared and put back. A script that uses Store
    or DCP runs until it has saved twice.

    Give these options before `--attach` and any torchrun flags.
    """
    require_torch()
    from unbroken.training.check import check, has_attach_flag

    with showing_progress("Training", as_json):
        result = check(args, steps, say, scratch)
    if as_json:
        print_json(result)
    elif result.verdict == "exact":
        same = f"resumed from step {result.resumed_from}, same bits at step {result.last_step}"
        if result.reasons:
            console().print(
                styled("not verified", "yellow", f": {same}, but this may matter later:")
            )
            _print_reasons(result.reasons)
        else:
            console().print(styled("exact", "green", f": {same}"))
        if result.crossed:
            console().print(
                f"It went through {', '.join(map(EVENTS.__getitem__, result.crossed))}."
            )
        console().print("State that first matters later was not tested. Use --steps to go further.")
    else:
        difference = (
            ""
            if result.step is None
            else f": step {result.step} differs in {', '.join(result.variables)}"
        )
        console().print(styled(result.verdict, "red", difference))
        _print_reasons(result.reasons)
        for path in result.files:
            console().print(f"{path} differs", markup=False)
        if result.step is not None or result.files:  # otherwise the reasons say it all
            console().print(
                _advice(result.verdict, result.carried, is_attached=has_attach_flag(args))
            )
    raise typer.Exit(0 if result.verdict == "exact" and not result.reasons else 1)


def _print_reasons(reasons: list[str]) -> None:
    for reason in reasons:
        console().print(f"  {reason}")


def _advice(verdict: str, carried: list[str], *, is_attached: bool) -> str:
    if is_attached and verdict == "lost-state":
        return UNSAVED_IF_ATTACHED.format(", ".join(carried) or HIDDEN_STATE)
    return CARRIED.format(", ".join(carried)) if carried else ADVICE[verdict]
