"""Jobs whose ranks are forked from one process that has imported an engine, since importing one
takes longer than training.

Engines are installed in a folder that only their rigs see: see CONTRIBUTING.md. A rig ends with
`serve(train)`: `train(folder, **options)` is called on every rank, and what it returns on rank 0
comes back to the test.
"""

from __future__ import annotations

import gc
import importlib.util
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from torch.nn.modules.module import register_module_forward_hook

from tests.rigs.paths import ROOT
from tests.rigs.ports import reserve_port
from tests.rigs.recovery_settings import PINNED_RECOVERY, recovery_settings
from tests.rigs.waiting import wait_until
from unbroken.core import ports
from unbroken.integrations.dcp import latest
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier
from unbroken.training.config import configure
from unbroken.training.own_loops import own_data

ENGINES = Path(sys.prefix) / "engines"
QUANTISERS = Path(sys.prefix) / "quantisers"
PLUGINS = Path(sys.prefix) / "plugins"

ANSWER = "answer: "
"""Tells a job's result from what an engine prints while it is imported."""


def engine(package: str) -> str:
    """The search path of a process that imports this engine; without it the test is skipped, in CI
    it fails.
    """
    folder = {"torchao": QUANTISERS, "bitsandbytes": QUANTISERS, "mmengine": PLUGINS}.get(
        package, ENGINES
    )
    if not (folder / package).exists() and importlib.util.find_spec(package) is None:
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up(
            f"{package} is not installed: `make test-all` does it, from tests/{folder.name}.txt"
        )
    return os.pathsep.join(filter(None, [str(folder), os.environ.get("PYTHONPATH")]))


def oldest_engine(package: str) -> str:
    """Like `engine`, with the oldest supported version first on the path."""
    folder = ENGINES.with_name("oldest")
    if not (folder / package).exists():
        give_up = pytest.fail if os.environ.get("CI") else pytest.skip
        give_up(f"the oldest {package} is not installed: `make test-kills` does it")
    return os.pathsep.join([str(folder), engine(package)])


class Jobs:
    """The test's end of `tests/scripts/{rig}.py`, which needs an engine's package."""

    def __init__(self, rig: str, package: str, **environment: str) -> None:
        # Several tests share this process, so each job brings its own test's settings.
        inherited = {name: os.environ[name] for name in os.environ.keys() - PINNED_RECOVERY}
        self._process = subprocess.Popen(
            [sys.executable, "-W", "ignore", "-m", f"tests.scripts.{rig}"],
            env=inherited | {"PYTHONPATH": engine(package)} | environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=ROOT,
        )
        self._unanswered = 0

    def run(
        self, folder: Path, num_ranks: int, kill: tuple[Any, ...] | None = None, **options: Any
    ) -> str | None:
        """Return the result of rank 0, or None if a rank failed.

        `kill=(rank, n)` kills that rank at its n-th forward pass or failpoint. A third element
        counts only "forward" or one failpoint.
        """
        assert self._process.stdin is not None and self._process.stdout is not None
        print(
            json.dumps([str(folder), num_ranks, kill, options, recovery_settings()]),
            file=self._process.stdin,
            flush=True,
        )
        self._unanswered += 1
        while self._unanswered:  # a test that timed out has left its answer behind
            answer = next(line for line in self._process.stdout if line.startswith(ANSWER))
            found: str | None = json.loads(answer.removeprefix(ANSWER))
            self._unanswered -= 1
        return found

    def run_killed(
        self, folder: Path, num_ranks: int, seed: int, last: int, **options: Any
    ) -> str | None:
        """Killed three times within the first `last` moments of a rank, drawn from `seed`; then to
        the end.
        """
        chance = random.Random(seed)
        for _ in range(3):
            assert (
                self.run(
                    folder,
                    num_ranks,
                    (chance.randrange(num_ranks), chance.randrange(1, last)),
                    **options,
                )
                is None
            )
        return self.run(folder, num_ranks, **options)

    def check_memory_snapshots(self, folder: Path, inside: str = "", **options: Any) -> None:
        """Kill a job of 3 ranks twice, and compare it with one that saves directly.

        `inside` is the engine's subfolder.
        """
        whole, broken = folder / "whole", folder / "broken"
        end = self.run(whole, 3, **options)
        for rank, point in enumerate(("capture.copied", "capture.begin")):
            assert self.run(broken, 3, (rank, 3, point), memory=True, **options) is None
        assert end and self.run(broken, 3, memory=True, **options) == end
        wait_until(lambda: latest(broken / inside) == 12, "the last commit")
        assert starts(broken / inside) == [(0, "fresh"), (4, "memory"), (8, "memory")]
        assert newest(broken / inside) == newest(whole / inside)
        assert self.run(broken, 3, **options) == end, "loaded by the plain reader"

    def close(self) -> None:
        self._process.kill()
        self._process.communicate(timeout=60)


