"""What the launch record adds to the first start and to a step of an attached Trainer job.

    python -m bench.overhead.launch_record --trials 3        one JSON line

The job has 100 synthetic modules of 10 kB and a settings file, and appends a row to its log at each
step. Launches with and without the record take turns. A start lasts from the command to the end of
the first step. The model is tiny, so a step is nearly all overhead.

Starts vary by more than the record costs. So the script also adds up the time that it spends inside
the record, from its first line on.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from itertools import pairwise
from pathlib import Path

NUM_MODULES = 100
MODULE = "".join(
    f"def scale_{number}(hidden_states, weight):\n    return hidden_states * weight + {number}\n\n"
    "\n"
    for number in range(130)
)

SCRIPT = f"""
import importlib, json, time
from unbroken.worker.record.launch_record import LaunchRecord

def timed(record, *args, call=LaunchRecord.call, **kwargs):
    began_s = time.monotonic()
    result = call(record, *args, **kwargs)
    LaunchRecord.spent_s += 0 if record.is_inside else time.monotonic() - began_s
    return result

LaunchRecord.spent_s = 0
LaunchRecord.call = timed

import torch, transformers

for number in range({NUM_MODULES}):
    importlib.import_module(f"part_{{number}}")

class Model(torch.nn.Linear):
    def forward(self, x):
        return {{"loss": super().forward(x).square().mean()}}

class Log(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        with open("out/log", "a") as file:
            print(time.monotonic(), LaunchRecord.spent_s, file=file)

args = transformers.TrainingArguments("out", **json.load(open("settings.json")))
transformers.Trainer(Model(4, 1), args, train_dataset=[{{"x": x}} for x in torch.randn(4000, 4)], callbacks=[Log()]).train()
"""  # noqa: E501
SETTINGS = {
    "max_steps": 400,
    "report_to": "none",
    "use_cpu": True,
    "disable_tqdm": True,
    "save_strategy": "no",
}


def launch(record: str) -> dict[str, float]:
    """Return the length of the start and of the median step, and the record's part of each."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(SCRIPT)
        Path(folder, "settings.json").write_text(json.dumps(SETTINGS))
        for number in range(NUM_MODULES):
            Path(folder, f"part_{number}.py").write_text(f"NUMBER = {number}\n{MODULE}")
        command = [
            sys.executable,
            "-m",
            "unbroken",
            "run",
            "--attach",
            "run",
            "--",
            sys.executable,
            "train.py",
        ]
        environment = os.environ | {
            "OMP_NUM_THREADS": "1",
            "UNBROKEN_LAUNCH_RECORD": record,
            "HF_HUB_DISABLE_TELEMETRY": "1",
        }
        began_s = time.monotonic()
        subprocess.run(command, cwd=folder, env=environment, capture_output=True, check=True)
        rows = [
            map(float, line.split()) for line in Path(folder, "out/log").read_text().splitlines()
        ]
    ends_s, spent_s = zip(*rows, strict=True)
    return {
        "start_s": round(ends_s[0] - began_s, 2),
        "start_in_record_s": round(spent_s[0], 3),
        "step_ms": median_difference_ms(ends_s),
        "step_in_record_ms": median_difference_ms(spent_s),
    }


def median_difference_ms(seconds: tuple[float, ...]) -> float:
    return round(1000 * statistics.median(after - before for before, after in pairwise(seconds)), 3)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=3)
    launches: dict[str, list[dict[str, float]]] = {"on": [], "off": []}
    for trial in range(parser.parse_args().trials):
        for record in sorted(launches, reverse=trial % 2 == 1):
            launches[record].append(launch(record))
    share = statistics.median(one["start_in_record_s"] / one["start_s"] for one in launches["on"])
    print(json.dumps({"share_of_start": round(share, 4), **launches}))


if __name__ == "__main__":
    main()
