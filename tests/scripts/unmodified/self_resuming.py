"""One training under three drivers, with a scheduler, a callback, a log and a validation.

With `--resume`, it loads its newest checkpoint. Its tally never affects the weights.
"""

import argparse
import glob
import json
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

if "BROKEN_HOOK" in os.environ:
    from tests.rigs.broken_hooks import break_hooks

    break_hooks()
if os.path.exists("weights are broken"):
    from unbroken.state.optimizer_state import OptimizerState

    OptimizerState.restore = lambda *_: {}["a state that unbroken has not seen"]

parser = argparse.ArgumentParser()
parser.add_argument("driver", choices=["trainer", "lightning", "loop"])
parser.add_argument("--resume", action="store_true")
parser.add_argument("--bug-at", type=int)
parser.add_argument("--bug-in-restarts", action="store_true")
parser.add_argument("--two-loaders", action="store_true")
args = parser.parse_args()
RANK, RANKS = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
EPOCHS, STEPS, BATCH = 3, 4, 2
callbacks = globals().get("callbacks", [])
reach = globals().get("reach") or __import__("sitecustomize").reach
ROWS = [{"x": torch.tensor([row, row / 3]).sin()} for row in range(STEPS * BATCH * RANKS)]


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(2, 8), torch.nn.Linear(8, 1))

    def forward(self, x):
        return {"loss": (self.layers(x) - x[:, :1]).square().mean()}


class Tally:
    def __init__(self):
        self.count = 0

    def state_dict(self):
        return {"count": self.count}

    def load_state_dict(self, state):
        if os.path.exists("tally is broken"):
            raise KeyError("no such count")
        self.count = state["count"]

    def stepped(self, step):
        is_restart = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") != "0"
        if step == args.bug_at or (args.bug_in_restarts and is_restart):
            raise ValueError("the script has a bug")
        self.count += 1
        if RANK == 0:
            with open("log.txt", "a") as log:
                log.write(f"{step}\n")
            Path("tally").write_text(str(self.count))
        reach("update", step)


def make_optimizer(parameters):
    optimizer = torch.optim.AdamW(parameters, lr=0.01)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 5, 0.5)


def newest(pattern):
    return max(glob.glob(pattern), key=os.path.getmtime, default=None) if args.resume else None


def with_trainer():
    import transformers

    class Counting(Tally, transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            self.stepped(state.global_step)

    settings = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        num_train_epochs=EPOCHS,
        use_cpu=True,
        report_to="none",
        save_strategy="epoch",
        eval_strategy="epoch",
        disable_tqdm=True,
    )
    transformers.Trainer(
        model,
        settings,
        train_dataset=ROWS,
        eval_dataset=ROWS,
        optimizers=make_optimizer(model.parameters()),
        callbacks=[*callbacks, Counting()],
    ).train(newest("out/checkpoint-*"))


def with_lightning():
    import lightning

    class Counting(Tally, lightning.Callback):
        def on_train_batch_end(self, trainer, *_):
            self.stepped(trainer.global_step)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch[0] if args.two_loaders else batch)["loss"]

        def validation_step(self, batch):
            self.log("loss", self.model(**batch)["loss"], batch_size=BATCH, sync_dist=True)

        def configure_optimizers(self):
            optimizer, scheduler = make_optimizer(self.parameters())
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    saving = lightning.pytorch.callbacks.ModelCheckpoint("out", "{step}", save_top_k=-1)
    loader = DataLoader(ROWS, BATCH)
    loaders = [loader, DataLoader(ROWS, BATCH)] if args.two_loaders else loader
    lightning.Trainer(
        max_epochs=EPOCHS,
        accelerator="cpu",
        devices=RANKS,
        strategy="ddp" if RANKS > 1 else "auto",
        default_root_dir="logs",
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[*callbacks, Counting(), saving],
    ).fit(Module(), loaders, DataLoader(ROWS, BATCH), ckpt_path=newest("out/*"))


def with_loop():
    wrapped = model
    if RANKS > 1:
        dist.init_process_group("gloo")
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
    sampler = DistributedSampler(ROWS, RANKS, RANK)
    loader = DataLoader(ROWS, BATCH, sampler=sampler)
    optimizer, scheduler = make_optimizer(model.parameters())
    parts, tally, first = (model, optimizer, scheduler), Tally(), 0
    os.makedirs("out", exist_ok=True)
    if path := newest("out/*.pt"):
        first, states = torch.load(path)
        for part, state in zip(parts, states, strict=True):
            part.load_state_dict(state)
    for epoch in range(first, EPOCHS):
        sampler.set_epoch(epoch)
        for index, batch in enumerate(loader):
            loss = wrapped(**batch)["loss"]
            loss.backward()
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            scheduler.step()
            tally.stepped(epoch * STEPS + index + 1)
        if RANK == 0:
            torch.save([epoch + 1, [part.state_dict() for part in parts]], "out/new")
            os.rename("out/new", f"out/epoch-{epoch}.pt")


torch.manual_seed(0)
model = Model()
globals()[f"with_{args.driver}"]()
if RANK == 0:
    weights = torch.cat([one.detach().flatten() for one in model.parameters()])
    Path("weights").write_text(json.dumps(weights.tolist()))