def raise_in_step(step: int, attempt: int) -> None:
    """Call on all ranks.

    The last one raises when this step begins. No snapshot is due, so only a rescue can keep the
    steps before it.
    """
    fault = {
        "at": "step.forward",
        "step": step,
        "rank": int(os.environ["WORLD_SIZE"]) - 1,
        "generation": attempt,
        "action": "raise",
    }
    os.environ |= {"UNBROKEN_FAULTS": json.dumps([fault]), "UNBROKEN_RESCUE": "on"}
    own_data.configure = lambda lose_at_most, resume, options: configure("1h", resume, options)


def newest(folder: Path) -> tuple[int, str]:
    """Step and state root of a folder's newest checkpoint."""
    commit = Repository.open(DiskTier(str(folder))).visible()[-1]
    return commit.step, commit.state_root


def starts(folder: Path) -> list[tuple[int, str]]:
    """Return the step and source that each generation began with."""
    lines = [
        line
        for path in sorted(folder.glob("**/journal/*.jsonl"))
        for line in path.read_text().splitlines()
    ]
    records = [json.loads(line).get("record", {}) for line in lines]
    return [
        (record["base_step"], record["source"])
        for record in records
        if record.get("type") == "begin"
    ]


class _Everywhere(dict[str, Callable[[], None]]):
    """In place of the armed failpoints: `strike` is at each of them."""

    def __init__(self, strike: Callable[..., None]) -> None:
        super().__init__()
        self._strike = strike

    def __bool__(self) -> bool:
        return True

    def get(self, name: str, default: object = None) -> Callable[..., None]:
        return self._strike


def _kill_at(last: int, point: str = "") -> None:
    moments = itertools.count(1)

    def pass_one(*_: object) -> None:
        if next(moments) == last:
            os.kill(os.getpid(), signal.SIGKILL)

    ports._armed = {point: pass_one} if point else _Everywhere(pass_one)
    if point in ("", "forward"):
        register_module_forward_hook(pass_one)


def _be_rank(train: Callable[..., str], rank: int, port: int, told_fd: int, job: list[Any]) -> None:
    folder, num_ranks, kill, options, settings = job
    os.environ |= settings
    os.environ |= {
        "RANK": str(rank),
        "LOCAL_RANK": str(rank),
        "WORLD_SIZE": str(num_ranks),
        "LOCAL_WORLD_SIZE": str(num_ranks),
    }
    os.environ |= {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "UNBROKEN_KEEPER_PID": str(os.getppid()),
    }
    if kill is not None and kill[0] == rank:
        _kill_at(*kill[1:])
    code = 1
    try:
        text = train(folder, **options)
        if rank == 0:
            os.write(told_fd, text.encode())
        code = 0
    except BaseException:
        traceback.print_exc()
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(code)  # without gloo's destructors, which wait for ranks that are gone


def _run(train: Callable[..., str], job: list[Any]) -> str | None:
    port, (read, write), alive = reserve_port(), os.pipe(), set()
    for rank in range(job[1]):
        pid = os.fork()
        if not pid:
            _be_rank(train, rank, port, write, job)
        alive.add(pid)
    os.close(write)
    failed = False
    while alive:
        pid, status = os.waitpid(-1, 0)
        alive.discard(pid)
        if status and not failed:
            failed = True
            for other in alive:
                os.kill(other, signal.SIGKILL)
    with os.fdopen(read) as told:
        text = told.read()
    return None if failed else text


def serve(train: Callable[..., str]) -> None:
    """Run the jobs that come in on standard input; what the ranks print goes to standard error."""
    # Which optimizers import at their first step: once, not in every rank.
    importlib.import_module("torch._dynamo")
    gc.freeze()  # or a collection in a rank would scan, and therefore copy, all of the engine
    with os.fdopen(os.dup(1), "w") as answers:
        os.dup2(2, 1)
        for line in sys.stdin:
            print(ANSWER + json.dumps(_run(train, json.loads(line))), file=answers, flush=True)
