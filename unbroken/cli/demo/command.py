"""`unbroken demo`: train through faults, and certify the result."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated

import typer

from unbroken.cli.output import JsonOption, console, print_json, say, styled
from unbroken.cli.progress import Display, showing_progress
from unbroken.core.errors import MissingExtra
from unbroken.core.interpreter.floors import require_torch
from unbroken.core.readable import progress

if TYPE_CHECKING:
    from unbroken.cli.demo.narrator import Told

SIGNS = {"strike": ("✕", "red"), "bad": ("!", "red"), "good": ("✓", "green")}


def command(
    directory: Annotated[
        str, typer.Option("--dir", metavar="DIR", help="Where to write; must be empty or missing.")
    ] = "demo-run",
    seed: Annotated[
        int, typer.Option(min=0, metavar="N", help="Seed of the data, the model and the faults.")
    ] = 0,
    ranks: Annotated[int, typer.Option(min=2, max=4, metavar="N", help="Training processes.")] = 3,
    policy: Annotated[
        str,
        typer.Option(
            metavar="NAME",
            help="The recovery policy: barrier, async or shadow. The last two use a loop with Run.",
        ),
    ] = "barrier",
    as_json: JsonOption = False,
) -> None:
    """Attach to a small GPT's script, train through seven kinds of fault, and certify that the
    result has the plain command's bits.
    """
    if find_spec("torch") is None:  # only the demo's child processes import it
        raise MissingExtra("torch", "torch")
    require_torch()
    from unbroken.cli.demo.main import DemoResult, run_demo
    from unbroken.cli.demo.policies import PolicyDemoResult, run_policy_demo
    from unbroken.core.options.policy_options import POLICIES

    if (name := policy.lower()) not in POLICIES:
        raise ValueError(f"--policy {policy!r}: choose one of {', '.join(POLICIES)}")

    def run(tell: Callable[[Told], None]) -> DemoResult | PolicyDemoResult:
        return (
            run_demo(directory, seed, ranks, tell)
            if name == "barrier"
            else run_policy_demo(directory, seed, ranks, name, tell)
        )

    if as_json:
        result = run(_say)
        print_json(result)
    else:
        with showing_progress("Starting", as_json) as display:
            result = run(lambda told: _show(told, display))
    raise typer.Exit(0 if result.certified else 1)


def _say(told: Told) -> None:
    if told.kind != "progress":
        say(told.text)


def _show(told: Told, display: Display) -> None:
    if told.kind == "progress":
        progress.begin(told.text)
        return
    with display.hidden():
        if told.kind == "act":
            console().print(styled(f"\n{told.text}", "bold"))
        elif told.kind in SIGNS:
            sign, style = SIGNS[told.kind]
            console().print(styled(f"   {sign} ", style, told.text))
        else:
            console().print(f"   {told.text}")
