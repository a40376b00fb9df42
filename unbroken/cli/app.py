"""The `unbroken` command and its subcommands."""

from __future__ import annotations

import inspect
import io
import re
import sys
from collections.abc import Callable
from typing import Annotated, Any

import typer
from typer.core import TyperArgument, TyperGroup

import unbroken
from unbroken.cli import (
    branch,
    certify,
    check,
    compact,
    dashboard,
    diff,
    doctor,
    drain,
    export,
    health,
    import_source,
    leave,
    live_job,
    logs,
    ls,
    materialize,
    plan,
    preflight,
    prune,
    quantise,
    repair,
    report,
    run,
    show,
    simulate,
    sites,
    status,
    verify,
)
from unbroken.cli.demo import command as demo
from unbroken.cli.output import fail, with_exit_codes
from unbroken.cli.selftest import command as selftest

COMMANDS: dict[str, dict[str, Callable[..., None]]] = {
    "For your job": {
        "run": run.command,
        "check": check.command,
        "status": status.command,
        "report": report.command,
        "stop": live_job.stop,
        "save": live_job.save,
        "ls": ls.command,
        "rollback": live_job.rollback,
        "export": export.command,
        "leave": leave.command,
        "prune": prune.command,
        "doctor": doctor.command,
    },
    "See more": {
        "dashboard": dashboard.command,
        "logs": logs.command,
        "certify": certify.command,
        "demo": demo.command,
    },
    "Work with checkpoints": {
        "show": show.command,
        "diff": diff.command,
        "branch": branch.command,
        "import": import_source.command,
        "materialize": materialize.command,
    },
    "Maintain the storage": {
        "verify": verify.command,
        "repair": repair.command,
        "compact": compact.command,
        "quantise": quantise.command,
        "replicate": sites.replicate,
        "failover": sites.failover,
    },
    "Run a cluster": {
        "preflight": preflight.command,
        "selftest": selftest.command,
        "drain": drain.command,
        "plan": plan.command,
        "simulate": simulate.command,
    },
}
"""Subcommands by their heading in `--help`."""

_SETTINGS: dict[str, dict[str, Any]] = {
    "run": {"context_settings": run.PASS_EVERYTHING_ON, "add_help_option": False},
    "preflight": {"context_settings": {"ignore_unknown_options": True}},
    "check": {"context_settings": run.PASS_EVERYTHING_ON},
    "leave": {"context_settings": run.PASS_EVERYTHING_ON},
}


class _Commands(TyperGroup):
    """The top command, which prepares the help of all others."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        _tidy_help(self)


def _tidy_help(command: Any) -> None:
    """typer keeps the line ends of docstrings, and shows Python types such as `<bool>`."""
    command.help = re.sub(r"(?<=\S)\n(?=\S)", " ", inspect.cleandoc(command.help or ""))
    for parameter in command.get_params(command.context_class(command)):
        if isinstance(parameter, TyperArgument) or parameter.is_flag:
            parameter.display_type_rich = lambda ctx: None
    for inner in getattr(command, "commands", {}).values():
        _tidy_help(inner)


app = typer.Typer(
    name="unbroken",
    cls=_Commands,
    epilog=(
        "Exit codes: 0 ok, 1 the check found a problem, 2 usage, 3 no usable checkpoint, 4 "
        "refused, 5 gave up."
    ),
    add_completion=False,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
)
for _heading, _commands in COMMANDS.items():
    for _name, _command in _commands.items():
        app.command(_name, rich_help_panel=_heading, **_SETTINGS.get(_name, {}))(
            with_exit_codes(_command)
        )
app.add_typer(health.app, name="health", rich_help_panel="Run a cluster")


def _print_version(wanted: bool) -> None:
    if wanted:
        print(f"unbroken {unbroken.__version__}")
        raise typer.Exit


@app.callback()
def options(
    version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Print the version and exit."
        ),
    ] = False,
) -> None:
    """unbroken run --attach DIR -- COMMAND

    Run your training command unchanged. It restarts after a failure, and resumes from DIR.
    """


def main() -> None:
    """Run the `unbroken` command. With --json, usage errors are also printed as JSON."""
    if isinstance(sys.stdout, io.TextIOWrapper):  # the locale may lack a character of the output
        sys.stdout.reconfigure(errors="backslashreplace")
    if "--json" not in sys.argv[1:]:
        app()
        return
    try:
        code = app(standalone_mode=False)
    except typer.Abort:
        sys.exit(1)
    except Exception as error:  # raised again, unless it is a usage error
        # The module of click's UsageError depends on typer's version.
        text = getattr(error, "format_message", None)
        if text is None:
            raise
        raise SystemExit(fail("UsageError", text(), 2, as_json=True)) from None
    sys.exit(code if isinstance(code, int) else 0)
