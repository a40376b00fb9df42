"""A tiny Llama, divided among the ranks: `parallel_layouts.py STACK LAYOUT`. It never imports
unbroken.

STACK is trainer, lightning, accelerate or fabric. LAYOUT is fsdp2, hsdp, tensor or zero3. With four
ranks, tensor parallelism is combined with FSDP2. It trains two epochs of four steps, and each rank
writes a digest of its weights and the share of the model that they are.
"""

import hashlib
import json
import os
import sys
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
import transformers
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.utils.data import DataLoader

from tests.scripts.fsdp_on_cpu import allow_fsdp_on_cpu
from tests.scripts.unmodified.loops.common import reach

stack, layout = sys.argv[1:]
RANKS = int(os.environ["WORLD_SIZE"])
TENSOR_RANKS = 2 if layout == "tensor" else 1
DATA_RANKS = RANKS // TENSOR_RANKS
EPOCHS, STEPS_PER_EPOCH, BATCH, ACCUMULATION = 2, 4, 2, 2
ROWS = list(range(STEPS_PER_EPOCH * ACCUMULATION * BATCH * DATA_RANKS))
CONFIG = transformers.LlamaConfig(
    vocab_size=64,
    hidden_size=8,
    intermediate_size=64,
    num_hidden_layers=1,
    num_attention_heads=2,
    attention_dropout=0.1,
    use_cache=False,
)
ZERO = {
    "train_micro_batch_size_per_gpu": BATCH,
    "zero_optimization": {"stage": 3, "reduce_bucket_size": 10_000},
}


def tokens(ids):
    rows = torch.as_tensor(ids)[:, None] * torch.arange(1, 6) % CONFIG.vocab_size
    return {"input_ids": rows, "labels": rows}


def loader():
    return DataLoader(ROWS, BATCH, shuffle=True, collate_fn=tokens)


def adam(model):
    return torch.optim.AdamW(model.parameters(), lr=0.01)


def pretrained():
    """For tensor parallelism, transformers divides the model while it loads it."""
    model = transformers.LlamaForCausalLM(CONFIG)
    if layout != "tensor":
        return model
    from transformers.distributed import DistributedConfig

    config = DistributedConfig(tp_size=TENSOR_RANKS, fsdp_size=DATA_RANKS)
    with tempfile.TemporaryDirectory() as folder:
        model.save_pretrained(folder)
        return type(model).from_pretrained(folder, distributed_config=config).train()


def divide(model, mesh):
    """Apply the mesh of Lightning's or Fabric's `ModelParallelStrategy`."""
    (block,) = model.model.layers
    data_mesh = mesh["data_parallel"]
    if layout == "hsdp":
        data_mesh = dist.init_device_mesh("cpu", (2, 2), mesh_dim_names=("replicate", "shard"))
    if layout == "tensor":
        plan = {
            "gate_proj": ColwiseParallel(),
            "up_proj": ColwiseParallel(),
            "down_proj": RowwiseParallel(),
        }
        parallelize_module(block.mlp, mesh["tensor_parallel"], plan)
    fully_shard(block, mesh=data_mesh)
    return fully_shard(model, mesh=data_mesh)


def with_trainer():
    from accelerate import ParallelismConfig

    fsdp = {"fsdp": True, "fsdp_config": {"version": 2, "sync_module_states": False}}
    replicas = {"parallelism_config": ParallelismConfig(dp_replicate_size=2, dp_shard_size=2)}
    model = pretrained()
    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=ACCUMULATION,
        num_train_epochs=EPOCHS,
        learning_rate=0.01,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
        **{"fsdp2": fsdp, "hsdp": fsdp | replicas, "tensor": {}}[layout],
    )
    transformers.Trainer(model, arguments, tokens, ROWS).train()
    return model


