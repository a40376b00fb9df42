"""Save unusual tensors on 1 to 4 ranks, and load each run on 1 to 4."""

import json
import os
import shutil
import sys
from pathlib import Path

import numpy as np
import torch
import torch.distributed as dist

from tests.rigs.odd_tensors import bits, odd_tensors
from tests.rigs.tiny_run import Tiny, loss_of, open_run
from tests.rigs.waiting import wait_until
from unbroken.training.collectives import exchange
from unbroken.training.session import context

folder, rank = Path(sys.argv[1]), int(sys.argv[2])


class Odd(Tiny):
    def __init__(self):
        super().__init__()
        for number, value in enumerate(odd_tensors().values()):
            if (
                isinstance(value, torch.Tensor)
                and not value.dtype.is_complex
                and value.stride() != (0,)
            ):
                self.register_buffer(f"odd{number}", value)


def life(where, world_size, name, steps, fill):
    if rank == 0:
        (folder / f"{name}.go").touch()  # the folder is there
    wait_until((folder / f"{name}.go").exists, "the other ranks")
    if rank < world_size:
        rendezvous = folder / f"{name}.store"
        os.environ.update(
            RANK=str(rank),
            WORLD_SIZE=str(world_size),
            LOCAL_RANK=str(rank),
            LOCAL_WORLD_SIZE=str(world_size),
        )
        if world_size > 1:
            dist.init_process_group(
                "gloo", init_method=f"file://{rendezvous}", rank=rank, world_size=world_size
            )
        # As in new processes: a rank that was in no earlier group counts like the others.
        exchange._times_named.clear()
        context._openings.clear()
        torch.manual_seed(1)
        model = Odd()
        odd = (
            {
                key: torch.zeros_like(v, memory_format=torch.contiguous_format)
                if isinstance(v, torch.Tensor)
                else np.zeros_like(v)
                for key, v in odd_tensors().items()
            }
            if not fill
            else {
                key: v.clone() if isinstance(v, torch.Tensor) and v.stride() == (0,) else v
                for key, v in odd_tensors().items()
            }
        )
        if not fill:
            for buffer_name, buffer in model.named_buffers():
                if buffer_name.startswith("odd"):
                    buffer.copy_(torch.zeros_like(buffer))
        run = open_run(
            where, model=model, units=4, total_steps=steps, extras={"odd": odd, "note": name}
        )
        for batch in run:
            for micro in batch:
                micro.backward(loss_of(run.model, micro))
            run.step()
        wanted = odd_tensors()
        assert {k: bits(v) for k, v in odd.items()} == {k: bits(v) for k, v in wanted.items()}, (
            where,
            world_size,
        )
        for number, (key, value) in enumerate(wanted.items()):
            if hasattr(model, f"odd{number}"):
                assert bits(getattr(model, f"odd{number}")) == bits(value), (key, world_size)
        if world_size > 1:
            dist.destroy_process_group()
    (folder / f"{name}.done{rank}").touch()
    for other in range(4):
        wait_until((folder / f"{name}.done{other}").exists, "the other ranks")


for a in (1, 2, 3, 4):
    life(folder / f"run{a}", a, f"{a}save", 1, True)
    for b in (1, 2, 3, 4):
        if rank == 0:
            shutil.copytree(folder / f"run{a}", folder / f"run{a}{b}")
        life(folder / f"run{a}{b}", b, f"{a}{b}load", 2, False)
print(json.dumps("all"))
