"""Arguments, terminal output, JSON output and error handling shared by all commands."""

from __future__ import annotations

import codecs
import functools
import json
import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Annotated, Any, TypeVar

import msgspec
import typer
from rich.console import Console
from rich.table import Table
from rich.text import Text

from unbroken.cli.other_trainings import describe_other_trainings
from unbroken.core.errors import MissingExtra, UnbrokenError
from unbroken.core.launch.attachment import attachment_in_force
from unbroken.core.log import start_own_line, terminal_safe
from unbroken.core.options.intervals import to_seconds_or_number
from unbroken.core.readable.error_text import encodable


def mention_other_trainings(context: typer.Context, reference: str | None) -> str | None:
    """Name the other runs of this run's command, and a newer run beside it. Return `reference`.

    Use it as the `callback` of each parameter that names an existing run.
    """
    # A hint must not fail a command. The command itself reports a run that it cannot read.
    with suppress(Exception):
        line = describe_other_trainings(reference) if reference else ""
        if line and line != context.meta.get("other_trainings"):  # `diff` may name a run twice
            context.meta["other_trainings"] = line
            say(line)
    return reference


T = TypeVar("T")
JsonOption = Annotated[bool, typer.Option("--json", help="Print the result as one JSON document.")]
DirArgument = Annotated[
    str,
    typer.Argument(
        metavar="DIR",
        help="Run folder or URL (s3://bucket/run). DIR@NAME selects a branch.",
        callback=mention_other_trainings,
        show_default=False,
    ),
]
LineageOption = Annotated[str, typer.Option("--lineage", metavar="NAME", help="Branch to use.")]
LineagesOption = Annotated[
    str | None,
    typer.Option(
        "--lineage",
        metavar="NAME",
        help="Branch to use. Default: all branches.",
        show_default=False,
    ),
]
StepOption = Annotated[
    int | None,
    typer.Option(
        "--step",
        min=0,
        metavar="STEP",
        help="Step of the checkpoint. Default: the newest.",
        show_default=False,
    ),
]
DryRunOption = Annotated[
    bool, typer.Option("--dry-run", help="Show what would be done, and change nothing.")
]

PIPE_COLUMNS = 4096
"""Width used for pipes and files, where lines must not be truncated."""


_NON_ASCII = re.compile(r"[^\x00-\x7f]+")


def seconds(option: str, text: str, *, at_most_h: int = 480, allow_zero: bool = False) -> float:
    """Parse the value of a TIME option: a duration such as "5min", or a number of seconds.

    Raises ValueError otherwise.
    """
    with suppress(ValueError):
        value = to_seconds_or_number(text)
        if (value or allow_zero) and value <= at_most_h * 3600:
            return value
    raise ValueError(
        f"{option} {text[:80]!r} must be a positive time of at most {at_most_h}h, such as 30s, "
        "5min or 1h."
    )


class _LiteralConsole(Console):
    def render_str(self, text: str, **options: Any) -> Text:
        return super().render_str(terminal_safe(text), **options)


def console() -> Console:
    """Return a console for standard output that prints strings and table cells literally.

    Use `styled` for colour.
    """
    width = None if sys.stdout.isatty() else PIPE_COLUMNS
    return _LiteralConsole(markup=False, emoji=False, highlight=False, soft_wrap=True, width=width)


def styled(label: str, style: str, rest: str = "") -> Text:
    """Return `label` in a rich style such as "red", followed by unstyled text."""
    return Text.assemble((terminal_safe(label), style), terminal_safe(rest))


def table_of(
    header: Sequence[str], rows: Iterable[Sequence[str | Text]], *, pad_edge: bool = True
) -> Table:
    """Return a table without borders. An empty `header` is not shown."""
    table = Table(*header, box=None, show_header=bool(header), pad_edge=pad_edge)
    for row in rows:
        table.add_row(*row)
    return table


