"""The Trainer script of `bench.recovery.random_kills`.

It knows nothing of unbroken. Its arguments are FOLDER LAYOUT LAYERS SAVE_S.
"""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import Any

import torch
import transformers

FORWARD_S, BACKWARD_S = 0.5, 1.0
"""Each step sleeps this long, which simulates an accelerator."""


class Progress(transformers.TrainerCallback):
    """Records each finished step, waits or stops on request, and saves at step 1 and every `save_s`
    seconds unless that is 0.
    """

    def __init__(self, folder: Path, save_s: float) -> None:
        self._folder, self._save_s, self._saved_s = folder, save_s, time.time()
        self._has_begun = False

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        if not self._has_begun:
            self._has_begun, self._saved_s = True, time.time()
            mark(self._folder, "engine and restore")

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        # A restart would cut the repeated steps from a text log.
        with (self._folder / f"steps-{os.environ['RANK']}").open("ab") as file:
            file.write(f"{state.global_step} {time.time()} {os.getpid()}\n".encode())
        if state.is_world_process_zero and (self._folder / "turn").exists():
            (self._folder / "turn").read_bytes()  # a named pipe
        is_due = state.global_step == 1 or time.time() - self._saved_s > self._save_s
        wishes = torch.tensor(
            [(self._folder / "stop").exists(), self._save_s > 0 and is_due], dtype=torch.uint8
        )
        torch.distributed.broadcast(wishes, 0)
        control.should_training_stop, control.should_save = map(bool, wishes)
        self._ended_s = time.time()

    def on_save(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        torch.distributed.barrier()  # only a complete checkpoint is named
        (self._folder / "checkpoint").write_text(
            f"{args.output_dir}/checkpoint-{state.global_step}"
        )
        self._saved_s = time.time()
        with (self._folder / f"saves-{os.environ['RANK']}").open("a") as file:
            print(self._saved_s - self._ended_s, file=file)


def sleep_like_a_device(module: Any, inputs: Any, output: torch.Tensor) -> None:
    time.sleep(FORWARD_S)
    output.register_hook(lambda gradient: time.sleep(BACKWARD_S))


def zero_config(stage: int) -> dict[str, Any]:
    """Prepare DeepSpeed for CPU ranks, and return its configuration."""
    import deepspeed

    deepspeed.ops.__compatible_ops__ = {}  # it would compile a collective otherwise
    deepspeed.init_distributed("gloo")
    automatic = (
        "train_batch_size",
        "train_micro_batch_size_per_gpu",
        "gradient_accumulation_steps",
        "gradient_clipping",
    )
    buckets = {"reduce_bucket_size": 10**7, "allgather_bucket_size": 10**7}
    return dict.fromkeys(automatic, "auto") | {"zero_optimization": {"stage": stage, **buckets}}


def sharding(layout: str) -> dict[str, Any]:
    """Return the TrainingArguments for a layout."""
    if layout == "fsdp2":
        from tests.scripts.fsdp_on_cpu import allow_fsdp_on_cpu

        allow_fsdp_on_cpu()
        return {"fsdp": True, "fsdp_config": {"version": 2, "sync_module_states": False}}
    return {"deepspeed": zero_config(int(layout[-1]))} if layout.startswith("zero") else {}


def mark(folder: Path, phase: str) -> None:
    """Record that a phase of the start has ended."""
    with (folder / f"phases-{os.environ['RANK']}").open("ab") as file:
        file.write(f"{phase} {time.time()} {os.getpid()}\n".encode())


def with_cpu_location(load: Any) -> Any:
    """On CPU ranks, the Trainer resumes with `map_location="cpu:0"`, which torch refuses."""
    return lambda *args, **options: load(*args, **options | {"map_location": "cpu"})


def main(folder: Path, layout: str, layers: int, save_s: float) -> None:
    mark(folder, "respawn")
    arguments = transformers.TrainingArguments(
        str(folder / "output"),
        max_steps=10**6,
        per_device_train_batch_size=1,
        optim="adamw_torch_fused",
        save_strategy="no",
        save_total_limit=2,
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        report_to="none",
        disable_tqdm=True,
        **sharding(layout),
    )
    mark(folder, "imports")
    transformers.set_seed(0)
    model = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(n_layer=layers, n_embd=512, n_head=8, n_positions=8, vocab_size=256)
    )
    model.transformer.ln_f.register_forward_hook(sleep_like_a_device)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(256, (4096, 8))]
    mark(folder, "model")
    checkpoint = folder / "checkpoint"
    torch.load = with_cpu_location(torch.load)
    trainer = transformers.Trainer(
        model, arguments, train_dataset=data, callbacks=[Progress(folder, save_s)]
    )
    trainer.train(resume_from_checkpoint=checkpoint.read_text() if checkpoint.exists() else None)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], int(sys.argv[3]), float(sys.argv[4]))
