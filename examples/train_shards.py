"""Stream JSON-lines shards with `unbroken.Stripes`.

A restart on any number of ranks neither loses nor repeats a row.

    unbroken run --nproc-per-node 3 examples/train_shards.py runs/shards
    python examples/train_shards.py runs/shards

The script writes synthetic shards next to the run folder. Parquet and tar files work the same way.
"""

import json
import os
import sys
from pathlib import Path

import numpy as np
import torch
from datasets import load_dataset
from datasets.distributed import split_dataset_by_node
from torch import nn

import unbroken

NUM_SHARDS, ROWS, UNITS, UNIT_SIZE = 8, 24, 4, 4


def shards(folder: Path) -> list[str]:
    """Files of numbered points on a circle, in two halves."""
    folder.mkdir(parents=True, exist_ok=True)
    files = [folder / f"{shard}.jsonl" for shard in range(NUM_SHARDS)]
    for shard, file in enumerate(files):
        if not file.exists():
            points = [
                {"i": i, "x": [np.cos(i), np.sin(i)], "y": int(np.sin(i) > 0)}
                for i in range(shard * ROWS, (shard + 1) * ROWS)
            ]
            own = file.with_suffix(f".{os.getpid()}")  # other ranks may write it, too
            own.write_text("".join(json.dumps(point) + "\n" for point in points))
            own.replace(file)
    return [str(file) for file in files]


def shuffled(rows: dict, indices: list[int]) -> dict:
    """Shuffle a block of rows, seeded by its position in the stream."""
    order = np.random.default_rng([7, indices[0]]).permutation(len(indices))
    return {name: [column[i] for i in order] for name, column in rows.items()}


def data(files: list[str]) -> unbroken.Stripes:
    """Unit u of each step is the next batch of stripe u, which has shards of its own."""
    rows = load_dataset("json", data_files=files, split="train", streaming=True)
    rows = rows.map(shuffled, batched=True, batch_size=12, with_indices=True)
    return unbroken.Stripes(
        lambda u, units: (
            split_dataset_by_node(rows, u, units).batch(UNIT_SIZE).with_format("torch")
        ),
        units=UNITS,
    )


torch.manual_seed(0)
folder = Path(sys.argv[1])
model = nn.Sequential(nn.Linear(2, 32), nn.GELU(), nn.Dropout(0.1), nn.Linear(32, 2))
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
stripes = data(shards(folder.with_name(folder.name + "-data")))
run = unbroken.Run(
    folder, model=model, optimizer=optimizer, data=stripes, total_steps=24, lose_at_most="1 steps"
)
is_main = os.environ.get("RANK", "0") == "0"
for batch in run:
    for micro in batch:
        micro.backward(nn.functional.cross_entropy(model(micro.data["x"]), micro.data["y"]))
    run.step()
    if is_main and run.completed % 4 == 0:
        print(f"step {run.completed} loss {run.loss:.4f}", flush=True)

if is_main:
    print(f"finished {run.completed} steps; checkpoints are in {sys.argv[1]}")
