"""Sharded models under the Hugging Face Trainer, Accelerate and Lightning.

Serves `forked_ranks.Jobs`; see `sharded_loops`.
"""

from __future__ import annotations

import os
import tempfile
from functools import partial

import datasets  # noqa: F401  Accelerate would import it in each forked rank
import lightning.pytorch as pl
import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin, ParallelismConfig
from lightning.pytorch.strategies import DDPStrategy, FSDPStrategy, ModelParallelStrategy
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.utils.data import DataLoader
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
from transformers.distributed import DistributedConfig

from tests.scripts.fsdp_on_cpu import allow_fsdp_on_cpu
from tests.scripts.sharded_loops import (
    ACCUMULATION,
    EPOCHS,
    NUM,
    Net,
    loss_of,
    result,
    serve_loops,
    shard,
    size_of,
    wrap,
)
from unbroken.integrations import accelerate, huggingface, lightning


def llama(layout):
    """Return a tiny Llama and its number of parameters.

    For "tp", transformers shards it while loading.
    """
    torch.manual_seed(0)
    sizes = {
        "vocab_size": NUM,
        "hidden_size": 8,
        "intermediate_size": 64,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    model = LlamaForCausalLM(LlamaConfig(**sizes, attention_dropout=0.1, tie_word_embeddings=True))
    if layout == "tp":
        config = DistributedConfig(tp_size=2, fsdp_size=int(os.environ["WORLD_SIZE"]) // 2)
        with tempfile.TemporaryDirectory() as folder:
            model.save_pretrained(folder)
            return LlamaForCausalLM.from_pretrained(
                folder, distributed_config=config
            ).train(), size_of(model)
    return model, size_of(model)


def tokens(ids):
    rows = torch.as_tensor(ids)[:, None] * torch.arange(1, 6) % NUM
    return {"input_ids": rows, "labels": rows}


def parallelism(layout):
    return ParallelismConfig(dp_replicate_size=2, dp_shard_size=2) if layout == "hsdp" else None


def with_trainer(folder, layout, batch, observer):
    class Observed(Trainer):
        def training_step(self, model, inputs, *args):
            observer.batch(
                self.state.global_step,
                int(self.state.epoch),
                inputs["input_ids"][:, 0],
                self.optimizer,
            )
            return super().training_step(model, inputs, *args)

    model, size = llama(layout)
    fsdp = {
        "fsdp": True,
        "fsdp_config": {"version": 1 if layout == "fsdp1" else 2, "sync_module_states": False},
    }
    arguments = TrainingArguments(
        tempfile.gettempdir(),
        per_device_train_batch_size=batch,
        gradient_accumulation_steps=ACCUMULATION,
        num_train_epochs=EPOCHS,
        learning_rate=0.01,
        eval_strategy="steps",
        eval_steps=2,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
        parallelism_config=parallelism(layout),
        **(fsdp if "sdp" in layout else {}),
    )
    callbacks = [huggingface.UnbrokenCallback(folder, lose_at_most="1 step")] if folder else []
    trainer = Observed(
        model, arguments, tokens, list(range(NUM)), list(range(4)), callbacks=callbacks
    )
    trainer.train()
    return result(
        torch.nn.ParameterList(
            p for group in trainer.optimizer.param_groups for p in group["params"]
        ),
        trainer.optimizer,
        size,
    )


def with_accelerate(folder, layout, batch, observer):
    model, size = llama(layout)
    version = 1 if layout == "fsdp1" else 2
    plugin = partial(
        FullyShardedDataParallelPlugin,
        version,
        auto_wrap_policy="transformer_based_wrap",
        use_orig_params=True,
    )
    accelerator = Accelerator(
        cpu=True,
        gradient_accumulation_steps=ACCUMULATION,
        fsdp_plugin=plugin() if "sdp" in layout else None,
        parallelism_config=ParallelismConfig(tp_size=2) if layout == "tp" else parallelism(layout),
    )
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    model, optimizer, loader = accelerator.prepare(
        model, optimizer, DataLoader(range(NUM), batch, shuffle=True)
    )
    run = folder and accelerate.follow(
        folder, accelerator, model=model, optimizer=optimizer, loader=loader, lose_at_most="1 step"
    )
    for epoch in run.epochs(EPOCHS) if run else range(EPOCHS):
        for ids in run.batches() if run else loader:
            observer.batch(run.completed if run else 0, epoch, ids, optimizer)
            with accelerator.accumulate(model):
                accelerator.backward(loss := model(**tokens(ids)).loss)
                optimizer.step()
                optimizer.zero_grad()
            if run:
                run.step(loss)
    return result(model, optimizer, size)


class FSDPOnCPU(FSDPStrategy):
    """Lightning's own class insists on a GPU."""

    def _setup_model(self, model):
        return wrap("fsdp1", model)[0]


def with_lightning(folder, layout, batch, observer):
    class Module(pl.LightningModule):
        def configure_model(self):
            self.net, mesh = Net(), self.device_mesh
            if layout == "hsdp":
                wrap(layout, self.net)
            elif mesh is not None:
                shard(
                    self.net,
                    mesh["data_parallel"],
                    mesh["tensor_parallel"] if layout == "tp" else None,
                )

        def configure_optimizers(self):
            kind = (
                partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.AdamW)
                if layout == "zero"
                else torch.optim.AdamW
            )
            return kind(self.parameters(), lr=0.01)

        def on_train_batch_start(self, ids, _):
            observer.batch(self.global_step, self.current_epoch, ids, self.trainer.optimizers[0])

        def training_step(self, ids):
            self.log("loss", loss := loss_of(self.net, ids), on_epoch=True)
            return loss

        def on_save_checkpoint(self, checkpoint):
            checkpoint["note"] = "a hook must not gather the state"

        def on_train_end(self):
            self.result = result(self, self.trainer.optimizers[0], size_of(Net()))

    ranks, degree = int(os.environ["WORLD_SIZE"]), 2 if layout == "tp" else 1
    ddp = partial(DDPStrategy, broadcast_buffers=False)
    strategy = {"fsdp1": FSDPOnCPU, "ddp": ddp, "zero": ddp}.get(
        layout, partial(ModelParallelStrategy, ranks // degree, degree)
    )
    pl.seed_everything(3, verbose=False)
    trainer = pl.Trainer(
        accelerator="cpu",
        devices=ranks,
        strategy=strategy() if ranks > 1 else "auto",
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATION,
        callbacks=[lightning.UnbrokenCallback(folder, lose_at_most="1 step")] if folder else [],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module := Module(), DataLoader(range(NUM), batch, shuffle=True))
    return module.result


if __name__ == "__main__":
    allow_fsdp_on_cpu()
    serve_loops(trainer=with_trainer, accelerate=with_accelerate, lightning=with_lightning)
