"""What `--attach --loops` adds to a step of one second.

The step is a small computation and a sleep, which stands in for a GPU.

    python -m bench.loop_hooks --layers 12 48 --steps 20        one JSON line per model

Each layer has 12 parameter tensors, as a transformer's, and the script keeps an average of them.
The time between the end of one iteration and the start of the next holds the fetch and all hooks.
The plain script's is subtracted.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

SCRIPT = """
import copy, json, sys, time
import torch

layers, steps, step_s = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
model = torch.nn.Sequential(*(torch.nn.TransformerEncoderLayer(16, 2, 32, batch_first=True) for _ in range(layers)))
average, optimizer = copy.deepcopy(model), torch.optim.AdamW(model.parameters(), foreach=True)
loader = torch.utils.data.DataLoader(torch.randn(2 * steps, 8, 16), batch_size=2, shuffle=True)
gaps, ended = [], None
for epoch in range(1):
    for batch in loader:
        began = time.perf_counter(), time.thread_time()
        if ended:
            gaps.append([began[0] - ended[0], began[1] - ended[1]])
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        torch._foreach_lerp_([one.data for one in average.parameters()], [one.data for one in model.parameters()], 0.01)
        time.sleep(max(0.0, step_s - (time.perf_counter() - began[0])))
        ended = time.perf_counter(), time.thread_time()
print(json.dumps(gaps[2:]))
"""  # noqa: E501


def gaps_ms(launcher: list[str], arguments: list[str], snapshots: str) -> dict[str, float]:
    """Return the median of the wall time between two iterations, and the mean of the training
    thread's CPU time.
    """
    environment = os.environ | {"OMP_NUM_THREADS": "1", "UNBROKEN_SNAPSHOT_EVERY": snapshots}
    environment["UNBROKEN_RESCUE"] = "off" if snapshots == "off" else "on"
    done = subprocess.run(
        [sys.executable, *launcher, *arguments],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )
    walls, cpus = zip(*json.loads(done.stdout.splitlines()[-1]), strict=True)
    return {"wall": 1000 * statistics.median(walls), "cpu": 1000 * statistics.mean(cpus)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, nargs="+", default=[12, 48])
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument(
        "--snapshots",
        default="off",
        help="The option snapshot_every. Memory snapshots have a budget of their own.",
    )
    options = parser.parse_args()
    for layers in options.layers:
        with tempfile.TemporaryDirectory() as folder:
            script = Path(folder, "train.py")
            script.write_text(SCRIPT)
            arguments = [str(script), str(layers), str(options.steps), "1.0"]
            plain = gaps_ms([], arguments, options.snapshots)
            hooked = gaps_ms(
                ["-m", "unbroken", "run", "--attach", f"{folder}/run", "--loops"],
                arguments,
                options.snapshots,
            )
        added = {f"added_{clock}_ms": round(hooked[clock] - plain[clock], 2) for clock in plain}
        print(
            json.dumps(
                {
                    "layers": layers,
                    "parameter_tensors": 12 * layers,
                    "snapshots": options.snapshots,
                    **added,
                }
            ),
            flush=True,
        )


if __name__ == "__main__":
    main()
