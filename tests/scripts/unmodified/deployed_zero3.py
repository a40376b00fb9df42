"""A Trainer job with ZeRO 3, a text log and its own checkpoints: `deployed_zero3.py FOLDER STEPS`.

Its steps are slow while FOLDER/../pace exists.
"""

import os
import sys
import time
from pathlib import Path

import deepspeed
import torch
import transformers

out, steps = Path(sys.argv[1]), int(sys.argv[2])


class Log(transformers.TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        line = f"rank {args.process_index} pid {os.getpid()} step {state.global_step};"
        print(line, file=sys.stderr, flush=True)
        time.sleep(1 if out.with_name("pace").exists() else 0)

    def on_log(self, args, state, control, logs, **_):
        if state.is_world_process_zero and "loss" in logs:
            with open(out / "train.log", "a") as file:
                print(state.global_step, logs["loss"], logs["learning_rate"], file=file)


deepspeed.ops.__compatible_ops__ = {}  # it would compile a collective otherwise
deepspeed.init_distributed("gloo")
zero = {"stage": 3, "reduce_bucket_size": 10**5, "stage3_gather_16bit_weights_on_model_save": True}
automatic = ("train_batch_size", "train_micro_batch_size_per_gpu", "gradient_clipping")
arguments = transformers.TrainingArguments(
    str(out),
    max_steps=steps,
    per_device_train_batch_size=2,
    learning_rate=0.01,
    logging_steps=1,
    save_steps=10,
    save_total_limit=2,
    use_cpu=True,
    ddp_backend="gloo",
    report_to="none",
    disable_tqdm=True,
    deepspeed=dict.fromkeys(automatic, "auto") | {"zero_optimization": zero},
)
transformers.set_seed(0)
config = transformers.GPT2Config(n_layer=1, n_embd=16, n_head=2, n_positions=8, vocab_size=32)
model = transformers.GPT2LMHeadModel(config)
data = [{"input_ids": row, "labels": row} for row in torch.randint(32, (96, 8))]
trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Log()])
trainer.train()
trainer.save_model()
