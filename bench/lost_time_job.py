"""The training script of `bench.lost_time`: a plain loop on two ranks that is followed, or that
saves and loads by itself.

    lost_time_job.py follow|plain FOLDER ddp|fsdp LAYERS FAILURE SECONDS

It saves after step 3. SECONDS later, rank 1 fails inside a step.
"""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 1024
SAVED_STEP = 3
MAX_STEPS = 1_000_000


class OwnCheckpoint:
    """What a script does without unbroken: torch.save under DDP, and DCP under FSDP2."""

    def __init__(self, folder: Path, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self._path, self._model, self._optimizer = folder / "checkpoint", model, optimizer
        self._is_sharded = not isinstance(model, nn.parallel.DistributedDataParallel)

    def save(self) -> None:
        if self._is_sharded:
            import torch.distributed.checkpoint as dcp

            dcp.save(self._sharded_state(), checkpoint_id=self._path)
        elif dist.get_rank() == 0:
            torch.save(
                {"model": self._model.state_dict(), "optimizer": self._optimizer.state_dict()},
                self._path,
            )

    def load(self) -> None:
        if self._is_sharded:
            import torch.distributed.checkpoint as dcp
            from torch.distributed.checkpoint.state_dict import set_state_dict

            dcp.load(state := self._sharded_state(), checkpoint_id=self._path)
            set_state_dict(
                self._model,
                self._optimizer,
                model_state_dict=state["model"],
                optim_state_dict=state["optimizer"],
            )
        else:
            state = torch.load(self._path, mmap=True)
            self._model.load_state_dict(state["model"])
            self._optimizer.load_state_dict(state["optimizer"])

    def _sharded_state(self) -> dict:
        from torch.distributed.checkpoint.state_dict import get_state_dict

        return dict(
            zip(("model", "optimizer"), get_state_dict(self._model, self._optimizer), strict=True)
        )


def build(kind: str, layers: int) -> nn.Module:
    torch.manual_seed(0)
    blocks = [nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH)) for _ in range(layers)]
    net = nn.Sequential(*blocks, nn.Dropout(0.1))
    if kind == "ddp":
        return nn.parallel.DistributedDataParallel(net)
    from torch.distributed.fsdp import fully_shard

    for module in (*blocks, net):
        fully_shard(module)
    return net


def fail(folder: Path, failure: str, step: int, began_s: float) -> None:
    facts = {
        "step": step,
        "began_s": began_s,
        "reached_s": time.monotonic(),
        "home": os.environ["XDG_RUNTIME_DIR"],
    }
    (folder / "failed.part").write_text(json.dumps(facts))
    (folder / "failed.part").rename(folder / "failed")
    if failure == "exception":
        raise OSError("a shard of the data cannot be read")
    if failure == "node":  # the benchmark kills the node
        time.sleep(600)
    os.kill(os.getpid(), signal.SIGKILL)


def main() -> None:
    loop, folder, kind, layers, failure, seconds = sys.argv[1], Path(sys.argv[2]), *sys.argv[3:]
    dist.init_process_group("gloo")
    model, saved = build(kind, int(layers)), folder / "saved"
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
    if loop == "follow":
        import unbroken

        run = unbroken.follow(folder / "run", model=model, optimizer=optimizer)
        steps, save = run.steps(MAX_STEPS), run.save
    else:
        run, checkpoint = None, OwnCheckpoint(folder, model, optimizer)
        steps, save = range(SAVED_STEP + 1 if saved.exists() else 0, MAX_STEPS), checkpoint.save
        if saved.exists():
            checkpoint.load()

    for step in steps:
        began_s = time.monotonic()
        is_due = dist.get_rank() == 1 and saved.exists() and not (folder / "failed").exists()
        is_due = is_due and began_s > float(saved.read_text()) + float(seconds)
        optimizer.zero_grad()
        loss = (model(torch.randn(16, WIDTH)) - 1).square().mean()
        if is_due and failure != "update":
            fail(folder, failure, step, began_s)
        loss.backward()
        optimizer.step()
        if is_due:
            fail(folder, failure, step, began_s)
        if run is not None:
            run.step(loss)
        dist.barrier()  # the step is finished only if both ranks have finished it
        if dist.get_rank() == 0:
            with open(folder / "steps", "a") as file:
                print(step, time.monotonic(), file=file)
        if step == SAVED_STEP and not saved.exists():
            save()
            dist.barrier()
            if dist.get_rank() == 1:
                saved.write_text(str(time.monotonic()))


if __name__ == "__main__":
    main()
