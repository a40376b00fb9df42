"""Small trainings with real torchao and bitsandbytes: in plain PyTorch, under `follow` and under
`Run`. See `forked_ranks`.
"""

import bitsandbytes
import torch
import torch.distributed as dist
import torchao.optim
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.fsdp._fully_shard._fsdp_collectives import DefaultAllGather
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import TensorDataset
from torchao.float8 import (
    Float8LinearConfig,
    convert_to_float8_training,
    precompute_float8_dynamic_scale_for_fsdp,
)
from torchao.quantization import Int8WeightOnlyConfig, quantize_
from torchao.quantization.quantize_.workflows.nf4.nf4_tensor import linear_nf4, to_nf4
from transformers import Trainer, TrainingArguments

import unbroken
from tests.rigs.forked_ranks import serve
from unbroken.integrations.huggingface import UnbrokenCallback
from unbroken.state.model_state import ModelState
from unbroken.training.own_loops.own_loop import content_digest

STEPS, WIDTH = 6, 192
OPTIMIZERS = {
    "AdamW": torch.optim.AdamW,
    "torchao 8-bit": torchao.optim.AdamW8bit,
    "torchao 4-bit": torchao.optim.AdamW4bit,
    "torchao float8": torchao.optim.AdamWFp8,
    "bitsandbytes 8-bit": bitsandbytes.optim.AdamW8bit,
}


