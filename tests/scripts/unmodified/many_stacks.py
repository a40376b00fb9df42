"""Small trainings that use many features of their stacks. Each returns its model.

Each calls `tick` after every update, of which it makes eight.
"""

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout())

    def forward(self, rows):
        return {"loss": (self.layers(rows) - rows).square().mean()}


def loader(**more):
    return DataLoader(torch.randn(16, 4), 4, shuffle=True, **more)


def train(model, batches, tick):
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2)
    scaler = torch.amp.GradScaler("cpu")
    for _ in range(2):
        for rows in batches:
            scaler.scale(model(rows)["loss"]).backward()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
            scheduler.step()
            tick()
    return model


def join_world():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)


def ddp(folder, tick):
    join_world()
    model = nn.parallel.DistributedDataParallel(Model())
    return train(
        model, loader(num_workers=1, persistent_workers=True, multiprocessing_context="fork"), tick
    )


def fsdp2(folder, tick):
    from torch.distributed.fsdp import fully_shard

    join_world()
    return train(fully_shard(Model()), loader(), tick)


def trainer(folder, tick):
    import transformers

    class Ticks(transformers.TrainerCallback):
        def on_step_end(self, *args, **kwargs):
            tick()

    arguments = transformers.TrainingArguments(
        str(folder / "out"),
        per_device_train_batch_size=4,
        num_train_epochs=2,
        learning_rate=0.01,
        eval_strategy="epoch",
        save_strategy="epoch",
        logging_steps=3,
        report_to="none",
        disable_tqdm=True,
        use_cpu=True,
    )
    rows = [{"rows": row} for row in torch.randn(16, 4)]
    made = transformers.Trainer(
        Model(), arguments, train_dataset=rows, eval_dataset=rows[:4], callbacks=[Ticks()]
    )
    made.train()
    return made.model


def lightning(folder, tick):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, rows):
            self.log("loss", loss := self.model(rows)["loss"], on_epoch=True)
            return loss

        def on_train_batch_end(self, *args):
            tick()

        def validation_step(self, rows):
            self.log("validation", self.model(rows)["loss"])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    quiet = {"enable_progress_bar": False, "enable_model_summary": False, "logger": False}
    made = pl.Trainer(accelerator="cpu", max_epochs=2, default_root_dir=folder, **quiet)
    made.fit(module := Module(), loader(), DataLoader(torch.randn(4, 4), 4))
    return module


def follow(folder, tick):
    import unbroken

    model = Model()
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    run = unbroken.follow(folder / "run", model=model, optimizer=optimizer, loader=loader())
    for _ in run.epochs(2):
        for rows in run.batches():
            (loss := model(rows)["loss"]).backward()
            optimizer.step()
            optimizer.zero_grad()
            run.step(loss)
            tick()
    return model
