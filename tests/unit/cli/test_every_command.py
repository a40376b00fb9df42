"""What holds for the output of every command."""

import re
from itertools import pairwise

import pytest
import typer

from tests.rigs.commands import run_command
from unbroken.cli.app import app


def commands(command, words=()):
    yield words
    for name, inner in getattr(command, "commands", {}).items():
        yield from commands(inner, (*words, name))


ALL = list(commands(typer.main.get_command(app)))
COLUMNS = 200  # those of `run_command`


def has_broken_line(text):
    """Return True if a line ends within a sentence, although the next word would fit."""
    rows = [line.strip("│ ") for line in text.splitlines()]
    lines = [line.rstrip("│ ") for line in text.splitlines()]
    return any(
        re.search(r"[\w,`]$", line)
        and re.match(r"[\w`/-]+[ .]?(?! )", row)
        and not re.match(r"\S+( \S+)?  |-|Usage", row)
        and len(line) + len(row.split()[0]) < COLUMNS - 10
        for (line, _), (_, row) in pairwise(zip(lines, rows, strict=True))
    )


@pytest.mark.parametrize("words", ALL, ids=" ".join)
def test_help_has_no_broken_line_and_no_python_type(words):
    done = run_command(*words, "--help")
    assert done.returncode == 0 and "unbroken" in done.stdout
    assert not re.search(r"<(bool|str|list)", done.stdout)
    # The options of `run` are laid out by argparse.
    assert words == ("run",) or not has_broken_line(done.stdout), done.stdout