class NF4Linear(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(
            to_nf4(torch.randn(WIDTH, WIDTH) / 14, 64, 16), requires_grad=False
        )

    def forward(self, x):
        return linear_nf4(x, self.weight)


def frozen_layer(weights):
    """Return a quantized layer.

    Those of torchao are right after a restart only if they come from the checkpoint.
    """
    if weights == "nf4":
        return NF4Linear()
    if weights == "int8":
        layer = nn.Sequential(nn.Linear(WIDTH, WIDTH, bias=False))
        quantize_(layer, Int8WeightOnlyConfig())
        return layer.requires_grad_(False)
    # Its scales are plain attributes, which a restart computes from the pretrained weights again.
    torch.manual_seed(0)
    return bitsandbytes.nn.Linear4bit(
        WIDTH, WIDTH, bias=False, quant_type="nf4", quant_storage=torch.float32
    ).to("cpu")


def build(weights, parallel):
    # 193 rows make uneven shards, of which torchao quantizes the moments of some only.
    odd_rows = WIDTH if weights == "float8" else WIDTH + 1
    model = nn.Sequential(
        nn.Linear(WIDTH, WIDTH),
        nn.Linear(WIDTH, WIDTH),
        nn.Dropout(0.1),
        nn.Linear(WIDTH, odd_rows),
    )
    if weights == "float8":
        convert_to_float8_training(
            model,
            config=Float8LinearConfig(
                emulate=True, enable_fsdp_float8_all_gather=parallel == "fsdp"
            ),
        )
    elif weights != "plain":
        model.insert(0, frozen_layer(weights))
    if parallel == "fsdp":
        return fully_shard(model)
    return DistributedDataParallel(model) if parallel == "ddp" else model


def train(folder, driver, weights="plain", optimizer="AdamW", parallel="", seed=0):
    """Return a digest of every rank's trained weights and last loss."""
    dist.init_process_group("gloo")
    torch.manual_seed(seed)
    model = build(weights, parallel)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = OPTIMIZERS[optimizer](trained, lr=1e-2)
    torch.manual_seed(dist.get_rank())

    def precompute():
        if weights == "float8" and parallel == "fsdp":
            precompute_float8_dynamic_scale_for_fsdp(model)

    precompute()
    if driver == "Run":
        data = unbroken.Batches(
            TensorDataset(torch.arange(96.0 * WIDTH).sin().view(96, WIDTH)), global_batch=48
        )
        run = unbroken.Run(
            folder,
            model=model,
            optimizer=optimizer,
            data=data,
            total_steps=STEPS,
            units=3,
            lose_at_most="1 steps",
        )
        for batch in run:
            for micro in batch:
                micro.backward(loss := model(micro.x).square().mean())
            run.step()
            precompute()
    else:
        run = (
            unbroken.follow(folder, model=model, optimizer=optimizer, lose_at_most="1 steps")
            if driver == "follow"
            else None
        )
        for _ in run.steps(STEPS) if run else range(STEPS):
            optimizer.zero_grad()
            (loss := model(torch.randn(16, WIDTH)).square().mean()).backward()
            optimizer.step()
            precompute()
            if run:
                run.step(loss)
    local = [
        parameter.detach().to_local() if parallel == "fsdp" else parameter for parameter in trained
    ]
    return of_all_ranks(content_digest([loss, *(getattr(part, "_tensor", part) for part in local)]))


class WithOwnHead(nn.Module):
    """DDP leaves the head alone, so each rank trains its own."""

    _ddp_params_and_buffers_to_ignore = ("head.weight", "head.bias")

    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return {"loss": self.head(self.body(x)).square().mean()}


def with_trainer(folder, is_protected, seed=0):
    torch.manual_seed(seed)
    options = {
        "per_device_train_batch_size": 4,
        "save_strategy": "no",
        "report_to": "none",
        "use_cpu": True,
        "disable_tqdm": True,
    }
    arguments = TrainingArguments(
        f"{folder}-output", optim="adamw_torch_8bit", max_steps=STEPS, learning_rate=1e-2, **options
    )
    data = [{"x": row} for row in torch.arange(96.0 * WIDTH).sin().view(96, WIDTH)]
    callbacks = [UnbrokenCallback(folder, lose_at_most="1 steps")] if is_protected else []
    Trainer(model := WithOwnHead(), arguments, train_dataset=data, callbacks=callbacks).train()
    return of_all_ranks(content_digest(list(model.parameters())))


def count_walks(folder, bits, changes_at):
    """Return the steps after which a model of 32 quantized layers was walked.

    Step `changes_at` replaces a constant.
    """
    if bits == 4:
        layers = [
            bitsandbytes.nn.Linear4bit(64, 64, bias=False, compress_statistics=True)
            for _ in range(32)
        ]
    else:
        layers = [
            bitsandbytes.nn.Linear8bitLt(64, 64, bias=False, has_fp16_weights=False)
            for _ in range(32)
        ]
    model = nn.Sequential(*layers, nn.Linear(64, 64)).to("cpu")
    optimizer = torch.optim.SGD(model[-1].parameters(), lr=0.1)
    run = unbroken.follow(
        folder,
        model=model,
        optimizer=optimizer,
        rescue=True,
        snapshot_every="1 steps",
        lose_at_most="1h",
    )
    walked, items = set(), ModelState.items
    ModelState.items = lambda self: walked.add(run.completed) or items(self)
    for index in run.steps(8):
        model(torch.randn(2, 64)).sum().backward()
        optimizer.step()
        if index + 1 == changes_at:
            holder, name = (
                (layers[5].weight.quant_state, "offset") if bits == 4 else (layers[5].state, "SCB")
            )
            setattr(holder, name, 2 * getattr(holder, name))
        run.step(0.0)
    return str(sorted(walked - {0, 8}))


def dispatch(folder, **options):
    if "bits" in options:
        return count_walks(folder, **options)
    return (with_trainer if "is_protected" in options else train)(folder, **options)


def of_all_ranks(digest):
    digests = [None] * dist.get_world_size()
    dist.all_gather_object(digests, digest)
    return " ".join(digests)


def gather_bytes(
    self, output_tensor, input_tensor, group, async_op=False, gather=DefaultAllGather.__call__
):
    return gather(
        self, output_tensor.view(torch.uint8), input_tensor.view(torch.uint8), group, async_op
    )


if __name__ == "__main__":
    DefaultAllGather.__call__ = gather_bytes  # Gloo has no float8
    # torchao would compile its optimizers for each shape.
    torch.compile = lambda function, **_: function
    serve(dispatch)
