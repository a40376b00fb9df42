"""Count what attaching adds to a step of the Trainer on a GPU: the host's waits, kernel launches,
device allocations and copied bytes.

    python -m bench.overhead.step_counts

It runs on the emulator of CUDA, with two ranks. The counts are those of rank 0's median step, and
do not depend on the emulator's speed.
"""

from __future__ import annotations

import json
import re
import tempfile
from pathlib import Path

from tests.rigs import cuda
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.forked_ranks import engine

LAYOUTS = ("trainer_lora", "trainer_zero3", "trainer_fsdp2")
MODES: dict[str, dict[str, str | None] | None] = {
    "plain": None,
    "quiet": {"UNBROKEN_LOSE_AT_MOST": None},
    "snapshot": {"UNBROKEN_LOSE_AT_MOST": None, "UNBROKEN_SNAPSHOT_EVERY": "1 steps"},
}
TORCHRUN = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2"]


def count(folder: Path, layout: str, mode: str) -> dict[str, int]:
    """Return the counts of one job."""
    with tempfile.TemporaryDirectory(prefix="gpus", dir="/dev/shm") as devices:
        env = cuda.environment(devices) | {"COUNTED_STEPS": "150", "HF_HUB_OFFLINE": "1"}
        job = Job(
            folder,
            [*TORCHRUN, UNMODIFIED / "gpu_job.py", layout],
            attach=None if MODES[mode] is None else [],
            env=env | (MODES[mode] or {}),
            path=[engine("deepspeed")] if "zero" in layout else [],
        )
        (line,) = re.findall(r"^counts (.*)", job.finish().output, re.MULTILINE)
    names = ("waits", "launches", "allocations", "copied_bytes")
    return dict(zip(names, map(int, line.split()), strict=True))


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        results = {
            layout: {mode: count(Path(scratch, layout, mode), layout, mode) for mode in MODES}
            for layout in LAYOUTS
        }
    print(json.dumps(results, indent=1))


if __name__ == "__main__":
    main()
