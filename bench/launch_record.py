"""What the launch record adds to the first start and to a step of an attached Trainer job.

    python -m bench.launch_record --trials 3        one JSON line

The job has 100 synthetic modules of 10 kB and a settings file, and appends a row to its log at each step. Launches with and without the
record take turns. A start lasts from the command to the end of the first step. The model is tiny, so a step is nearly all overhead.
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
MODULE = "".join(f"def scale_{number}(hidden_states, weight):\n    return hidden_states * weight + {number}\n\n\n" for number in range(130))

SCRIPT = f"""
import importlib, json, time
import torch, transformers

for number in range({NUM_MODULES}):
    importlib.import_module(f"part_{{number}}")

class Model(torch.nn.Linear):
    def forward(self, x):
        return {{"loss": super().forward(x).square().mean()}}

class Log(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        with open("out/log", "a") as file:
            print(time.monotonic(), file=file)

args = transformers.TrainingArguments("out", **json.load(open("settings.json")))
transformers.Trainer(Model(4, 1), args, train_dataset=[{{"x": x}} for x in torch.randn(4000, 4)], callbacks=[Log()]).train()
"""
SETTINGS = {"max_steps": 400, "report_to": "none", "use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}


def launch(record: str) -> tuple[float, float]:
    """Return the seconds of the start, and the median milliseconds of a step."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "train.py").write_text(SCRIPT)
        Path(folder, "settings.json").write_text(json.dumps(SETTINGS))
        for number in range(NUM_MODULES):
            Path(folder, f"part_{number}.py").write_text(f"NUMBER = {number}\n{MODULE}")
        command = [sys.executable, "-m", "unbroken", "run", "--attach", "run", "--", sys.executable, "train.py"]
        environment = os.environ | {"OMP_NUM_THREADS": "1", "UNBROKEN_LAUNCH_RECORD": record, "HF_HUB_DISABLE_TELEMETRY": "1"}
        began_s = time.monotonic()
        subprocess.run(command, cwd=folder, env=environment, capture_output=True, check=True)
        ends_s = [float(line) for line in Path(folder, "out/log").read_text().split()]
    return ends_s[0] - began_s, 1000 * statistics.median(end - before for before, end in pairwise(ends_s))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=3)
    starts: dict[str, list[float]] = {"on": [], "off": []}
    steps: dict[str, list[float]] = {"on": [], "off": []}
    for trial in range(parser.parse_args().trials):
        for record in sorted(starts, reverse=trial % 2 == 1):
            start_s, step_ms = launch(record)
            starts[record].append(round(start_s, 2))
            steps[record].append(round(step_ms, 3))
    ratio = statistics.median(starts["on"]) / statistics.median(starts["off"])
    print(json.dumps({"start_s": starts, "step_ms": steps, "start_on_over_off": round(ratio, 3)}))


if __name__ == "__main__":
    main()
