"""Follow the scripts `deployed_*.py` through what they print, and strike them from outside."""

import re
import sys
from typing import NamedTuple

import pytest

from tests.rigs.hosts import PATH
from tests.rigs.paths import SCRIPTS
from tests.rigs.ranks import run_ranks

LOOP = SCRIPTS / "unmodified/deployed_loop.py"
TORCHRUN = [sys.executable, "-m", "torch.distributed.run"]
PROGRAM = [sys.executable, "--exec"]
"""As a node's `command`, this runs any program in place of the warm process."""

ENV = {"PATH": PATH, "UNBROKEN_HANG_TIMEOUT": "10m"}

LOOP_STEPS = 150


class Step(NamedTuple):
    """A step that a rank has begun."""

    rank: int
    pid: int
    number: int


def steps_in(text):
    return [Step(*map(int, row)) for row in re.findall(r"rank (\d+) pid (\d+) step (\d+);", text)]


def train(cluster, nodes, steps=3, ranks=3):
    """Wait until so many nodes have begun so many more steps. Return those nodes, by rank."""
    seen = {node: len(steps_in(node.stderr)) for node in nodes}

    def busy():
        return [node for node in nodes if len(steps_in(node.stderr)) >= seen[node] + steps]

    cluster.until(lambda: len(busy()) >= ranks, f"{steps} more steps")
    return sorted(busy(), key=lambda node: steps_in(node.stderr)[-1].rank)


def kill_worker(node):
    node.host.processes()[steps_in(node.stderr)[-1].pid].kill()


def files_in(folder):
    return {path.name: path.read_text() for path in folder.iterdir()}


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    out = tmp_path_factory.mktemp("plain") / "out"
    run_ranks([str(LOOP), str(out), str(LOOP_STEPS)], 3)
    return files_in(out)
