"""A training of `adapter_stacks` as a user's command, with the stack's checkpoints and a log.

Each rank adds its pid to a file in PASSES_DIR at each forward pass, for a killer outside the job.
From pass HOLD_AT on it waits for that killer, so that the job cannot end before the kill.
Pass SLOW_PASS takes so long that the default settings must take a snapshot after its step.
"""

import itertools
import os
import random
import time
from pathlib import Path

import torch
import torch.distributed as dist

from tests.rigs.cuda.faults import strike_once
from tests.rigs.device import init_process_group
from tests.rigs.waiting import wait_until
from tests.scripts import adapter_stacks

SLOW_PASS = 3


def show_pass():
    folder = Path(os.environ["PASSES_DIR"])
    path = folder / os.environ["RANK"]
    with open(path, "ab") as file:  # a restart would cut the repeated lines from a text file
        file.write(b"%d\n" % os.getpid())
    number = path.read_bytes().count(b"\n")
    if number >= int(os.environ["HOLD_AT"]):
        wait_until((folder / "killed").exists, "the kill", 600)
    time.sleep(float(os.environ["SLOW_PASS_S" if number == SLOW_PASS else "PASS_S"]))


def log_pass():
    if os.environ["RANK"] == "0":
        with open("log.txt", "a") as file:
            print("random state", int(torch.get_rng_state().sum()), file=file)


def main():
    stack = os.environ["ADAPTER_STACK"]
    adapter_stacks.adapt_to_device(stack)
    init_process_group()
    torch.manual_seed(0)
    random.seed(0)
    adapter_stacks.on_forward.append(log_pass)
    if "PASSES_DIR" in os.environ:
        adapter_stacks.on_forward.append(show_pass)
    if "FAULTS" in os.environ:
        passes = itertools.count(1)
        adapter_stacks.on_forward.append(lambda: strike_once(next(passes)))
    net = getattr(adapter_stacks, stack)(Path.cwd(), saves="regularly", loads=False)
    Path(f"weights-{os.environ['RANK']}.txt").write_text(adapter_stacks.digest_of(net))
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
