"""A trainer of its own on Megatron-Core, with the habits of ms-swift's `megatron`.

Usage: on_megatron_core.py TENSOR PIPELINE OPTIMIZER

OPTIMIZER is "distributed", "constant" for one without a scheduler, "torch", "sgd" or "two".
"""

import sys
from pathlib import Path

import torch
import torch.distributed as dist
from megatron.core import mpu, tensor_parallel
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.optimizer_param_scheduler import OptimizerParamScheduler
from megatron.core.pipeline_parallel import get_forward_backward_func
from megatron.core.transformer import TransformerConfig

STEPS, LENGTH = 15, 8


def endless(loader):
    while True:
        yield from loader


def mean_loss(losses):
    return losses.mean(), {}


def forward(batches, model):
    text = next(batches)
    positions = torch.arange(LENGTH).expand(len(text), LENGTH)
    return model(text[:, :-1], positions, None, labels=text[:, 1:].contiguous()), mean_loss


class Trainer:
    def __init__(self, config, kind):
        stage = {
            "pre_process": mpu.is_pipeline_first_stage(),
            "post_process": mpu.is_pipeline_last_stage(),
        }
        self.model = GPTModel(config, get_gpt_layer_local_spec(), 32, LENGTH, **stage)
        self.iteration, self.scheduler = 0, None
        self.overlaps = overlaps = kind == "distributed"
        if kind == "torch":
            self.optimizer = torch.optim.Adam(self.model.parameters(), lr=0.01)
            return
        sharing = {"use_distributed_optimizer": overlaps, "overlap_param_gather": overlaps}
        wrapping = DistributedDataParallelConfig(overlap_grad_reduce=overlaps, **sharing)
        self.model = DistributedDataParallel(config, wrapping, self.model)
        config.finalize_model_grads_func = finalize_model_grads
        config.no_sync_func = self.model.no_sync if overlaps else None
        name = "sgd" if kind == "sgd" else "adam"
        settings = OptimizerConfig(optimizer=name, lr=0.01, min_lr=0, clip_grad=0, **sharing)
        self.optimizer = get_megatron_optimizer(settings, [self.model])
        if kind == "two":
            self.second = torch.optim.Adam([torch.zeros(1, requires_grad=True)])
        if overlaps:
            schedule = (0.0, 0.01, 0.0, 2, STEPS, "cosine", 0.0, 0.0, STEPS, "constant")
            self.scheduler = OptimizerParamScheduler(self.optimizer, *schedule)

    def train_step(self, batches):
        if isinstance(self.model, DistributedDataParallel):
            self.model.zero_grad_buffer()
        self.optimizer.zero_grad()
        forward_backward_func = get_forward_backward_func()
        forward_backward_func(
            forward_step_func=forward,
            data_iterator=batches,
            model=[self.model],
            num_microbatches=2,
            seq_length=LENGTH,
            micro_batch_size=2,
            forward_only=False,
        )
        self.optimizer.step()
        if self.scheduler is not None:
            self.scheduler.step(1)
            return
        for group in self.optimizer.param_groups:
            group["lr"] *= 0.9

    def train(self, loader):
        batches = iter(endless(loader))
        first = self.iteration
        if self.overlaps:
            self.model.disable_forward_pre_hook(param_sync=False)
        while self.iteration < STEPS:
            self.train_step(batches)
            if self.overlaps and self.iteration == first:
                self.model.enable_forward_pre_hook()
            self.iteration += 1
        if self.overlaps:
            self.model.disable_forward_pre_hook()


def main(tensor, pipeline, kind):
    dist.init_process_group("gloo")
    mpu.initialize_model_parallel(tensor, pipeline)
    torch.manual_seed(0)
    tensor_parallel.model_parallel_cuda_manual_seed(0)
    config = TransformerConfig(
        num_layers=2,
        hidden_size=16,
        num_attention_heads=2,
        tensor_model_parallel_size=tensor,
        pipeline_model_parallel_size=pipeline,
        pipeline_dtype=torch.float32,
    )
    data = torch.Generator().manual_seed(mpu.get_data_parallel_rank())
    texts = torch.randint(32, (22, LENGTH + 1), generator=data)
    trainer = Trainer(config, kind)
    trainer.train(torch.utils.data.DataLoader(texts, 2, shuffle=True, generator=data))
    sums = [one.double().sum().item() for one in trainer.model.parameters()]
    Path(f"out-{dist.get_rank()}").write_text(str(sums))


main(int(sys.argv[1]), int(sys.argv[2]), sys.argv[3])
