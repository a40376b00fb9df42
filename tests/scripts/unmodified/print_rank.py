"""Print this process's ranks. Without torchrun, first meet the other ranks."""

import os

if "TORCHELASTIC_RUN_ID" not in os.environ:
    import torch.distributed as dist

    dist.init_process_group("gloo")
    dist.barrier()
    dist.destroy_process_group()
ranks = [os.environ.get(name) for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK")]
os.write(2, "<{} of {}, local {}>\n".format(*ranks).encode())
