"""Run the `unbroken` command in the test process."""

import contextlib
import io
import os
import subprocess
import sys
from unittest import mock

from unbroken.cli.app import main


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
