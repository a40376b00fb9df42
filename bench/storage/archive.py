"""Measure the space, the error and the cost to throughput of `archive=int7`, with a real S3 server.

    python -m bench.storage.archive [--trials 3]

An unchanged loop trains a byte-level GPT with 22 MB of state under `--attach --loops`, and takes a
milestone every 20 steps. Each trial runs it with `copy_to` alone, and then with the archive, until
20 milestones are quantised. The server shares the machine's cores, and so counts as cost.

The space is that of all files which those 20 milestones need, beside 20 full copies. The throughput
is that of the steps between the first and the 20th milestone.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import unbroken
from tests.rigs.attached import Job
from tests.rigs.s3_server import s3_server, weed
from tests.rigs.tiny_run import end_agent
from unbroken.store.copies.archived import read_archived
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

NUM, EVERY = 20, 20

SCRIPT = """
import time
import torch
from unbroken.cli.demo.model import ByteGPT
from unbroken.cli.demo.text import ByteWindows, library_text

torch.manual_seed(0)
model = ByteGPT(width=192, depth=4, heads=4, context=64)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
loader = torch.utils.data.DataLoader(ByteWindows(library_text(), 64), 8, shuffle=True)
for epoch in range(1000):
    for batch in loader:
        loss = model(*batch)
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print(time.monotonic(), flush=True)
"""


def num_quantised(run: Path) -> int:
    """Read the folder's list, because polling the server would slow the copies down."""
    listed = read_archived(tier_at(str(run)), "main").values()
    return sum(one.commit.kind == "quantised" for one in listed)


def train(url: str, archive: str) -> float:
    """Return the steps per second."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(SCRIPT)
        options = {"COPY_TO": url, "ARCHIVE": archive, "MILESTONE_EVERY": str(EVERY)}
        env = {f"UNBROKEN_{name}": value for name, value in options.items()}
        env |= {"UNBROKEN_LOSE_AT_MOST": None, "OMP_NUM_THREADS": "1"}
        job = Job(folder, ["python", "train.py"], attach=["--loops"], env=env)

        def is_done() -> bool:
            time.sleep(1)
            if archive == "off":
                return job.output.count("\n") > NUM * EVERY
            return num_quantised(job.run) >= NUM

        try:
            job.wait_for(is_done, "it has its milestones")
        finally:
            job.process.terminate()
            times_s = job.finish(143).output.split()
            end_agent(job.run)
    return (NUM - 1) * EVERY / (float(times_s[NUM * EVERY - 1]) - float(times_s[EVERY - 1]))


def space_and_error(url: str) -> dict[str, float]:
    repository = Repository.open(tier_at(url))
    commits = [one for one in repository.visible(lossy=True) if one.kind == "quantised"][:NUM]
    files = {ref.path for commit in commits for ref in commit.manifests}
    for manifest in (one for commit in commits for one in repository.manifests(commit)):
        files |= {chunk.pack for chunk in manifest.chunks}
    stored_bytes = sum(map(repository.tier.size, files))
    losses = [one.loss for one in unbroken.open(url).steps() if one.loss is not None][:NUM]
    return {
        "space_saved": 1 - stored_bytes / sum(commit.size_bytes for commit in commits),
        "weights_rms": max(loss.weights.rms for loss in losses),
        "moments_rms": max(loss.moments.rms for loss in losses),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=3)
    program = weed()
    if program is None:
        raise SystemExit("The S3 server is not installed: run `make servers`")
    trials: list[dict[str, Any]] = []
    with s3_server(program) as server:
        os.environ.update(server.environment())
        for _ in range(parser.parse_args().trials):
            copied = train(server.place(), "off")
            archived = train(url := server.place(), "int7")
            rates = {"steps_per_s": archived, "throughput_ratio": archived / copied}
            trials.append(rates | space_and_error(url) | {"load": os.getloadavg()[0]})
            print(trials[-1], file=sys.stderr, flush=True)
    medians = {name: statistics.median(one[name] for one in trials) for name in trials[0]}
    print(json.dumps({"median": medians, "trials": trials}, indent=1))


if __name__ == "__main__":
    main()
