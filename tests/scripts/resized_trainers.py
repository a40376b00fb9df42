"""Trainings without dropout whose steps must not depend on the number of ranks.

Serves `forked_ranks.Jobs`.

They use SGD without clipping, so that a wrong weight of a batch shows in the result.
"""

import contextlib
import gc
import json
import logging
import os
import random
from pathlib import Path

import datasets  # noqa: F401  Accelerate would import it in each forked rank
import deepspeed
import lightning.pytorch as pl
import torch
import transformers as hf
from torch.utils.data import DataLoader, IterableDataset, Sampler

from tests.rigs.deepspeed_on_cpus import adapt_deepspeed
from tests.rigs.forked_ranks import serve
from tests.scripts.deepspeed_trainers import DeepSpeedOnCPU
from tests.scripts.fsdp_on_cpu import allow_fsdp_on_cpu
from unbroken.core.log import logger
from unbroken.integrations import huggingface, lightning

SIZE, EPOCHS = 53, 2
"""On 4 ranks, the last batch is padded and the last step is short."""


class Stream(IterableDataset):
    def __iter__(self):
        return map(row, range(200))


class ShuffledInPlace(Sampler):
    def __init__(self):
        self.rng = random.Random(1)
        self.indices = list(range(SIZE))

    def __len__(self):
        return SIZE

    def __iter__(self):
        self.rng.shuffle(self.indices)
        return iter(self.indices)


def row(index):
    """Rows have different numbers of labels."""
    tokens = torch.arange(1, 6) * index % 200
    return {
        "input_ids": tokens,
        "labels": tokens.remainder(7).masked_fill(torch.arange(5) > index % 5, -100),
    }


class Net(torch.nn.Module):
    must_stay_sharded = False

    def __init__(self, note, *, counts_tokens=False):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(200, 4), torch.nn.Linear(4, 7))
        self.accepts_loss_kwargs = counts_tokens
        self.note = note

    def forward(self, input_ids, labels, num_items_in_batch=None):
        self.note(input_ids[:, 0].tolist())
        if self.must_stay_sharded:
            assert all(one.grad is None for one in self.parameters()), "unsharded gradients"
        logits = self.layers(input_ids)
        total = torch.nn.functional.cross_entropy(
            logits.flatten(0, 1), labels.flatten(), reduction="sum"
        )
        # Like a router's, it is not divided by the number of tokens.
        auxiliary = logits.square().mean() / 20
        return {"loss": total / (num_items_in_batch or labels.ge(0).sum()) + auxiliary}


