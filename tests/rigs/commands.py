"""Run the `unbroken` command in the test process."""

import contextlib
import io
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any
from unittest import mock

from typer.testing import CliRunner

from tests.rigs.paths import ROOT
from unbroken.cli.app import app, main


def run_command(*args, cwd="."):
    """Return what `subprocess.run(["unbroken", *args])` would."""
    out, err, code = io.StringIO(), io.StringIO(), 0
    with (
        mock.patch.object(sys, "argv", ["unbroken", *map(str, args)]),
        mock.patch.dict(os.environ, COLUMNS="200"),
        contextlib.chdir(cwd),
        contextlib.redirect_stdout(out),
        contextlib.redirect_stderr(err),
    ):
        try:
            main()
        except SystemExit as end:
            code = end.code or 0
    return subprocess.CompletedProcess(args, code, out.getvalue(), err.getvalue())


def is_saved_everywhere(folder, step, ranks):
    """Return True if the step is committed and all its ranks have a copy on a peer."""
    clocks = json.loads(CliRunner().invoke(app, ["show", str(folder), "--clock", "--json"]).stdout)
    found = [
        (one["first_rank"], one["last_rank"], one["step"])
        for name in ("memory", "peer", "checkpoint")
        for one in clocks[name]
    ]
    return found == [(0, ranks - 1, step)] * 3


def run_checked(
    *args: str | Path, code: int = 0, cwd: Path | None = None
) -> subprocess.CompletedProcess[str]:
    done = run_command(*args, cwd=cwd or ROOT)
    assert done.returncode == code, f"exit code {done.returncode}\n{done.stdout}\n{done.stderr}"
    return done


def json_of(*args: str | Path, code: int = 0) -> Any:
    done = run_checked(*args, "--json", code=code)
    assert done.stdout.count("\n") == 1, "one document on one line"
    return json.loads(done.stdout)