def with_lightning():
    import lightning
    from lightning.pytorch import strategies

    class DeepSpeedOnCPU(strategies.DeepSpeedStrategy):
        """Lightning's own class insists on a GPU."""

        root_device = torch.device("cpu", 0)

        def setup_environment(self):
            strategies.DDPStrategy.setup_environment(self)

        def setup_distributed(self):
            self.set_world_ranks()
            self._init_deepspeed_distributed()

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = transformers.LlamaForCausalLM(CONFIG)

        def configure_model(self):
            if layout != "zero3":
                divide(self.net, self.device_mesh)

        def configure_optimizers(self):
            return adam(self)

        def training_step(self, batch):
            return self.net(**batch).loss

    if layout == "zero3":
        strategy = DeepSpeedOnCPU(config=ZERO, process_group_backend="gloo")
    else:
        strategy = strategies.ModelParallelStrategy(DATA_RANKS, TENSOR_RANKS)
    quiet = ("logger", "enable_progress_bar", "enable_checkpointing", "enable_model_summary")
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=RANKS,
        strategy=strategy,
        max_epochs=EPOCHS,
        accumulate_grad_batches=ACCUMULATION,
        **dict.fromkeys(quiet, False),
    )
    module = Module()
    trainer.fit(module, loader())
    return module


def accelerate_options():
    import accelerate

    if layout == "zero3":
        # As the Trainer does. Accelerate itself would see one process.
        accelerate.PartialState(cpu=True).distributed_type = accelerate.DistributedType.DEEPSPEED
        config = ZERO | {"gradient_accumulation_steps": ACCUMULATION}
        return {"deepspeed_plugin": accelerate.DeepSpeedPlugin(config, zero3_init_flag=False)}
    options = {"cpu": True}
    if layout in ("fsdp2", "hsdp"):
        options["fsdp_plugin"] = accelerate.FullyShardedDataParallelPlugin(
            2, auto_wrap_policy="transformer_based_wrap"
        )
    sizes = {"hsdp": {"dp_replicate_size": 2, "dp_shard_size": 2}, "tensor": {"tp_size": 2}}
    if layout in sizes:
        options["parallelism_config"] = accelerate.ParallelismConfig(**sizes[layout])
    return options


def with_accelerate():
    from accelerate import Accelerator

    model = pretrained()
    accelerator = Accelerator(gradient_accumulation_steps=ACCUMULATION, **accelerate_options())
    model, optimizer, batches = accelerator.prepare(model, adam(model), loader())
    step = 0
    for _ in range(EPOCHS):
        for batch in batches:
            with accelerator.accumulate(model):
                loss = model(**batch).loss
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                step += 1
                reach(step)
    return model


def with_fabric():
    from lightning.fabric import Fabric, strategies

    class DeepSpeedOnCPU(strategies.DeepSpeedStrategy):
        """Fabric's own class insists on a GPU."""

        root_device = torch.device("cpu", 0)

        def setup_environment(self):
            self._set_world_ranks()
            self._format_config()

    if layout == "zero3":
        strategy = DeepSpeedOnCPU(config=ZERO)
    else:
        strategy = strategies.ModelParallelStrategy(divide, DATA_RANKS, TENSOR_RANKS)
    fabric = Fabric(accelerator="cpu", devices=RANKS, strategy=strategy)
    fabric.launch()
    model = transformers.LlamaForCausalLM(CONFIG)
    if layout == "zero3":
        model, optimizer = fabric.setup(model, adam(model))
    else:
        model = fabric.setup_module(model)
        optimizer = fabric.setup_optimizers(adam(model))
    batches = fabric.setup_dataloaders(loader())
    step = 0
    for _ in range(EPOCHS):
        for index, batch in enumerate(batches, 1):
            loss = model(**batch).loss
            fabric.backward(loss)
            if index % ACCUMULATION == 0:
                optimizer.step()
                optimizer.zero_grad()
                step += 1
                reach(step)
    return model


def own_part(weight):
    for name in ("ds_tensor", "_local_tensor"):
        weight = getattr(weight, name, weight)
    return weight.detach().flatten()


def main():
    allow_fsdp_on_cpu()
    if layout == "zero3":
        import deepspeed

        deepspeed.init_distributed("gloo")
    transformers.set_seed(0)
    size = transformers.LlamaForCausalLM(CONFIG).num_parameters()
    train = {
        "trainer": with_trainer,
        "lightning": with_lightning,
        "accelerate": with_accelerate,
        "fabric": with_fabric,
    }[stack]
    weights = torch.cat([own_part(weight) for weight in train().parameters()])
    digest = hashlib.sha256(weights.numpy().tobytes()).hexdigest()
    Path(f"result-{dist.get_rank()}").write_text(json.dumps([digest, len(weights) / size]))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