def zero(stage):
    sizes = {"reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000}
    return {
        "zero_optimization": {"stage": stage} | sizes,
        "zero_allow_untested_optimizer": True,
        "gradient_clipping": 0,
    }


def with_trainer(folder, setup, batch, note, options):
    more = {"max_steps": 8} if "stream" in setup else {}
    if "zero3" in setup:
        deepspeed.init_distributed("gloo")
        more["deepspeed"] = zero(3) | {
            "train_batch_size": 16,
            "train_micro_batch_size_per_gpu": 2,
            "gradient_accumulation_steps": 2,
        }
    if "fsdp2" in setup:
        allow_fsdp_on_cpu()
        more |= {
            "fsdp": True,
            "fsdp_config": {
                "version": 2,
                "sync_module_states": False,
                "auto_wrap_policy": "NO_WRAP",
            },
        }
    if "by_length" in setup:
        more["train_sampling_strategy"] = "group_by_length"
    accumulation = 1 if "unaccumulated" in setup else 2
    arguments = hf.TrainingArguments(
        f"{folder}.out",
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=accumulation,
        num_train_epochs=EPOCHS,
        learning_rate=0.3,
        optim="sgd",
        max_grad_norm=0,
        average_tokens_across_devices="own_tokens" not in setup,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
        **more,
    )
    net = Net(lambda ids: note(trainer.state.global_step, ids), counts_tokens="tokens" in setup)
    net.must_stay_sharded = "unaccumulated" in setup
    callbacks = [huggingface.UnbrokenCallback(folder, **options)] if options else []
    data = Stream() if "stream" in setup else list(map(row, range(SIZE)))
    trainer = hf.Trainer(net, arguments, train_dataset=data, callbacks=callbacks)
    trainer.train()
    assert arguments.gradient_accumulation_steps == accumulation
    return net, [
        entry[name]
        for entry in trainer.state.log_history[:-1]
        for name in ("loss", "learning_rate")
    ]


def with_lightning(folder, setup, batch, note, options):
    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net(lambda ids: note(self.global_step, ids))
            self.register_buffer("validations", torch.zeros(SIZE))

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.3)
            steps = 8 if "late" in setup else self.trainer.estimated_stepping_batches
            scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)
            return [optimizer], [
                {
                    "scheduler": scheduler,
                    "interval": "step",
                    "frequency": 4 if "intervals" in setup else 1,
                }
            ]

        def training_step(self, batch):
            return self.net(**batch)

        def validation_step(self, batch):
            pass

        def on_validation_end(self):
            self.validations[self.global_step] += 1

    more = {"strategy": "auto" if "auto" in setup else "ddp"}
    if "zero2" in setup:
        more["strategy"] = DeepSpeedOnCPU(
            config=zero(2) | {"train_micro_batch_size_per_gpu": batch}, process_group_backend="gloo"
        )
    if "intervals" in setup:
        more |= {"limit_train_batches": 6, "val_check_interval": 4, "check_val_every_n_epoch": None}
    more["reload_dataloaders_every_n_epochs"] = int("reloaded" in setup)
    more |= dict.fromkeys(
        (
            "logger",
            "enable_checkpointing",
            "enable_progress_bar",
            "enable_model_summary",
            "num_sanity_val_steps",
        ),
        False,
    )
    callbacks = [lightning.UnbrokenCallback(folder, **options)] if options else []
    devices = int(os.environ["WORLD_SIZE"])
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=devices,
        max_epochs=EPOCHS,
        accumulate_grad_batches=2,
        callbacks=callbacks,
        **more,
    )
    module = Module()
    order = {"sampler": ShuffledInPlace()} if "own_sampler" in setup else {"shuffle": True}
    rows = list(map(row, range(64 if "zero2" in setup else SIZE)))
    if "reloaded" in setup:  # this loader is not dealt, so it groups a step's samples differently
        rows = [one | {"labels": one["input_ids"] % 7} for one in rows]
    trainer.fit(
        module,
        DataLoader(rows, batch, num_workers=int("workers" in setup), **order),
        DataLoader(range(4)),
    )
    return module.net, module.validations.tolist()


def job(folder, setup, attempt=0, kill_in=0, batch=2, **options):
    """Run one rank.

    A folder named "plain" trains without unbroken. The last rank dies before its snapshot of step
    `kill_in`.
    """

    def note(step, ids):
        with open(f"{folder}.{attempt}.seen", "a") as file:
            file.write(json.dumps([step, ids]) + "\n")

    faults = [
        {
            "at": "step.applied",
            "step": kill_in,
            "rank": int(os.environ["WORLD_SIZE"]) - 1,
            "generation": attempt,
        }
    ]
    os.environ["UNBROKEN_FAULTS"] = json.dumps(faults if kill_in else [])
    logger.addHandler(logging.FileHandler(f"{folder}.log"))
    torch.manual_seed(0)
    options = {} if Path(folder).name == "plain" else {"lose_at_most": "1 step"} | options
    net, history = (with_lightning if "lightning" in setup else with_trainer)(
        folder, setup, batch, note, options
    )
    with (
        deepspeed.zero.GatheredParameters(net.parameters())
        if "zero3" in setup
        else contextlib.nullcontext()
    ):
        weights = torch.cat(
            [
                (p.full_tensor() if hasattr(p, "full_tensor") else p).flatten()
                for p in net.parameters()
            ]
        ).tolist()
    return json.dumps({"weights": weights, "history": history})


if __name__ == "__main__":
    adapt_deepspeed()
    gc.disable()  # a collection would copy the whole heap in each forked rank
    serve(job)
