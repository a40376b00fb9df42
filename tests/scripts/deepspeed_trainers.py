"""The frameworks' loops for `deepspeed_loops`."""

from __future__ import annotations

import os
import tempfile

import datasets  # noqa: F401  Accelerate would import it in each forked rank
import deepspeed
import lightning.pytorch as pl
import torch
from accelerate import Accelerator, DeepSpeedPlugin, DistributedType, PartialState
from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy
from peft import LoraConfig, get_peft_model
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

from tests.scripts.deepspeed_loops import (
    ACCUMULATION,
    EPOCHS,
    NUM,
    Net,
    config_of,
    optimizer_of,
    serve_loops,
)
from unbroken.integrations import accelerate, huggingface, lightning


def tokens(ids):
    rows = torch.as_tensor(ids)[:, None] * torch.arange(1, 6) % NUM
    return {"input_ids": rows, "labels": rows}


class EpochHook(TrainerCallback):
    """A user's hook, which makes a restart rewind the state."""

    def on_epoch_begin(self, args, state, control, **_):
        torch.rand(1)


def with_trainer(folder, setup, batch, options):
    deepspeed.init_distributed("gloo")
    config = config_of(setup, batch)
    # DeepSpeed builds the optimizer and the scheduler, as with most published configurations.
    if "configured" in setup:
        config["optimizer"] = {"type": "AdamW", "params": {"lr": "auto", "torch_adam": True}}
        config["scheduler"] = {
            "type": "WarmupDecayLR",
            "params": {"warmup_max_lr": "auto", "warmup_num_steps": 3, "total_num_steps": "auto"},
        }
    arguments = TrainingArguments(
        options.pop("output_dir", tempfile.gettempdir()),
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=ACCUMULATION,
        num_train_epochs=EPOCHS,
        learning_rate=0.01,
        warmup_steps=3,
        optim="adamw_torch",
        bf16=config["bf16"]["enabled"],
        eval_strategy="steps",
        eval_steps=2,
        save_strategy="steps" if "saves" in setup else "no",
        save_steps=3,
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
        deepspeed=config,
    )
    torch.manual_seed(0)
    sizes = {
        "vocab_size": NUM,
        "hidden_size": 8,
        "intermediate_size": 16,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    # Under ZeRO 3, `_from_config` partitions the parameters while it creates them, as
    # `from_pretrained` does.
    model = LlamaForCausalLM._from_config(
        LlamaConfig(**sizes, attention_dropout=0.1, tie_word_embeddings=True)
    )
    if "lora" in setup:
        model = get_peft_model(
            model,
            LoraConfig(
                r=2, lora_dropout=0.1, target_modules=["q_proj", "up_proj"], task_type="CAUSAL_LM"
            ),
        )
    callbacks = [EpochHook()] + (
        [huggingface.UnbrokenCallback(folder, **options)] if folder else []
    )
    trainer = Trainer(
        model, arguments, tokens, list(range(NUM)), list(range(4)), callbacks=callbacks
    )
    trainer.train()
    assert arguments.world_size == int(os.environ["WORLD_SIZE"])
    return trainer.model_wrapped


def with_accelerate(folder, setup, batch, options):
    deepspeed.init_distributed("gloo")
    # As the Trainer does; Accelerate itself would see one process.
    PartialState(cpu=True).distributed_type = DistributedType.DEEPSPEED
    plugin = DeepSpeedPlugin(config_of(setup, batch), zero3_init_flag=False)
    accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATION, deepspeed_plugin=plugin)
    model = Net()
    optimizer = optimizer_of(setup, model)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    model, optimizer, scheduler, loader = accelerator.prepare(
        model, optimizer, scheduler, DataLoader(range(NUM), batch, shuffle=True)
    )
    assert accelerator.num_processes == int(os.environ["WORLD_SIZE"])
    run = folder and accelerate.follow(
        folder,
        accelerator,
        model=model,
        optimizer=optimizer,
        scheduler=scheduler,
        loader=loader,
        **options,
    )
    for _ in run.epochs(EPOCHS) if run else range(EPOCHS):
        for ids in run.batches() if run else loader:
            with accelerator.accumulate(model):
                accelerator.backward(loss := model(ids))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if run:
                run.step(loss)
    return model


class DeepSpeedOnCPU(DeepSpeedStrategy):
    """Lightning's own class insists on a GPU."""

    root_device = torch.device("cpu", 0)

    def setup_environment(self):
        DDPStrategy.setup_environment(self)

    def setup_distributed(self):
        self.set_world_ranks()
        self._init_deepspeed_distributed()


def with_lightning(folder, setup, batch, options):
    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def configure_optimizers(self):
            optimizer = optimizer_of(setup, self)
            return [optimizer], [
                {
                    "scheduler": torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
                    "interval": "step",
                }
            ]

        def training_step(self, ids):
            self.log("loss", loss := self.net(ids), on_epoch=True)
            return loss

        def on_train_epoch_start(self):
            torch.rand(1)

        def on_save_checkpoint(self, checkpoint):
            checkpoint["note"] = "a hook must not gather the state"

        def on_train_end(self):
            engines.append(self.trainer.model)

    engines, config = [], config_of(setup, batch)
    del config["gradient_accumulation_steps"]
    pl.seed_everything(3, verbose=False)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy=DeepSpeedOnCPU(config=config, process_group_backend="gloo"),
        precision="bf16-true" if config["bf16"]["enabled"] else "32-true",
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATION,
        callbacks=[lightning.UnbrokenCallback(folder, **options)] if folder else [],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), DataLoader(range(NUM), batch, shuffle=True))
    return engines[0]


if __name__ == "__main__":
    serve_loops(trainer=with_trainer, accelerate=with_accelerate, lightning=with_lightning)
