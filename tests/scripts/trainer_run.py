"""A Hugging Face Trainer over a tiny GPT-2, kept by the callback; as a script:
`python -m tests.scripts.trainer_run FOLDER`.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections.abc import Iterable
from pathlib import Path
from typing import Any

os.environ |= {"HF_HUB_OFFLINE": "1", "TRANSFORMERS_VERBOSITY": "error"}

import torch
from torch.utils.data import Dataset
from transformers import (
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

EPOCHS = 2
NUM = 22
BATCH = 2
ACCUMULATION = 2


class Sentences(Dataset[dict[str, torch.Tensor]]):
    """Sample i begins with token i, so that no two are alike."""

    def __init__(self, num: int) -> None:
        self.num = num

    def __len__(self) -> int:
        return self.num

    def __getitem__(self, index: int) -> dict[str, torch.Tensor]:
        words = torch.randint(32, 64, (7,), generator=torch.Generator().manual_seed(int(index)))
        return {"input_ids": torch.cat([torch.tensor([int(index)]), words])}


def masked(samples: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    """A collation that draws from the process's streams, as masking for language models does."""
    ids = torch.stack([sample["input_ids"] for sample in samples])
    hidden = torch.rand(ids.shape) < 0.2
    hidden[:, 0] = False  # what the sample is stays readable
    return {"input_ids": ids.masked_fill(hidden, 63), "labels": ids}


def stacked(samples: list[dict[str, torch.Tensor]]) -> dict[str, torch.Tensor]:
    """A collation that draws nothing."""
    ids = torch.stack([sample["input_ids"] for sample in samples])
    return {"input_ids": ids, "labels": ids}


def make(
    output: Path, *callbacks: TrainerCallback, collate: Any = masked, **arguments: Any
) -> Trainer:
    """The script that somebody has: nothing in it knows of unbroken but the callback."""
    set_seed(3)
    config = GPT2Config(vocab_size=64, n_positions=8, n_embd=16, n_layer=2, n_head=2)
    given: dict[str, Any] = {
        "output_dir": str(output),
        "per_device_train_batch_size": BATCH,
        "gradient_accumulation_steps": ACCUMULATION,
        "num_train_epochs": EPOCHS,
        "learning_rate": 1e-2,
        "warmup_steps": 2,
        "logging_steps": 5,
        "eval_strategy": "steps",
        "eval_steps": 4,
        "metric_for_best_model": "loss",
        "greater_is_better": False,
        "save_strategy": "no",
        "report_to": "none",
        "use_cpu": True,
        "seed": 3,
        "disable_tqdm": True,
    } | arguments
    return Trainer(
        model=GPT2LMHeadModel(config),
        args=TrainingArguments(**given),
        train_dataset=Sentences(NUM),
        eval_dataset=Sentences(4),
        data_collator=collate,
        callbacks=list(callbacks),
    )


def weights(model: torch.nn.Module) -> bytes:
    """All parameters, as bytes."""
    values: Iterable[torch.Tensor] = model.state_dict().values()
    return b"".join(value.detach().contiguous().numpy().tobytes() for value in values)


class Breaks(TrainerCallback):
    """Ends training by an error, or by a signal, when this many steps are done and the next has
    begun.
    """

    def __init__(self, after: int, number: int = 0) -> None:
        self.after = after
        self.number = number

    def on_step_begin(self, args: Any, state: Any, control: Any, **given: Any) -> None:
        if state.global_step == self.after:
            if self.number:
                signal.raise_signal(self.number)
            else:
                raise ArithmeticError("broken on purpose")


def train(
    directory: Path,
    *callbacks: TrainerCallback,
    resume_from: Path | None = None,
    keep: dict[str, Any] | None = None,
    **arguments: Any,
) -> Trainer:
    """Train to the end, kept in `directory`."""
    from unbroken.integrations.huggingface import UnbrokenCallback

    ours = UnbrokenCallback(directory, **({"lose_at_most": "2 steps"} | (keep or {})))
    trainer = make(directory.parent / f"{directory.name}-output", ours, *callbacks, **arguments)
    trainer.train(resume_from_checkpoint=None if resume_from is None else str(resume_from))
    return trainer


def job(folder: Path) -> None:
    """A run that is struck, then one that is left alone: one process ends with both, since what
    takes time is to import transformers.
    """
    for name in ("hit", "whole"):
        trainer = train(folder / name)
        if trainer.args.process_index == 0:
            (folder / f"{name}.json").write_text(json.dumps(trainer.state.log_history))
        os.environ.pop("UNBROKEN_FAULTS", None)


if __name__ == "__main__":
    job(Path(sys.argv[1]))
