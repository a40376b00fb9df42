"""Take torchrun's arguments for one node, and fork the ranks, which so import transformers once."""

import os
import runpy
import sys

import torch
import transformers.trainer  # noqa: F401
from torch.distributed.run import parse_args
from torch.multiprocessing import start_processes

from tests.rigs.ports import reserve_port


def be_rank(rank, args):
    os.environ |= dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank))
    # After a fork, torch makes a new thread pool at its first use, and two threads may race there.
    torch.set_num_threads(torch.get_num_threads())
    sys.argv = [args.training_script, *args.training_script_args]
    if args.module:
        runpy.run_module(args.training_script, run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = os.path.dirname(os.path.realpath(args.training_script))
        runpy.run_path(args.training_script, run_name="__main__")


if __name__ == "__main__":
    given = parse_args(sys.argv[1:])
    os.environ |= dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), given.nproc_per_node)
    os.environ |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(reserve_port())}
    os.environ |= {"GROUP_RANK": "0", "TORCHELASTIC_RUN_ID": "none"}
    start_processes(be_rank, (given,), int(given.nproc_per_node), start_method="fork")
    os._exit(0)
