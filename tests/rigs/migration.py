"""A job of three nodes and a spare on loopback, one of whose nodes can be made to degrade."""

from __future__ import annotations

import contextlib
import itertools
import signal
import statistics
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from tests.rigs.journals import journal
from tests.rigs.nodes import Cluster, Node
from tests.rigs.paths import ROOT
from unbroken.health.drains import read_roster

SCRIPT = ROOT / "tests/scripts/monitored_run.py"


class Exporter(BaseHTTPRequestHandler):
    """Serves a synthetic DCGM trace.

    On the node that is `server.degrading`, a GPU's corrected memory errors grow with each scrape.
    """

    def do_GET(self) -> None:
        errors = next(self.server.errors) if self.path == f"/{self.server.degrading}" else 0
        readings = {"GPU_TEMP": 60, "ECC_SBE_VOL_TOTAL": errors}
        body = "".join(
            f'DCGM_FI_DEV_{name}{{gpu="0",UUID="GPU-1"}} {value}\n'
            for name, value in readings.items()
        )
        self.wfile.write(f"HTTP/1.0 200 OK\r\n\r\n{body}".encode())


class SparedJob:
    """Nodes n0 to n2 train with one rank each, and n3 waits. Create it with `spared_job`."""

    def __init__(self, cluster: Cluster, run: Path, exporter: HTTPServer, flags: list[str]) -> None:
        self.until, self.run, self.exporter = cluster.until, run, exporter
        self.nodes: list[Node] = []
        for n in range(4):
            if n == 3:
                self.until(
                    lambda: all(": ranks " in node.stderr for node in self.nodes), "the first round"
                )
            env = {
                "UNBROKEN_HEALTH_NODE": f"n{n}",
                "UNBROKEN_HEALTH_DCGM": f"127.0.0.1:{exporter.server_port}/n{n}",
            }
            self.nodes.append(cluster.start(n, *flags, nodes="3:3", env=env))
        self.until(
            lambda: len(read_roster(run, 0)) == 4 and len(self._times()) > 5,
            "four launchers and five steps",
        )

    def steps(self) -> list[dict]:
        return [record for record in journal(self.run) if "units" in record]

    def actions(self) -> list[tuple[str, str]]:
        facts = [record["facts"] for record in journal(self.run) if record.get("name") == "health"]
        return [(one["action"], *one["nodes"]) for one in facts if "action" in one]

    def wait_for(self, text: str, steps: int = 2) -> None:
        """Wait until a launcher prints `text`, and then for some steps."""
        self.until(lambda: any(text in node.stderr for node in self.nodes), text)
        target = len(self._times()) + steps
        self.until(lambda: len(self._times()) >= target, f"{steps} more steps")

    def stop(self) -> list[int]:
        """End the job at a step boundary, which completes its journal. Returns the exit codes."""
        self.nodes[2].process.send_signal(signal.SIGTERM)
        return [node.wait() for node in self.nodes]

    def timing(self) -> dict[str, float]:
        """Return the usual time between two steps, and by how much the longest one exceeds it."""
        gaps = [after - before for before, after in itertools.pairwise(self._times())]
        return {
            "step_s": round(statistics.median(gaps), 3),
            "pause_s": round(max(gaps[3:]) - statistics.median(gaps), 3),
        }

    def timeline(self) -> dict[str, float]:
        """Return the seconds that each phase of the first migration took, from the last step before
        it to the first one after it.
        """
        records = journal(self.run)
        switch = next(
            index for index, record in enumerate(records) if record.get("name") == "stopped"
        )
        moments = {
            name: at_s
            for record in reversed(records[switch:])
            for name, at_s in record.get("at", {}).items()
        }
        phases = {
            "commit": "end",
            "exit": "detect",
            "start": "process",
            "connect": "rendezvous",
            "restore": "align",
            "step": "first_step",
        }
        times = [
            next(one["time_s"] for one in reversed(records[:switch]) if "units" in one),
            *map(moments.get, phases.values()),
        ]
        return {
            name: round(after - before, 3)
            for name, (before, after) in zip(phases, itertools.pairwise(times), strict=True)
        }

    def _times(self) -> list[float]:
        path = self.run.with_name("times")
        return [float(line) for line in path.read_text().split()] if path.exists() else []


@contextlib.contextmanager
def spared_job(folder: Path, *flags: str, env: dict[str, str]) -> Iterator[SparedJob]:
    run = folder / "run"
    with (
        HTTPServer(("127.0.0.1", 0), Exporter) as exporter,
        Cluster(
            folder, [SCRIPT, run], backend="static", workers=1, env=env, loopback=True
        ) as cluster,
    ):
        exporter.errors, exporter.degrading = itertools.count(0, 400), None
        threading.Thread(target=exporter.serve_forever, args=(0.05,), daemon=True).start()
        cluster.callback(exporter.shutdown)
        yield SparedJob(cluster, run, exporter, [*flags, "--rdzv-conf=on_signal=stop"])
