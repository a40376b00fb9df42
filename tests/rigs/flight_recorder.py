"""Real entries in torch's flight recorder."""

import torch
import torch.distributed as dist


def record_all_reduce(*shape):
    """From torch 2.16, only a group that torch itself has registered is recorded."""
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        dist.all_reduce(torch.ones(shape))
    finally:
        dist.destroy_process_group()
