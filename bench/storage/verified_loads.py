"""Compare verified loads and delta checkpoints with their peers, at several sizes.

    python -m bench.storage.verified_loads [--sizes 70,706,3000] [--rounds 5]

The state is a GPT with AdamW, trained on real text for one more step in each round. All methods run
in every round, in alternating order, and each ratio is the median of the rounds' ratios. "Cold"
means that the files are not in the page cache, and "warm" that they are. safetensors maps its file,
so every page is read once; it verifies nothing. The copy and the hash of the baseline run in one
thread. The delta is one step from its base, which is the best case: each further link of a chain is
decoded in turn.
"""

from __future__ import annotations

import argparse
import json
import os
import sys
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import torch

import unbroken
from bench.storage.checkpoint_libraries import (
    RAW,
    drop_from_cache,
    load_ours,
    load_safetensors,
    save_safetensors,
    tensors_of,
    timed,
)
from unbroken.cli.demo.model import ByteGPT
from unbroken.cli.demo.text import ByteWindows, library_text
from unbroken.core.codec.digest import digest

SHAPES = {70: (320, 5), 706: (640, 12), 3000: (1280, 13)}
"""Width and depth, by megabytes of state."""

RATIOS = {
    "cold_load_over_safetensors": ("load_cold", "safetensors_cold"),
    "warm_load_over_copy_and_hash": ("load_into_warm", "copy_and_hash"),
    "delta_save_over_full": ("delta_save", "save"),
    "delta_load_over_full": ("delta_load_cold", "load_cold"),
}


class Training:
    def __init__(self, size_mb: int) -> None:
        torch.manual_seed(0)
        width, depth = SHAPES[size_mb]
        self.model = ByteGPT(width=width, depth=depth, heads=10, context=32)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-3, fused=True)
        self.objects = {"model": self.model, "optimizer": self.optimizer}
        self.data = ByteWindows(library_text(), 32)

    def step(self) -> None:
        x, y = self.data[int(torch.randint(len(self.data), ()))]
        self.model(x[None], y[None]).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def state(self) -> dict[str, Any]:
        return {name: one.state_dict() for name, one in self.objects.items()}


def cold_s(load: Callable[[Path], Any], folder: Path) -> float:
    drop_from_cache(folder)
    return timed(partial(load, folder))[0]


def load_into_warm_s(folder: Path, training: Training) -> float:
    for path in folder.rglob("*.pack"):
        with path.open("rb", buffering=0) as file:
            while file.readinto(RAW):
                pass
    return timed(lambda: unbroken.Store(folder).load(into=training.objects))[0]


def copy_and_hash_s(training: Training) -> float:
    sources = [
        tensor.reshape(-1).view(torch.uint8).numpy()
        for tensor in tensors_of(training.state()).values()
    ]
    targets = [source.copy() for source in sources]

    def copy_and_hash() -> None:
        for source, target in zip(sources, targets, strict=True):
            target[:] = source
            digest(target.data)

    return timed(copy_and_hash)[0]


def one_round(
    base: Path, training: Training, full: unbroken.Store, delta: unbroken.Store, number: int
) -> dict[str, float]:
    step, order = 2 * number + 1, 1 if number % 2 else -1
    delta.save(step - 1, training.objects, wait=True)
    training.step()
    seconds = {}
    for name, store in [("save", full), ("delta_save", delta)][::order]:
        os.sync()
        seconds[name] = timed(partial(store.save, step, training.objects, wait=True))[0]
    save_safetensors(base / "safetensors", training.state(), step)
    os.sync()
    loads = {
        "load_cold": partial(cold_s, load_ours, base / "full"),
        "safetensors_cold": partial(cold_s, load_safetensors, base / "safetensors"),
        "delta_load_cold": partial(cold_s, load_ours, base / "delta"),
        "load_into_warm": partial(load_into_warm_s, base / "full", training),
        "copy_and_hash": partial(copy_and_hash_s, training),
    }
    seconds |= {name: loads[name]() for name in list(loads)[::order]}
    training.step()  # otherwise the next base would reuse the chunks of this delta
    print({name: round(value, 3) for name, value in seconds.items()}, file=sys.stderr, flush=True)
    return seconds


def measure(size_mb: int, rounds: int) -> dict[str, Any]:
    training = Training(size_mb)
    for _ in range(3):
        training.step()
    with tempfile.TemporaryDirectory(prefix="load-") as folder:
        base = Path(folder)
        (base / "safetensors").mkdir()
        with (
            unbroken.Store(base / "full", keep=1) as full,
            unbroken.Store(base / "delta", keep=1, full_every="2 steps") as delta,
        ):
            # The first allocates buffers.
            seen = [one_round(base, training, full, delta, number) for number in range(rounds + 1)][
                1:
            ]
    return {
        "state_bytes": sum(tensor.nbytes for tensor in tensors_of(training.state()).values()),
        "seconds": {name: [one[name] for one in seen] for name in seen[0]},
        **{
            name: median(one[ours] / one[peer] for one in seen)
            for name, (ours, peer) in RATIOS.items()
        },
    }


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--sizes", default=",".join(map(str, SHAPES)))
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    torch.set_num_threads(2)
    machine = {
        "cpus": os.cpu_count(),
        "torch": torch.__version__,
        "load_before": os.getloadavg()[0],
    }
    sizes = {size: measure(int(size), options.rounds) for size in options.sizes.split(",")}
    print(
        json.dumps(
            {
                "command": " ".join(["python -m bench.storage.verified_loads", *sys.argv[1:]]),
                "machine": machine,
                "sizes": sizes,
            },
            indent=1,
        )
    )


if __name__ == "__main__":
    main()
