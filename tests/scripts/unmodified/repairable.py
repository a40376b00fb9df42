"""One training under four drivers, with the settings that people change after a lasting error.

It appends the rows of each micro-batch to `seen.RANK`, and a line at each update.
"""

import argparse
import json
import multiprocessing
import os
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, DistributedSampler

parser = argparse.ArgumentParser()
parser.add_argument("driver", choices=["trainer", "lightning", "loop", "accelerate"])
parser.add_argument("--batch", type=int, default=4)
parser.add_argument("--accumulate", type=int, default=1)
parser.add_argument("--workers", type=int, default=0)
parser.add_argument("--dtype", default="float32")
parser.add_argument("--recompute", action="store_true")
args = parser.parse_args()
RANK, RANKS = int(os.environ.get("RANK", "0")), int(os.environ.get("WORLD_SIZE", "1"))
EPOCHS = 2
callbacks = globals().get("callbacks", [])


def note(value):
    with open(f"seen.{RANK}", "a") as file:
        file.write(f"{json.dumps(value)}\n")


class Files(torch.utils.data.Dataset):
    def __init__(self):
        self.names = sorted(map(str, Path("data").iterdir()))

    def __len__(self):
        return len(self.names)

    def __getitem__(self, index):
        return {"rows": torch.tensor(int(Path(self.names[index]).read_text()))}


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(2, 8), torch.nn.Linear(8, 1))

    def forward(self, rows):
        if os.path.exists("fault") and num_updates() == int(Path("fault").read_text()):
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 2.00 GiB.")
        note(rows.tolist())
        x = torch.stack([rows.sin(), rows.cos()], 1).to(self.layers[0].weight.dtype)
        y = checkpoint(self.layers, x, use_reentrant=False) if args.recompute else self.layers(x)
        loss = (y.float() - x[:, :1].float()).square().mean()
        return {"loss": loss}


def num_updates():
    path = Path(f"seen.{RANK}")
    return path.read_text().count("update") if path.exists() else 0


def make_optimizer(parameters):
    optimizer = torch.optim.AdamW(parameters, lr=0.01, eps=1e-3)
    optimizer.register_step_post_hook(lambda *_: note("update"))
    return optimizer


def with_trainer():
    import transformers

    settings = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=args.batch,
        gradient_accumulation_steps=args.accumulate,
        dataloader_num_workers=args.workers,
        num_train_epochs=EPOCHS,
        max_grad_norm=0,
        use_cpu=True,
        report_to="none",
        save_strategy="no",
        disable_tqdm=True,
    )
    optimizers = make_optimizer(model.parameters()), None
    transformers.Trainer(
        model, settings, train_dataset=Files(), optimizers=optimizers, callbacks=callbacks
    ).train()


def with_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def configure_optimizers(self):
            return make_optimizer(self.parameters())

    lightning.Trainer(
        max_epochs=EPOCHS,
        accumulate_grad_batches=args.accumulate,
        accelerator="cpu",
        devices=RANKS,
        strategy="ddp" if RANKS > 1 else "auto",
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=callbacks,
    ).fit(Module(), DataLoader(Files(), args.batch, shuffle=True, num_workers=args.workers))


def with_loop():
    wrapped = model
    if RANKS > 1:
        dist.init_process_group("gloo")
        wrapped = torch.nn.parallel.DistributedDataParallel(model)
    data = Files()
    sampler = DistributedSampler(data, RANKS, RANK)
    loader = DataLoader(data, args.batch, sampler=sampler, num_workers=args.workers)
    optimizer = make_optimizer(model.parameters())
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0, enabled=args.dtype == "mixed")
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        for index, batch in enumerate(loader):
            loss = wrapped(**batch)["loss"] / args.accumulate
            scaler.scale(loss).backward()
            if (index + 1) % args.accumulate == 0 or index + 1 == len(loader):
                scaler.step(optimizer)
                scaler.update()
                optimizer.zero_grad()


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True, gradient_accumulation_steps=args.accumulate)
    loader = DataLoader(Files(), args.batch, shuffle=True, num_workers=args.workers)
    optimizer = make_optimizer(model.parameters())
    wrapped, optimizer, loader = accelerator.prepare(model, optimizer, loader)
    for _ in range(EPOCHS):
        for batch in loader:
            with accelerator.accumulate(wrapped):
                accelerator.backward(wrapped(**batch)["loss"])
                optimizer.step()
                optimizer.zero_grad()


multiprocessing.set_start_method("fork", force=True)  # this script has no guard for an import
torch.manual_seed(0)
model = Model().to(getattr(torch, args.dtype, torch.float32))
globals()[f"with_{args.driver}"]()
if RANK == 0:
    weights = torch.cat([one.detach().float().flatten() for one in model.parameters()])
    Path("weights").write_text(json.dumps(weights.tolist()))
