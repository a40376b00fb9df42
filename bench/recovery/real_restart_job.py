"""The fine-tuning script of `bench.recovery.real_restart`.

It knows nothing of unbroken. Its arguments are FOLDER MODEL TEXT_MB SAVES_DATA LAYERS.
"""

from __future__ import annotations

import os
import sys
import sysconfig
import time
from pathlib import Path
from typing import Any

import torch
import transformers
from xxhash import xxh3_64

from bench.recovery.random_kills_job import Progress, mark, zero_config

DEVICE_S = 2.0
"""Each step sleeps this long, which simulates an accelerator."""

ROW_TOKENS, ROW_STRIDE = 8, 256


class Weights(transformers.TrainerCallback):
    """Records a digest of this rank's weights after each step, and pauses on request."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / f"weights-{os.environ['RANK']}"
        self._pause = folder / "pause"

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if state.is_world_process_zero and self._pause.exists():
            self._pause.read_bytes()  # a named pipe

    def on_step_end(self, args: Any, state: Any, control: Any, model: Any = None, **_: Any) -> None:
        digest = xxh3_64()
        for parameter in model.parameters():
            digest.update(parameter.ds_tensor.numpy())
        with self._path.open("ab") as file:
            file.write(f"{state.global_step} {digest.hexdigest()}\n".encode())


def tokenized_library(model: str, size_bytes: float) -> torch.Tensor:
    """Tokenize that much of Python's standard library, without a cache.

    Returns short rows from it.
    """
    tokenizer = transformers.AutoTokenizer.from_pretrained(model)
    sources = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    rows: list[torch.Tensor] = []
    while size_bytes > 0:
        text = sources[len(rows) % len(sources)].read_text(errors="replace")
        size_bytes -= len(text)
        rows.append(
            torch.tensor(tokenizer(text, verbose=False).input_ids).unfold(0, ROW_TOKENS, ROW_STRIDE)
        )
    return torch.cat(rows)


def main(folder: Path, name: str, text_mb: float, layers: int, *, saves_data: bool) -> None:
    mark(folder, "respawn")
    arguments = transformers.TrainingArguments(
        str(folder / "output"),
        max_steps=10**6,
        per_device_train_batch_size=1,
        optim="adamw_torch_fused",
        save_strategy="no",
        use_cpu=True,
        ddp_backend="gloo",
        report_to="none",
        disable_tqdm=True,
        deepspeed=zero_config(3),
    )
    mark(folder, "imports")
    rows = tokenized_library(name, text_mb * 1e6)
    if saves_data:  # a standby waits here, as it would at the next line on a GPU
        torch.save(rows, folder / f"rows-{os.environ['RANK']}.pt")
    mark(folder, "data")
    model = transformers.AutoModelForCausalLM.from_pretrained(
        name, dtype=torch.float32, num_hidden_layers=layers
    )
    model.register_forward_pre_hook(lambda *_: time.sleep(DEVICE_S))
    mark(folder, "model")
    data = [{"input_ids": row, "labels": row} for row in rows[:4096]]
    transformers.Trainer(
        model, arguments, train_dataset=data, callbacks=[Weights(folder), Progress(folder, 0)]
    ).train()


if __name__ == "__main__":
    main(
        Path(sys.argv[1]),
        sys.argv[2],
        float(sys.argv[3]),
        int(sys.argv[5]),
        saves_data=sys.argv[4] == "True",
    )
