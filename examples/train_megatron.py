"""Save and resume Megatron-Core's tensor-parallel layers with unbroken's `save` and `load`.

torchrun --nproc-per-node 2 examples/train_megatron.py checkpoints
torchrun --nproc-per-node 4 examples/train_megatron.py checkpoints      # resumes with another
                                                                        # degree of tensor
                                                                        # parallelism
unbroken run --nproc-per-node 2 examples/train_megatron.py checkpoints --memory
    # with memory snapshots
"""

import sys

import torch
import torch.distributed as dist
from megatron.core import ModelParallelConfig, parallel_state
from megatron.core.dist_checkpointing.optimizer import (
    get_param_id_to_sharded_param_map,
    optim_state_to_sharding_state,
)
from megatron.core.tensor_parallel import ColumnParallelLinear, RowParallelLinear
from torch import nn

from unbroken.integrations import dcp
from unbroken.integrations.dcp import memory as dcp_memory
from unbroken.integrations.megatron import load, save

STEPS = 12


class Block(nn.Module):
    """Two linear layers, cut along their inner dimension."""

    def __init__(self, config: ModelParallelConfig) -> None:
        super().__init__()
        options = {
            "config": config,
            "init_method": nn.init.xavier_normal_,
            "bias": True,
            "skip_bias_add": False,
        }
        self.up = ColumnParallelLinear(8, 60, gather_output=False, **options)
        self.down = RowParallelLinear(60, 1, input_is_parallel=True, **options)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.down(nn.functional.gelu(self.up(x)[0]))[0]


def sharded(model: Block, optimizer: torch.optim.Optimizer, step: int) -> dict:
    """Return the sharded state dict, for saving and as the template for loading."""
    about = {"dp_cp_group": parallel_state.get_data_parallel_group(with_context_parallel=True)}
    found = {
        name: layer.sharded_state_dict(f"{name}.", metadata=about)
        for name, layer in model.named_children()
    }
    moments = optimizer.state_dict()
    optim_state_to_sharding_state(
        moments, get_param_id_to_sharded_param_map(found, model.parameters())
    )
    return {"model": found, "optimizer": moments, "step": step}


def main(folder: str, memory: bool = False) -> Block:
    """Resume from `folder`, train up to STEPS and print the losses."""
    dist.init_process_group("gloo")
    parallel_state.initialize_model_parallel(tensor_model_parallel_size=dist.get_world_size())
    torch.manual_seed(0)
    model = Block(
        ModelParallelConfig(
            tensor_model_parallel_size=dist.get_world_size(), use_cpu_initialization=True
        )
    )
    optimizer, step = torch.optim.SGD(model.parameters(), lr=1e-2, momentum=0.9), 0
    optimizer.state.update(
        {param: {"momentum_buffer": torch.zeros_like(param)} for param in model.parameters()}
    )

    if (dcp_memory if memory else dcp).latest(folder) is not None:
        state = load(sharded(model, optimizer, step), folder, memory=memory)
        model.load_state_dict(
            {name: value for layer in state["model"].values() for name, value in layer.items()}
        )
        optimizer.load_state_dict(state["optimizer"])
        step = state["step"]

    while step < STEPS:
        x = torch.randn(32, 8, generator=torch.Generator().manual_seed(step))
        loss = (model(x) - x.sum(1, keepdim=True).sin()).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        if dist.get_rank() == 0:
            print(f"step {step} loss {loss.item():.4f}", flush=True)
        if step % 2 == 0:
            save(sharded(model, optimizer, step), folder, step=step, memory=memory)
    return model


if __name__ == "__main__":
    main(sys.argv[1], memory="--memory" in sys.argv)
