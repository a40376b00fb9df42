"""Run a benchmark, and write its result to bench/results/NAME.json with the commit that it
measured.

    python -m bench.record NAME [MODULE [ARGUMENTS]]

The module is named without its group, and defaults to NAME. A benchmark that fails prints its
output and leaves the published file alone.
"""

from __future__ import annotations

import contextlib
import json
import re
import subprocess
import sys
from pathlib import Path

CHECKOUT = Path(__file__).parents[1]


def git(*arguments: str) -> str:
    return subprocess.run(
        ["git", *arguments], cwd=CHECKOUT, stdout=subprocess.PIPE, text=True, check=True
    ).stdout.strip()


def current_commit() -> str:
    """Return the checkout's commit, followed by "-dirty" if a Python file differs from it."""
    commit = git("rev-parse", "--short=8", "HEAD")
    if git("status", "--porcelain", "--", "*.py"):
        return f"{commit}-dirty"
    return commit


def with_commit(output: str, commit: str) -> dict | list[dict]:
    """Return the JSON that ends a benchmark's output, with the commit in each of its results."""
    for start in re.finditer(r"^[\[{]", output, re.MULTILINE):
        with contextlib.suppress(json.JSONDecodeError):
            found = json.loads(output[start.start() :])
            if isinstance(found, list):
                return [{"commit": commit, **result} for result in found]
            return {"commit": commit, **found}
    raise ValueError("the benchmark's output does not end with JSON")


def module_of(name: str) -> str:
    """Return the full name of a benchmark, which is in one of the groups."""
    for path in (*CHECKOUT.glob(f"bench/*/{name}.py"), *CHECKOUT.glob(f"bench/*/{name}")):
        return f"bench.{path.parent.name}.{name}"
    sys.exit(f"There is no benchmark {name!r}. bench/README.md lists them")


def record(name: str, module: str = "", *arguments: str) -> None:
    commit = current_commit()
    command = [sys.executable, "-W", "ignore", "-m", module_of(module or name), *arguments]
    done = subprocess.run(command, cwd=CHECKOUT, stdout=subprocess.PIPE, text=True, check=False)
    print(done.stdout, end="", flush=True)
    if done.returncode:
        sys.exit(done.returncode)
    result = with_commit(done.stdout, commit)
    (CHECKOUT / "bench/results" / f"{name}.json").write_text(json.dumps(result, indent=1) + "\n")


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    record(*sys.argv[1:])
