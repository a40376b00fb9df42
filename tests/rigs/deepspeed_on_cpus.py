"""Make DeepSpeed work over Gloo without a compiler."""

from collections import defaultdict

import deepspeed
import torch.distributed as dist


def adapt_deepspeed():
    # Or the shared-memory collectives would be compiled.
    deepspeed.ops.__compatible_ops__ = defaultdict(bool)
    if not deepspeed.__version__.startswith("0.16."):
        return
    # ZeRO 3 waits only for the last of these all-gathers. NCCL completes them in order, but Gloo
    # does not.
    gather = deepspeed.zero.Init._allgather_params_coalesced

    def gather_and_wait(*args, **kwargs):
        gather(*args, **kwargs)
        dist.barrier()  # Gloo's barrier waits for all earlier work

    deepspeed.zero.Init._allgather_params_coalesced = gather_and_wait
