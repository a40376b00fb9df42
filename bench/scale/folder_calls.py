"""Count each node's system calls on the run folder between two checkpoints, with strace.

    python -m bench.scale.folder_calls [STEP_SECONDS ...]

An attached DDP loop runs on two hosts and a spare, with the folder on MooseFS. `calls_per_s` has
every call that names a path in the folder or one of its open files, including reads and writes.
Needs root and `make hosts`.
"""

from __future__ import annotations

import contextlib
import json
import re
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from tests.rigs.deployed import ENV, LOOP, PROGRAM, steps_in, train
from tests.rigs.hosts import require
from tests.rigs.nodes import Cluster

WINDOW_S = 60
"""Two of the health monitor's intervals."""

STRACE = "strace --follow-forks --seccomp-bpf --decode-fds=path -qq -ttt -s0 -e trace=%file,%desc"


def calls_between(trace: Path, run: Path, start_s: float) -> list[str]:
    """Return the names of the calls in the window."""
    with trace.open(errors="replace") as lines:
        calls = (re.match(r"\d+ +([\d.]+) (\w+)\(", line) for line in lines if str(run) in line)
        return [call[2] for call in calls if call and 0 <= float(call[1]) - start_s < WINDOW_S]


def count_calls(folder: Path, steps_s: Sequence[float]) -> list[dict]:
    """Return the rates of node 0, node 1 and the spare, for each length of a step."""
    require("strace")
    run, results = folder / "run", []
    (folder / "pace").write_text("0.5")
    command = (
        f"unbroken run --attach {run} --loops --nnodes 2:2 --rdzv-backend c10d "
        f"--rdzv-endpoint host0:29400 {LOOP} {folder}/out 1000000"
    )
    with Cluster(folder, [], env=ENV | {"UNBROKEN_LOSE_AT_MOST": "1h"}) as cluster:
        logs = cluster.server.network.folder
        nodes = [
            cluster.launch(
                index,
                f"{STRACE} -o {logs}/launch-{index}/trace {command}".split(),
                command=PROGRAM,
            )
            for index in range(3)
        ]
        members = train(cluster, nodes, ranks=2)
        nodes = members + [node for node in nodes if node not in members]
        cluster.until(lambda: len(list(run.glob("health/jobs/*/routes-*"))) == 2, "the monitors")
        train(cluster, members, steps=20, ranks=2)
        for step_s in steps_s:
            (folder / "pace").write_text(str(step_s))
            train(cluster, members, ranks=2)
            start_s, first = time.time(), steps_in(nodes[0].stderr)[-1].number
            time.sleep(WINDOW_S)
            num_steps = steps_in(nodes[0].stderr)[-1].number - first
            calls = [calls_between(node.folder / "trace", run, start_s) for node in nodes]
            results.append(
                {
                    "step_s": round(WINDOW_S / num_steps, 3),
                    "calls_per_s": [round(len(names) / WINDOW_S, 1) for names in calls],
                    "fsyncs_per_s": [round(names.count("fsync") / WINDOW_S, 1) for names in calls],
                }
            )
    return results


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch, contextlib.redirect_stdout(sys.stderr):
        (shared := Path(scratch, "shared")).mkdir()
        counted = count_calls(shared, [float(word) for word in sys.argv[1:]] or [0.01, 0.5, 5])
    print(json.dumps(counted))
