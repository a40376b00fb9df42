"""End a rank while its Gloo worker needs the GIL: `busy_gloo_worker.py ENDING`.

It forks a second rank. A callback keeps the worker busy for much longer than freeing a work does.
Without `tests/rigs/gloo_exit.py`, the ending "frees_ddp" hangs, and the other endings abort.
"""

import atexit
import os
import sys
import threading
import time

import torch
import torch.distributed as dist

# Its default arguments hold the group for good if DDP imports it after `init_process_group`.
import torch.distributed.nn

BUSY_S = 1


def train(rank, ending):
    store = dist.FileStore("store", 2)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    net = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(1, 1))
    if rank == 1:
        store.wait(["has callback"])  # or rank 0 might run it in its main thread
        dist.all_reduce(torch.ones(1))
        store.wait(["is busy"])
        os._exit(0)
    is_busy = threading.Event()

    def stay_busy(_):
        is_busy.set()
        end = time.monotonic() + BUSY_S
        while time.monotonic() < end:
            pass
        print("worker is done")

    dist.all_reduce(torch.ones(1), async_op=True).get_future().then(stay_busy)
    store.set("has callback", "")
    is_busy.wait()
    store.set("is busy", "")
    if ending != "keeps_group":
        dist.destroy_process_group()
    return None if ending == "frees_ddp" else net


if __name__ == "__main__":
    atexit.register(print, "exit handler")
    kept = train(int(os.fork() == 0), sys.argv[1])
    sys.exit(7)
