"""Data with bad samples, and a loop for each driver: `bad_data.py OUTPUT_DIR [clean]` is a script
that knows nothing of unbroken.

A job has 12 steps of 2 micro-batches of 2 samples on each rank. The `clean` data lacks the bad
steps, so the same code gives the reference.
"""

import os
import sys

import torch
from torch.utils.data import DataLoader, Dataset

STEPS, ACCUMULATION, BATCH = 12, 2, 2
FAULTS = {3: "corrupt", 5: "memory", 8: "nan", 10: "gradient"}
CODES = {"memory": 1, "nan": 2, "gradient": 3, "spike": 4}


class Samples(Dataset):
    """Each bad step has one bad sample, its last."""

    def __init__(self, faults, *, clean=False, omitted=(), steps=STEPS):
        per_step = ACCUMULATION * BATCH * int(os.environ.get("WORLD_SIZE", "1"))
        self._faults = (
            {} if clean else {step * per_step - 1: fault for step, fault in faults.items()}
        )
        gone = {*faults, *omitted} if clean else ()
        self._numbers = [
            number for number in range(steps * per_step) if number // per_step + 1 not in gone
        ]

    def __len__(self):
        return len(self._numbers)

    def __getitem__(self, index):
        number = self._numbers[index]
        if self._faults.get(number) == "corrupt":
            raise OSError(f"image {number} is truncated")
        x = torch.arange(4.0).add(number).sin()
        return {
            "x": x,
            "labels": x.sum(0, keepdim=True).cos(),
            "code": torch.tensor(CODES.get(self._faults.get(number), 0)),
        }


class Model(torch.nn.Module):
    def __init__(self, dropout=0.2):
        super().__init__()
        torch.manual_seed(0)
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(4, 16), torch.nn.Dropout(dropout), torch.nn.Linear(16, 1)
        )

    def forward(self, x, labels, code):
        output, code = self.layers(x), code.max().item()
        if code == CODES["memory"]:
            raise torch.OutOfMemoryError(
                f"CUDA out of memory (simulated). Process {os.getpid()} has 79 GiB in use"
            )
        if code == CODES["gradient"]:
            output.register_hook(lambda gradient: gradient * torch.nan)
        return {
            "loss": (output - labels).square().mean()
            * {CODES["nan"]: torch.nan, CODES["spike"]: 1e4}.get(code, 1)
        }


def optimizer_and_scheduler(model):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    return optimizer, torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)


def followed(data, directory=None, num_workers=0, **options):
    import unbroken

    model, loader = Model(), DataLoader(data, BATCH, num_workers=num_workers)
    optimizer, scheduler = optimizer_and_scheduler(model)
    run = directory and unbroken.follow(
        directory, model=model, optimizer=optimizer, scheduler=scheduler, loader=loader, **options
    )
    try:
        for index, batch in enumerate(run.batches() if run else loader):
            loss = model(**batch)["loss"]
            loss.backward()
            if ((run.batch_index if run else index) + 1) % ACCUMULATION == 0:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if run:
                run.step(loss)
    except Exception as error:
        run._loop.leave(error)  # as at the exit of a process
        raise
    return model


def accelerated(data, directory=None, **options):
    from accelerate import Accelerator

    from unbroken.integrations.accelerate import follow

    accelerator, model = Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATION), Model()
    model, optimizer, scheduler, loader = accelerator.prepare(
        model, *optimizer_and_scheduler(model), DataLoader(data, BATCH)
    )
    run = directory and follow(
        directory,
        accelerator,
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        loader=loader,
        **options,
    )
    try:
        for _ in run.epochs(1) if run else range(1):
            for batch in run.batches() if run else loader:
                with accelerator.accumulate(model):
                    accelerator.backward(loss := model(**batch)["loss"])
                    optimizer.step()
                    scheduler.step()
                    optimizer.zero_grad()
                if run:
                    run.step(loss)
    except Exception as error:
        run._loop.leave(error)
        raise
    return model


def with_run(data, directory=None, **options):
    import unbroken

    model = Model(dropout=0)
    optimizer, scheduler = optimizer_and_scheduler(model)
    if directory is None:
        for batch in DataLoader(data, ACCUMULATION * BATCH):
            model(**batch)["loss"].backward()
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        return model
    batches = unbroken.Batches(data, global_batch=ACCUMULATION * BATCH, shuffle=False)
    run = unbroken.Run(
        directory,
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        data=batches,
        total_steps=STEPS,
        **options,
    )
    try:
        for batch in run:
            for micro in batch:
                micro.backward(model(**micro.data)["loss"])
            run.step(clip_grad_norm=1e9)
    except Exception as error:
        run._session.context.leave(error)
        raise
    run.close()
    return model


def with_lightning(data, directory=None, **options):
    import lightning

    from unbroken.integrations.lightning import UnbrokenCallback

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        def on_train_batch_end(self, outputs, batch, batch_idx):
            assert len(batch["x"]) == BATCH and "loss" in outputs

        def configure_optimizers(self):
            optimizer, scheduler = optimizer_and_scheduler(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module, callbacks = Module(), [UnbrokenCallback(directory, **options)] if directory else []
    quiet = dict.fromkeys(
        ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False
    )
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_epochs=1,
        accumulate_grad_batches=ACCUMULATION,
        callbacks=callbacks,
        **quiet,
    )
    trainer.fit(module, DataLoader(data, BATCH))
    return module.model


def with_trainer(data, output, callbacks=None, logging_steps=1):
    from transformers import Trainer, TrainingArguments

    sizes = {
        "per_device_train_batch_size": BATCH,
        "gradient_accumulation_steps": ACCUMULATION,
        "num_train_epochs": 1,
    }
    schedule = {
        "learning_rate": 0.01,
        "lr_scheduler_type": "constant_with_warmup",
        "warmup_steps": 20,
        "logging_steps": logging_steps,
    }
    rest = {
        "train_sampling_strategy": "sequential",
        "use_cpu": True,
        "report_to": "none",
        "disable_tqdm": True,
    }
    trainer = Trainer(
        Model(),
        TrainingArguments(output, **sizes, **schedule, **rest),
        train_dataset=data,
        callbacks=callbacks,
    )
    trainer.train()
    trainer.save_model(output)
    return [entry["loss"] for entry in trainer.state.log_history if "loss" in entry]


if __name__ == "__main__":
    with_trainer(Samples(FAULTS, clean="clean" in sys.argv), sys.argv[1])
