"""Make FSDP2 run on the CPU with older versions of torch, which expect CUDA streams and NCCL.

Importing this changes no newer one.
"""

import torch
import torch.distributed as dist

from unbroken.core.interpreter.floors import numbers

_reduce_scatter, _split = dist.reduce_scatter_tensor, torch.split_with_sizes_copy


def reduce_scatter_with_average(output, input, op=dist.ReduceOp.SUM, group=None, async_op=False):
    """gloo has no average there."""
    if op != dist.ReduceOp.AVG:
        return _reduce_scatter(output, input, op, group, async_op)
    _reduce_scatter(output, input, dist.ReduceOp.SUM, group)
    output.div_(dist.get_world_size(group))
    return None


def split_without_counting(*args, out, **given):
    """Like CUDA's kernel, leave the version counters of the gathered parameters alone."""
    _split(*args, out=[tensor.data for tensor in out], **given)


if numbers(torch.__version__) < (2, 8):
    torch.cpu.Stream.record_event = torch.cpu.Stream.wait_event = lambda *_: None
    dist.reduce_scatter_tensor = reduce_scatter_with_average
    torch.split_with_sizes_copy = split_without_counting
