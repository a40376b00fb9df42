"""Kill the ranks and nodes of a sharded job from outside, and compare its final state with that of
the plain script.

    python -m bench.campaigns.sharded_campaign [--kills 300] [--seed 0]

Three nodes with one rank each train `sharded_campaign_job`, with a snapshot of every step. Half of
the kills come at any moment of a step. The others wait for a copy, an update or a transfer to
another node, which a rate limit stretches. One in ten takes a whole node. The victim is stopped
first, so that the result can say what each kill has really hit.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import random
import signal
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import unbroken
from tests.rigs.launch import run_job
from tests.rigs.nodes import Cluster, Node
from tests.rigs.paths import ROOT
from tests.rigs.rescues import PRELOAD, restarts, results

RANKS = 3
SCRIPT = ROOT / "bench/campaigns/sharded_campaign_job.py"
ENVIRONMENT = {
    "UNBROKEN_SNAPSHOT_EVERY": "1 steps",
    "UNBROKEN_PEER_MB_PER_S": "200",
    "UNBROKEN_LOSE_AT_MOST": "60s",
}
TRANSFER_S = 0.08
"""At that rate, no node's 19 MB can have arrived sooner."""

STEP_S = 0.4
AIM_S = 5.0
TIMEOUT_S = 240.0


class Shown(NamedTuple):
    """The content of a `Sign`."""

    pid: int = 0
    step: int = 0
    doing: str = ""
    since_s: float = 0.0


class Campaign:
    """The nodes of the job that is killed."""

    def __init__(self, folder: Path, cluster: Cluster, seed: int) -> None:
        self._folder = folder
        self._cluster = cluster
        self._dice = random.Random(seed)
        self.nodes = [self._start(index) for index in range(RANKS)]

    def _start(self, index: int) -> Node:
        return self._cluster.start(index, *PRELOAD, "--max-restarts=1000", nodes=RANKS)

    def shown(self, thread: str, rank: int) -> Shown:
        with contextlib.suppress(OSError, ValueError):
            pid, step, doing, since_s = (self._folder / f"{thread}-{rank}").read_text().split()
            return Shown(int(pid), int(step), doing, float(since_s))
        return Shown()

    def doing(self, rank: int) -> str:
        training, copying = self.shown("training", rank), self.shown("copying", rank)
        if training.doing == "update":
            return "update"
        if copying.pid == training.pid and copying.doing == "copy":
            return "copy"
        copies = [self.shown("copying", other) for other in range(RANKS)]
        are_copied = all((one.step, one.doing) == (copying.step, "copied") for one in copies)
        if are_copied and time.monotonic() - max(one.since_s for one in copies) < TRANSFER_S:
            return "transfer"
        return "elsewhere"

    def strike(self) -> tuple[str, str]:
        """Let the job get further than ever, and kill.

        Returns what was killed, and what it was doing.
        """
        dice = self._dice
        rank, beyond = dice.randrange(RANKS), self.shown("training", 0).step + dice.randint(2, 3)
        assert _wait(lambda: self.shown("training", rank).step >= beyond, TIMEOUT_S, 0.02), (
            self.nodes[0].stderr[-3000:]
        )
        aim = dice.choice(("copy", "update", "transfer", "", "", ""))
        is_node = dice.random() < (0.3 if aim == "transfer" else 0.06)
        agents = [agent.pid for agent in self.nodes[rank].agents()] if is_node else []
        if aim:
            _wait(lambda: self.doing(rank) == aim, AIM_S, 0.001)
        time.sleep(dice.random() * {"": STEP_S, "transfer": TRANSFER_S / 2}.get(aim, 0.003))

        pid = self.shown("training", rank).pid
        for victim in (pid, *agents):
            os.kill(victim, signal.SIGSTOP)
        doing = self.doing(rank)
        if is_node:
            self.nodes[rank].kill()
            self.nodes[rank] = self._start(rank)
        else:
            os.kill(pid, signal.SIGKILL)
        return "node" if is_node else "worker", doing


def _wait(is_reached: Callable[[], bool], timeout_s: float, pause_s: float) -> bool:
    deadline_s = time.monotonic() + timeout_s
    while not is_reached():
        if time.monotonic() > deadline_s:
            return False
        time.sleep(pause_s)
    return True


def campaign(folder: Path, kills: int, seed: int) -> dict[str, Any]:
    """Run both jobs in `folder`, and return the findings."""
    killed, plain = folder / "killed", folder / "plain"
    killed.mkdir()
    plain.mkdir()
    with Cluster(
        killed, [SCRIPT, killed], backend="static", workers=1, env=ENVIRONMENT, loopback=True
    ) as cluster:
        job = Campaign(killed, cluster, seed)
        hits = [job.strike() for _ in range(kills)]
        last = job.shown("training", 0).step + 5
        for one in (killed, plain):
            (one / "last").write_text(str(last))
        assert [node.wait() for node in job.nodes] == [0] * RANKS
    run_job(SCRIPT, plain, "plain", ranks=RANKS, folder=plain, timeout_s=TIMEOUT_S + last)

    found = restarts(killed / "run")
    repeated: dict[str, Counter[int]] = {"worker": Counter(), "node": Counter()}
    for (victim, _), restart in zip(hits, found, strict=True):
        repeated[victim][max(0, restart.finished - restart.resumed)] += 1
    certificate = unbroken.open(killed / "run").certify()
    return {
        "kills": len(found),
        "seed": seed,
        "steps": last,
        "bits_equal": len(results(plain)) == RANKS and results(killed) == results(plain),
        "grade": certificate.grade,
        "problems": certificate.problems,
        "hits": dict(sorted(Counter(f"{victim}, {doing}" for victim, doing in hits).items())),
        "kills_by_steps_repeated": {
            victim: dict(sorted(counts.items())) for victim, counts in repeated.items()
        },
    }


def main() -> None:
    """Print the findings as JSON, and exit with 1 unless the job was exact."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=300)
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory(prefix="sharded") as folder,
        contextlib.redirect_stdout(sys.stderr),
    ):
        found = campaign(Path(folder), args.kills, args.seed)
    print(json.dumps(found, indent=1))
    sys.exit(not (found["bits_equal"] and found["grade"] == "sequence"))


if __name__ == "__main__":
    main()
