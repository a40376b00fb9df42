"""Launch a job with `unbroken run`.

`start_job` returns the launcher at once, and `run_job` waits for its success or failure.
"""

import json
import os
import signal
import subprocess
from pathlib import Path
from typing import NamedTuple

from tests.rigs.paths import ROOT
from tests.rigs.warm import start_python

TIMEOUT_S = 280
"""Just below pytest's own limit, so that a job that hangs is reported with its output."""


class Ended(NamedTuple):
    """The exit code and the output of a process."""

    returncode: int
    stdout: str
    stderr: str

    @property
    def outcome(self):
        """The object that `--json` prints last."""
        return read_outcome(self.stdout)


def read_outcome(output):
    return json.loads(output.splitlines()[-1])


def fault_environment(faults, log=None):
    """Return the variables that inject `faults` at failpoints.

    Each one that strikes adds a line to the file `log`.
    """
    variables = {"UNBROKEN_FAULTS": json.dumps(list(faults))}
    if log is not None:
        variables["UNBROKEN_FAULT_LOG"] = str(log)
    return variables


def start_job(*args, ranks=None, faults=(), fault_log=None, env=None, folder=None, cwd=ROOT):
    """Start `unbroken run *args` as a warm process.

    `env` is added to this process's environment. `folder` gets its output.
    """
    flags = [] if ranks is None else ["--nproc-per-node", ranks]
    variables = fault_environment(faults, fault_log) if faults else {}
    return start_python(
        "-m",
        "unbroken",
        "run",
        *flags,
        *args,
        env=variables | dict(env or {}),
        folder=folder,
        cwd=cwd,
    )


def run_job(*args, code=0, timeout_s=TIMEOUT_S, **options):
    """Run a job to its end, and check its exit code unless `code` is None.

    The other arguments are those of `start_job`.
    """
    ended = finish(start_job(*args, **options), timeout_s)
    assert code in (None, ended.returncode), (
        f"exit code {ended.returncode}:\n{ended.stdout}\n{ended.stderr}"
    )
    return ended


def finish(process, timeout_s=150):
    """Wait for a process that leads a session. Kill its process group if it takes too long."""
    try:
        out, err = process.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        out, err = process.communicate()
        raise AssertionError(f"did not end within {timeout_s} s:\n{out}\n{err}") from None
    return Ended(process.returncode, out, err)


def processes_of(directory: Path) -> list[str]:
    """Command lines of live processes that name this folder."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                line = (
                    (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                )
                state = (entry / "stat").read_text().rsplit(")", 1)[1].split()[0]
            except (OSError, IndexError):
                continue
            if str(directory) in line and state not in ("Z", "X"):
                found.append(f"{entry.name} {line}")
    return found


def fault(action, rank, step, generation, at="step.forward"):
    return {"at": at, "step": step, "rank": rank, "generation": generation, "action": action}
