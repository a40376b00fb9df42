"""The FSDP2 job of `bench.campaigns.sharded_campaign`. Its arguments are FOLDER [plain].

It has dropout, an EMA, and a shard of which each forward pass writes one element. It trains up to
the step in FOLDER/last, once that file exists. Each rank shows what it is doing in FOLDER, and
leaves a digest of its final state there.
"""

from __future__ import annotations

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

import unbroken
from unbroken.core.ports import arm
from unbroken.state.sharded import local

WIDTH, DEPTH = 768, 6
FORWARD_S = 0.15
"""Each forward pass waits this long, in place of a device."""


class Sign:
    """A file that says what one thread of this rank is doing, and since when."""

    def __init__(self, path: Path) -> None:
        self._fd = os.open(path, os.O_WRONLY | os.O_CREAT)

    def show(self, step: int, doing: str) -> None:
        os.pwrite(
            self._fd, f"{os.getpid()} {step} {doing} {time.monotonic()}".ljust(64).encode(), 0
        )


def main(folder: Path, *, is_plain: bool) -> None:
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(0)
    layers = [
        nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Dropout(0.1)) for _ in range(DEPTH)
    ]
    model = fully_shard(nn.Sequential(*layers), reshard_after_forward=True)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    weights = dict(model.named_parameters())
    ema = {name: weight.detach().clone() for name, weight in weights.items()}
    torch.manual_seed(1 + rank)

    def write_shard(*_: object) -> None:
        # No sample includes it, and no version counter shows it.
        local(weights["0.0.weight"].detach()).data[5, 7] += 0.01

    model.register_forward_pre_hook(write_shard, prepend=True)

    training, copying = Sign(folder / f"training-{rank}"), Sign(folder / f"copying-{rank}")
    run = (
        None
        if is_plain
        else unbroken.follow(folder / "run", model=model, optimizer=optimizer, extras={"ema": ema})
    )
    if run is not None:
        arm("trail.begin", lambda: copying.show(run.completed, "copy"))
        arm("trail.copied", lambda: copying.show(run.completed, "copied"))

    last = folder / "last"
    for index in range(10**6) if run is None else run.steps(10**6):
        training.show(index + 1, "forward")
        loss = model(torch.randn(4, WIDTH)).square().mean()
        time.sleep(0 if is_plain else FORWARD_S)
        loss.backward()
        training.show(index + 1, "update")
        optimizer.step()
        optimizer.zero_grad()
        with torch.no_grad():
            for name, weight in weights.items():
                ema[name].lerp_(weight, 0.1)
        training.show(index + 1, "boundary")
        if run is not None:
            run.step(loss)
        if last.exists() and index + 1 == int(last.read_text()):
            break

    moments = [
        optimizer.state[weight][name]
        for weight in weights.values()
        for name in ("exp_avg", "exp_avg_sq")
    ]
    state = [*weights.values(), *ema.values(), *moments, torch.get_rng_state()]
    digest = hashlib.sha256(b"".join(local(tensor.detach()).numpy().tobytes() for tensor in state))
    (folder / f"result-{rank}").write_text(digest.hexdigest())
    dist.barrier()


if __name__ == "__main__":
    main(Path(sys.argv[1]), is_plain=sys.argv[2:] == ["plain"])
