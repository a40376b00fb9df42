"""A Trainer with a stateful sampler on several ranks:
`python -m tests.scripts.three_ranks FRAMEWORK FOLDER`.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path
from unittest.mock import patch

from tests.rigs.samplers import Buckets
from tests.scripts import lightning_run as pl
from tests.scripts import trainer_run as hf


def train(framework: str, directory: Path, steps: int) -> bytes:
    """Return the final weights. A directory named "plain" trains without unbroken."""
    ranks, is_plain = int(os.environ.get("WORLD_SIZE", "1")), directory.name == "plain"
    if framework == "lightning":
        arguments = {
            "loader": {"sampler": Buckets(), "shuffle": False},
            "accumulate_grad_batches": 1,
            "max_steps": steps,
        }
        arguments |= {"devices": ranks, "strategy": "ddp" if ranks > 1 else "auto"}
        return pl.weights(
            (pl.fit(**arguments) if is_plain else pl.train(directory, **arguments)).lightning_module
        )
    arguments = {
        "collate": hf.stacked,
        "gradient_accumulation_steps": 1,
        "max_steps": steps,
        "ddp_find_unused_parameters": False,
    }
    with patch.object(hf.Trainer, "_get_train_sampler", lambda *_: Buckets()):
        if not is_plain:
            return hf.weights(hf.train(directory, **arguments).model)
        trainer = hf.make(directory, **arguments)
        trainer.train()
        return hf.weights(trainer.model)


if __name__ == "__main__":
    for name, steps in (("killed", 9), ("plain", 9), ("resized", 5)):
        weights = train(sys.argv[1], Path(sys.argv[2], name), steps)
        os.environ.pop("UNBROKEN_FAULTS", None)
        if os.environ["RANK"] == "0":
            Path(sys.argv[2], f"{name}.weights").write_bytes(weights)
