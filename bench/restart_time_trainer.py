"""Measure the time from a killed worker to the next step under the Hugging Face Trainer:
`unbroken run` against torchrun.

    python -m bench.restart_time_trainer [--model distilbert/distilgpt2] [--rounds 3]

Both launchers run with their defaults. Under torchrun the Trainer saves its own checkpoints and
uses `resume_from_checkpoint`. Rank 1 of 2 is killed once a save has finished, so no step is
recomputed. The model is downloaded beforehand, and the tokens are synthetic.

`kill_to_step_s` ends when the next optimizer step is complete. `lost_s` is the same minus a usual
step.
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

LAUNCHERS = {"torchrun": ["torch.distributed.run"], "unbroken": ["unbroken", "run"]}
KILL_AFTER, CONTEXT = 4, 32
SETTLE_S = 4


def train(arm: str, folder: Path, name: str) -> None:
    """Fine-tune as a usual script does, and record when each phase ends on rank 0."""

    def mark(phase: str, **more: Any) -> None:
        if os.environ["RANK"] == "0":
            with open(folder / "marks", "ab") as file:
                file.write(
                    json.dumps({"phase": phase, "at": time.monotonic(), **more}).encode() + b"\n"
                )

    mark("respawn")
    import torch
    from transformers import (
        AutoModelForCausalLM,
        Trainer,
        TrainerCallback,
        TrainingArguments,
        set_seed,
    )
    from transformers.trainer_utils import get_last_checkpoint

    class Probe(TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == KILL_AFTER and not (folder / "killed").exists():
                torch.distributed.barrier()  # rank 0 has saved
                time.sleep(SETTLE_S)
                if args.process_index == 1:
                    (folder / "killed").write_text(str(time.monotonic()))
                    os.kill(os.getpid(), signal.SIGKILL)
            else:
                mark("restore")

        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            mark("step", step=state.global_step)
            # A final save would only lengthen the benchmark.
            control.should_save &= state.global_step == KILL_AFTER

    callbacks: list[TrainerCallback] = [Probe()]
    if arm == "unbroken":
        from unbroken.integrations.huggingface import UnbrokenCallback

        callbacks.insert(0, UnbrokenCallback(folder / "run", lose_at_most=f"{KILL_AFTER} steps"))
    mark("imports")
    set_seed(0)
    model = AutoModelForCausalLM.from_pretrained(name)
    mark("model")
    data = [
        {"input_ids": ids, "labels": ids}
        for ids in torch.randint(model.config.vocab_size, (64, CONTEXT))
    ]
    arguments = TrainingArguments(
        output_dir=str(folder / "output"),
        per_device_train_batch_size=1,
        max_steps=KILL_AFTER + 1,
        save_strategy="steps" if arm == "torchrun" else "no",
        save_steps=KILL_AFTER,
        report_to="none",
        disable_tqdm=True,
        use_cpu=not torch.cuda.is_available(),
    )
    trainer = Trainer(model=model, args=arguments, train_dataset=data, callbacks=callbacks)
    trainer.train(
        resume_from_checkpoint=get_last_checkpoint(arguments.output_dir)
        if (folder / "killed").exists()
        else None
    )


def measure(arm: str, model: str) -> dict[str, float]:
    """Run one job and return the duration of its recovery and of each phase."""
    env = os.environ | {
        "OMP_NUM_THREADS": "1",
        "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
        "HF_HUB_OFFLINE": "1",
    }
    launcher = [
        sys.executable,
        "-m",
        *LAUNCHERS[arm],
        "--standalone",
        "--nproc-per-node=2",
        "--max-restarts=1",
    ]
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(
            [*launcher, __file__, "--worker", arm, folder, model],
            env=env,
            stdout=sys.stderr,
            check=True,
            timeout=900,
        )
        killed = float(Path(folder, "killed").read_text())
        marks = [json.loads(line) for line in Path(folder, "marks").read_text().splitlines()]
    before, after = (
        [mark for mark in marks if mark["at"] < killed],
        [mark for mark in marks if mark["at"] > killed],
    )
    if (steps := [mark["step"] for mark in after if "step" in mark]) != [KILL_AFTER + 1]:
        raise RuntimeError(f"{arm} did not resume from step {KILL_AFTER}: it ran steps {steps}")
    usual = statistics.median(
        end["at"] - begin["at"]
        for begin, end in itertools.pairwise(before)
        if end.get("step", 0) > 1
    )
    phases = {
        f"{end['phase']}_s": end["at"] - begin["at"]
        for begin, end in itertools.pairwise([{"at": killed}, *after])
    }
    total = after[-1]["at"] - killed
    return {
        name: round(value, 3)
        for name, value in {"kill_to_step_s": total, "lost_s": total - usual, **phases}.items()
    }


def main() -> None:
    """Alternate the launchers and print the result as JSON."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--model",
        default="distilbert/distilgpt2",
        help="a causal language model: its name or folder",
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--worker", nargs=3, help=argparse.SUPPRESS)
    args = parser.parse_args()
    if args.worker:
        arm, folder, model = args.worker
        train(arm, Path(folder), model)
        return
    if not os.path.isdir(args.model):
        from huggingface_hub import snapshot_download

        snapshot_download(
            args.model,
            allow_patterns=["config.json", "generation_config.json", "model*.safetensors*"],
        )
    rounds = [{arm: measure(arm, args.model) for arm in LAUNCHERS} for _ in range(args.rounds)]
    medians = {
        arm: {name: statistics.median(one[arm][name] for one in rounds) for name in rounds[0][arm]}
        for arm in LAUNCHERS
    }
    ratios = {
        name: round(medians["torchrun"][name] / medians["unbroken"][name], 2)
        for name in ("kill_to_step_s", "lost_s")
    }
    print(
        json.dumps(
            {
                "model": args.model,
                "torchrun_over_unbroken": ratios,
                "medians": medians,
                "rounds": rounds,
            },
            indent=1,
        )
    )


if __name__ == "__main__":
    main()
