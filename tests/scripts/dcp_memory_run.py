"""An FSDP2 loop with DCP memory snapshots: `python -m tests.scripts.dcp_memory_run FOLDER
memory|any|plain [RANK:STEP]`.

Prints the step that it resumed from and a digest of the final weights. The last argument kills a
rank while it stages that step. In mode "memory" a load from disk is an error, and "plain" takes no
snapshots.
"""

from __future__ import annotations

import hashlib
import os
import signal
import sys
from unittest.mock import patch

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from unbroken.checkpoint.dcp_state import DcpState
from unbroken.core import ports
from unbroken.integrations.dcp import StorageReader, StorageWriter, latest
from unbroken.integrations.dcp import memory as dcp_memory

STEPS = 6


def main(folder: str, mode: str, kill: str = "") -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(8, 64), nn.GELU(), nn.Linear(64, 1))
    fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer, rank = torch.optim.AdamW(model.parameters(), lr=1e-2), dist.get_rank()
    scale = torch.ones(8)  # replicated: one rank saves it, and all need it

    def state(step: int) -> dict:
        return dict(
            zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True),
            scale=scale,
            step=step,
        )

    loaded = state(0)
    if mode == "memory":
        with patch.object(DcpState, "open", side_effect=AssertionError("read from disk")):
            dcp_memory.load(loaded, folder)
    elif mode == "any":
        dcp_memory.load(loaded, folder)
    elif latest(folder) is not None:
        dcp.load(loaded, storage_reader=StorageReader(folder))
    set_state_dict(
        model, optimizer, model_state_dict=loaded["model"], optim_state_dict=loaded["optimizer"]
    )
    for step in range(loaded["step"] + 1, STEPS + 1):
        x = torch.randn(
            4, 8, generator=torch.Generator().manual_seed(10 * step + rank)
        ) * scale.mul_(1.1)
        (model(x) - x.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if kill == f"{rank}:{step}" and os.environ.get("TORCHELASTIC_RESTART_COUNT", "0") == "0":
            ports._armed["capture.copied"] = lambda: os.kill(os.getpid(), signal.SIGKILL)
        if mode == "plain" or step == 4:  # both kinds of save can share a folder
            dcp.save(state(step), storage_writer=StorageWriter(folder, step=step))
        else:
            dcp_memory.save(state(step), folder, step=step)
            if step == 1:  # while the agent holds its slot, step 3 would overwrite step 2
                dcp_memory.wait(folder)
    weights = b"".join(
        param.full_tensor().detach().numpy().tobytes() for param in model.parameters()
    )
    if rank == 0:
        print(loaded["step"], hashlib.sha256(weights).hexdigest())
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
