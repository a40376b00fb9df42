"""Keep Megatron-LM's global batch on another number of ranks.

Megatron chooses its accumulation itself, and starts only if the batch divides. The launcher
therefore gets the world sizes that fit. Other trainers fill an uneven share with a micro-batch of
weight 0 (`data/kept_batch.py`). That would be wrong here, because such a batch's router losses and
token counts do not pass through the loss that we could weigh.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Callable
from typing import Any

import torch.distributed as dist

from unbroken.data.kept_batch import KeptBatch, StepSplit, divisors


def keep_default_batch(
    config: Any, find_plan: Callable[[StepSplit], StepSplit | None]
) -> StepSplit | None:
    """Give a job without `--global-batch-size` the global batch that its run began with.

    Megatron's default would follow the number of ranks. Returns the run's planned split, or None if
    the job sets its batch size itself.
    """
    # The arguments are still None in versions whose `pretrain` parses them.
    args: Any = getattr(sys.modules["megatron.training.global_vars"], "_GLOBAL_ARGS", None)
    if (
        getattr(args, "_is_global_batch_size_explicitly_specified", True)
        or args.step_batch_size_schedule
    ):
        return None
    default = args.global_batch_size
    given = StepSplit(args.micro_batch_size, 1, default // args.micro_batch_size)
    kept = KeptBatch.choose(find_plan(given), given)
    for owner in (args, getattr(config, "train", None), getattr(config, "validation", None)):
        for name in ("global_batch_size", "eval_global_batch_size"):
            if kept.is_resized and getattr(owner, name, 0) in (default, None):
                setattr(owner, name, default * kept.accumulation)
    return kept.plan


def kept_batch(megatron: Any, plan: StepSplit | None) -> KeptBatch | None:
    """Describe the batch, and the world sizes that divide it."""
    args = megatron.get_args()
    if getattr(args, "decrease_batch_size_if_needed", False):
        return None
    mpu = megatron.mpu
    world_size = dist.get_world_size()
    ranks = mpu.get_data_parallel_world_size()
    plan = plan or StepSplit(args.micro_batch_size, max(megatron.get_num_microbatches(), 1), ranks)

    # The data-parallel ranks must divide the micro-batches of a step, of each stage of a ramp-up,
    # and of an evaluation.
    counts = [plan.num_batches, *(size // args.micro_batch_size for size in _ramp_sizes(args))]
    if plan.num_batches % ranks == 0 and getattr(args, "eval_global_batch_size", None):
        counts.append(
            args.eval_global_batch_size // (args.eval_micro_batch_size or args.micro_batch_size)
        )
    # The world size must also be a multiple of the ranks that hold one copy of the experts.
    of_experts = (
        mpu.get_expert_tensor_parallel_world_size() * mpu.get_expert_model_parallel_world_size()
    )
    of_experts *= mpu.get_pipeline_model_parallel_world_size()
    sizes = (count * world_size // ranks for count in divisors(math.gcd(*counts)))
    fitting = {world_size, *(size for size in sizes if size % of_experts == 0)}
    return KeptBatch(plan, ranks, required_sizes=tuple(sorted(fitting)))


def _ramp_sizes(args: Any) -> list[int]:
    """Return numbers whose common divisors divide each batch size of a ramp-up."""
    module = sys.modules["megatron.core.num_microbatches_calculator"]
    calculator = getattr(module, "_GLOBAL_NUM_MICROBATCHES_CALCULATOR", None)
    start_and_increment = (getattr(args, "rampup_batch_size", None) or ())[:2]
    return [
        *map(int, start_and_increment),
        *(size for _, size in getattr(calculator, "schedule", ())),
    ]
