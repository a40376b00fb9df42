"""Keep a shell script that starts again from clearing, or refusing, the folder that now holds its
results.

    python -m unbroken.worker.record.shell_tools RECORD TOOL [args]

It stands in for `rm` and `mkdir` until the run is open again, and passes on all operands that
training has not written to.
"""

from __future__ import annotations

import os
import shlex
import shutil
import sys
from pathlib import Path

from unbroken.core.ports import environment
from unbroken.worker.link import Ask, tell
from unbroken.worker.record.entries import Appended, Output
from unbroken.worker.record.storage import Storage

TOOLS = ("rm", "mkdir")


def put_on_path(record: Path) -> None:
    """Make the processes that this one starts find the stand-ins first.

    `record` has the private records of all programs.
    """
    folder = record / "bin"
    folder.mkdir(parents=True, exist_ok=True)
    for tool in TOOLS:
        if real := shutil.which(tool):
            command = shlex.join([sys.executable, "-m", __name__, str(record), real])
            (folder / tool).write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            (folder / tool).chmod(0o700)
    os.environ["PATH"] = os.pathsep.join([str(folder), environment("PATH")])


def without_results(record: Path, arguments: list[str]) -> list[str]:
    """Return the arguments without the existing paths that are, or hold, something that was written
    after the set-up.
    """
    entries = [
        line.entry
        for program in record.iterdir()
        for line in Storage(program, "", "", 0).read_private()
    ]
    results = {
        entry.path + os.sep
        for entry in entries
        if isinstance(entry, Output | Appended) and entry.phase
    }

    def holds_result(word: str) -> bool:
        inside = os.path.abspath(word) + os.sep
        return os.path.lexists(word) and any(result.startswith(inside) for result in results)

    return [word for word in arguments if not holds_result(word)]


def main(record: str, tool: str, *given: str) -> None:
    arguments = list(given)
    launch = tell(Ask())
    if launch is not None and launch.awaited:
        arguments = without_results(Path(record), arguments)
    has_work = len(arguments) == len(given) or any(not word.startswith("-") for word in arguments)
    if has_work:
        os.execv(tool, [os.path.basename(tool), *arguments])


if __name__ == "__main__":
    main(*sys.argv[1:])
