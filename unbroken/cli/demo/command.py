"""`unbroken demo`: train, kill, continue, prove."""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from typing import TYPE_CHECKING, Annotated

import typer
from rich.markup import escape

from unbroken.cli.output import JsonOption, console, errors_as_exit_codes, print_json, say
from unbroken.core.errors import MissingExtra
from unbroken.core.ports import SystemClock

if TYPE_CHECKING:
    from rich.console import Console
    from rich.status import Status

    from unbroken.cli.demo.narrator import Told

STYLES = {"save": "dim", "strike": "red", "bad": "red", "start": "cyan", "good": "green"}
SIGNS = {"save": "·", "strike": "✕", "bad": "!", "start": "▶", "good": "✓"}


def command(
    directory: Annotated[str, typer.Option("--dir", metavar="DIR", help="Where to write; must be empty or missing.")] = "demo-run",
    seed: Annotated[int, typer.Option(min=0, help="Of the data, the model and the moments of the faults.")] = 0,
    ranks: Annotated[int, typer.Option(min=2, max=4, help="Training processes.")] = 3,
    policy: Annotated[str, typer.Option(metavar="NAME", help="The recovery policy: barrier, async or shadow.")] = "barrier",
    as_json: JsonOption = False,
) -> None:
    """Train a small GPT, kill it again and again, and prove that the result has the same bits as without faults."""
    with errors_as_exit_codes(as_json):
        if find_spec("torch") is None:  # only the demo's child processes import it
            raise MissingExtra("torch", "torch")
        from unbroken.cli.demo.main import DemoResult, run_demo
        from unbroken.cli.demo.policies import PolicyDemoResult, run_policy_demo
        from unbroken.cluster.policy_options import POLICIES

        if (name := policy.lower()) not in POLICIES:
            raise ValueError(f"--policy {policy!r}: choose one of {', '.join(POLICIES)}")

        def run(tell: Callable[[Told], None]) -> DemoResult | PolicyDemoResult:
            return run_demo(directory, seed, ranks, tell) if name == "barrier" else run_policy_demo(directory, seed, ranks, name, tell)

        if as_json:
            result = run(_say)
            print_json(result)
        else:
            people = console()
            with people.status("") as status:
                result = run(_show(people, status))
    raise typer.Exit(0 if result.certified else 1)


def _say(told: Told) -> None:
    if told.kind != "progress":
        say(told.text)


def _show(people: Console, status: Status) -> Callable[[Told], None]:
    """Return a callback that prints lines with the elapsed time and, on a terminal, a progress line below them."""
    clock = SystemClock()
    begin_s = clock.monotonic()

    def show(told: Told) -> None:
        if told.kind == "progress":
            status.update(f"[dim]{escape(told.text)}[/dim]")
            return
        if told.kind in ("act", "strike"):
            status.update("[dim]…[/dim]")
        elapsed_s = int(clock.monotonic() - begin_s)
        clock_time = f"[dim]{elapsed_s // 60}:{elapsed_s % 60:02d}[/dim]"
        if told.kind == "act":
            people.print(f"\n{clock_time} [bold]{escape(told.text)}[/bold]", markup=True)
        else:
            sign, style = SIGNS.get(told.kind, " "), STYLES.get(told.kind, "default")
            people.print(f"{clock_time}  [{style}]{sign} {escape(told.text)}[/{style}]", markup=True)

    return show