def print_rows(rows: Sequence[Sequence[str]]) -> None:
    """Print a table whose first row is the header, after an empty line.

    Prints nothing if there is no other row.
    """
    if len(rows) > 1:
        console().print("", table_of(rows[0], rows[1:], pad_edge=False))


def print_result(result: T, print_text: Callable[[T], None], as_json: bool) -> None:
    """Print a command's result as JSON, or else with `print_text`."""
    (print_json if as_json else print_text)(result)


def print_line_or_json(line: str, result: object, as_json: bool) -> None:
    """Like `print_result`, for a result that one line describes."""
    print_result(result, lambda _: console().print(line), as_json)


def say(line: str) -> None:
    """Print a status line to standard error."""
    print(f"unbroken: {terminal_safe(line)}", file=sys.stderr, flush=True)


def say_on_own_line(line: str) -> None:
    """Like `say`, where a worker may have left a progress bar."""
    start_own_line(expects_bar=attachment_in_force() is not None)
    say(line)


def print_json(value: Any) -> None:
    """Print one line of JSON. Records become objects."""
    try:
        text = msgspec.json.encode(value).decode()
    except UnicodeEncodeError:
        text = msgspec.json.encode(_as_unicode(msgspec.to_builtins(value))).decode()
    if not codecs.lookup(getattr(sys.stdout, "encoding", None) or "utf-8").name.startswith("utf"):
        text = _NON_ASCII.sub(lambda match: json.dumps(match[0])[1:-1], text)
    print(text, flush=True)


def _as_unicode(value: Any) -> Any:
    """Read as UTF-8 the bytes of paths, arguments and variables that the locale could
    not decode.
    """
    if isinstance(value, str):
        return value.encode(errors="surrogateescape").decode(errors="replace")
    if isinstance(value, dict):
        return {_as_unicode(key): _as_unicode(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_as_unicode(item) for item in value]
    return value


@contextmanager
def errors_as_exit_codes(as_json: bool) -> Iterator[None]:
    """Report expected errors without a traceback.

    Exit with the error's own code, or with 2 for a usage error.
    """
    try:
        yield
    except UnbrokenError as error:
        raise _fail(error, error.exit_code, as_json) from error
    except UnicodeEncodeError as error:  # not the whole text, which may be a secret's
        is_utf8 = sys.getfilesystemencoding() == "utf-8"
        problem = "is not UTF-8" if is_utf8 else "is not readable in this locale: set PYTHONUTF8=1"
        text = f"an argument, a path or an environment variable {problem}"
        raise typer.Exit(fail(type(error).__name__, text, 2, as_json=as_json)) from error
    except (ValueError, msgspec.DecodeError, MissingExtra) as error:
        raise _fail(error, 2, as_json) from error
    except ModuleNotFoundError as error:
        if error.name != "torch":
            raise
        raise _fail(MissingExtra("torch", "torch"), 2, as_json) from error
    except BrokenPipeError:
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        raise typer.Exit(141) from None
    except OSError as error:
        raise _fail(error, 1, as_json) from error


def with_exit_codes(command: Callable[..., None]) -> Callable[..., None]:
    """Apply `errors_as_exit_codes` to a whole command. Every command is registered with this."""

    @functools.wraps(command)
    def reporting(**options: Any) -> None:
        with errors_as_exit_codes(options.get("as_json", False)):
            command(**options)

    return reporting


def fail(kind: str, text: str, code: int, *, as_json: bool) -> int:
    """Report an error on standard error, and as JSON if requested. Return `code`."""
    if as_json:
        print_json(
            {
                "error": {
                    "kind": kind,
                    "text": encodable(text),
                    "exit_code": code,
                }
            }
        )
    say_on_own_line(f"ERROR: {text}")
    return code


def _fail(error: Exception, code: int, as_json: bool) -> typer.Exit:
    return typer.Exit(fail(type(error).__name__, str(error), code, as_json=as_json))
