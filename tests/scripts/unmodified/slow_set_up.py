"""A job with a slow set-up that knows nothing of unbroken: a DDP loop, or the Trainer with FSDP2.

Sleeps stand for the loading of a model, and for the device's part of a step. Each rank prints when
its set-up has ended, and a digest of its weights after each step. The set-up also waits while
the file OUTPUT_DIR.hold exists.
"""

import argparse
import hashlib
import os
import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from tests.rigs import cpu_fsdp  # noqa: F401

parser = argparse.ArgumentParser()
parser.add_argument("stack", choices=["loop", "trainer"])
parser.add_argument("output_dir")
parser.add_argument("--set-up", type=float, default=0)
parser.add_argument("--step", type=float, default=0)
parser.add_argument("--steps", type=int, default=3000)
parser.add_argument("--width", type=int, default=60)
parser.add_argument("--device", default="cpu")
given = parser.parse_args()


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(16, given.width), torch.nn.GELU(), torch.nn.Linear(given.width, 1)
        )
        if given.device != "cpu":  # more than a standby may allocate there
            self.frozen = torch.nn.Parameter(torch.ones(10 << 20), requires_grad=False)

    def forward(self, x, labels):
        time.sleep(given.step)
        return {"loss": (self.layers(x) - labels).square().mean()}


def say(*words):
    line = " ".join(map(str, (*words, dist.get_rank(), time.time())))
    sys.stderr.write(f"\n{line}\n")


def stepped(step, model):
    weight = model.layers[0].weight.detach()
    weight = weight.to_local() if hasattr(weight, "to_local") else weight
    say("STEP", step, hashlib.sha256(weight.cpu().numpy()).hexdigest()[:12])


def load():
    time.sleep(given.set_up)
    while os.access(f"{given.output_dir}.hold", os.F_OK):
        time.sleep(0.1)
    torch.manual_seed(0)
    data = [{"x": x, "labels": x[:1].sin()} for x in torch.randn(18000, 16)]
    model = Model()
    say("PID", os.getpid())
    say("LOADED")
    return model, data


def with_loop():
    if given.device != "cpu":
        torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(dist.get_default_backend_for_device(given.device))
    model, data = load()
    model = torch.nn.parallel.DistributedDataParallel(model.to(given.device))
    optimizer = torch.optim.AdamW(model.module.layers.parameters())
    loader = DataLoader(data, 2, sampler=DistributedSampler(data))
    step = 0
    for batch in loader:
        model(batch["x"].to(given.device), batch["labels"].to(given.device))["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        step += 1  # noqa: SIM113 - on another number of ranks, `enumerate` would jump
        stepped(step, model.module)
        if step == given.steps:
            break


def with_trainer():
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from tests.scripts.fsdp_on_cpu import allow_fsdp_on_cpu

    class Printer(TrainerCallback):
        def on_step_end(self, args, state, control, model, **_):
            stepped(state.global_step, model)

    allow_fsdp_on_cpu()
    arguments = TrainingArguments(
        given.output_dir,
        max_steps=given.steps,
        per_device_train_batch_size=2,
        learning_rate=1e-2,
        lr_scheduler_type="constant",
        fsdp=True,
        fsdp_config={"version": 2, "sync_module_states": False, "auto_wrap_policy": "NO_WRAP"},
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
    )
    model, data = load()
    trainer = Trainer(model, arguments, train_dataset=data, callbacks=[Printer()])
    assert trainer.is_fsdp_enabled
    trainer.train()


with_loop() if given.stack == "loop" else with_trainer()
