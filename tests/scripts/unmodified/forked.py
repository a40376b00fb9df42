"""`forked.py RANKS SCRIPT ARGS...` starts a Trainer script as torchrun does, but imports
transformers only once for all ranks.
"""

import multiprocessing
import os
import runpy
import sys

import transformers.trainer  # noqa: F401


def be_rank(rank):
    os.environ |= {
        "RANK": str(rank),
        "LOCAL_RANK": str(rank),
        "WORLD_SIZE": ranks,
        "LOCAL_WORLD_SIZE": ranks,
        "MASTER_ADDR": "127.0.0.1",
    }
    runpy.run_path(sys.argv[0], run_name="__main__")


_, ranks, *sys.argv = sys.argv
workers = [
    multiprocessing.get_context("fork").Process(target=be_rank, args=(rank,))
    for rank in range(int(ranks))
]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
os._exit(any(worker.exitcode for worker in workers))
