"""Runs of tests/scripts/torture.py, plain or under the launcher, and what came of them."""

from __future__ import annotations

import json
import os
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from tests.rigs.ranks import run_ranks
from tests.rigs.warm import WarmProcess, unbroken_run

SCRIPT = "tests/scripts/torture.py"
ROOT = Path(__file__).resolve().parents[2]


def reference(directory: Path, steps: int, *, ranks: int = 1, seed: int = 1, **env: str) -> dict[str, Any]:
    """An uninterrupted run of plain processes; rank 0's last line of output."""
    out = run_ranks([str(ROOT / SCRIPT), str(directory), str(steps), str(seed)], ranks, env)
    return json.loads(out[0].splitlines()[-1])


def launch(directory: Path, steps: int, *, ranks: int, seed: int = 1, faults: Sequence[Mapping[str, Any]] = (), **env: str) -> WarmProcess:
    """The same under `unbroken run`, with faults."""
    if faults:
        env |= {"UNBROKEN_FAULTS": json.dumps(list(faults)), "UNBROKEN_FAULT_LOG": f"{directory}.faults"}
    return unbroken_run("--nproc-per-node", str(ranks), ROOT / SCRIPT, directory, str(steps), str(seed), env=env)


def finish(process: subprocess.Popen[str] | WarmProcess, timeout_s: float = 150) -> tuple[int, str, str]:
    """Exit code, standard output and error. Kills the whole session when it takes too long."""
    try:
        out, err = process.communicate(timeout=timeout_s)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        out, err = process.communicate()
        raise AssertionError(f"did not end within {timeout_s} s:\n{out}\n{err}") from None
    return process.returncode, out, err


def processes_of(directory: Path) -> list[str]:
    """Command lines of live processes that name this folder."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
                state = (entry / "stat").read_text().rsplit(")", 1)[1].split()[0]
            except (OSError, IndexError):
                continue
            if str(directory) in line and state not in ("Z", "X"):
                found.append(f"{entry.name} {line}")
    return found


def journal(directory: Path) -> list[dict[str, Any]]:
    """All records of all journals, in order; a torn last line is left out."""
    found = []
    for path in sorted((directory / "runs/main/journal").glob("*.jsonl")):
        for line in path.read_bytes().split(b"\n")[1:-1]:
            found.append(json.loads(line)["record"])
    return found
