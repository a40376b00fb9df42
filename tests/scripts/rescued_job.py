"""A job with the state that a rescue finds hardest, which fails where a plan says:
`python rescued_job.py FOLDER KIND EPOCHS [plain]`.

It has BatchNorm, dropout, accumulation, an EMA, two optimizers, a frozen layer, a large constant
buffer, and a weight of which each forward pass writes one element through `.data`. With "plain" it
does not use unbroken. Each rank leaves a digest of its final state in FOLDER.

FOLDER/failures.json lists one `Failure` for each attempt of the launcher.
"""

import copy
import hashlib
import json
import os
import signal
import sys
import threading
import time
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import unbroken
from unbroken.core.ports import arm

WIDTH = 96
BATCH = 4
STEPS_PER_EPOCH = 5
DEVICE = os.environ.get("RESCUED_DEVICE", "cpu")


class Failure(NamedTuple):
    """`rank` fails when it passes `at` in `step`, or when a timer that starts there has run for
    `delay` steps.

    Attributes:
        at: "forward", "backward" (after the last one), "update" (between the optimizers) or
            "logging".
        action: "kill", "raise", "hang", or "wait" for the test to kill the node. On an accelerator
            also "assert". On the stand-in also "abort", which all ranks do.
        second: A rank that is killed during the rescue, and the failpoint.
    """

    rank: int
    step: int
    at: str = "forward"
    action: str = "kill"
    delay: float = 0.0
    second: tuple[int, str] | None = None


class Saboteur:
    def __init__(self, folder, run):
        plan, attempt = (
            folder / "failures.json",
            int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")),
        )
        failures = json.loads(plan.read_text())[attempt:] if plan.exists() else []
        self._failure = Failure(*failures[0]) if failures else Failure(-1, -1)
        self._folder, self._step, self._ends = (
            folder,
            1 if run is None else run.completed + 1,
            [time.monotonic()] * 2,
        )
        if self._failure.step < self._step:
            # On a busy machine, the last failure's timer can end several steps late.
            self._failure = self._failure._replace(step=self._step + 1)
        if self._failure.second and self._failure.second[0] == dist.get_rank():
            arm(self._failure.second[1], self._kill)
        if seconds := float(os.environ.get("RESCUED_SLOWLY_S", "0")):
            arm("rescue.begin", lambda: time.sleep(seconds))

    def passes(self, place, net=None):
        failure = self._failure
        rank = failure.rank if failure.action == "abort" else dist.get_rank()
        if (rank, self._step, place) != failure[:3]:
            return
        self._failure = Failure(-1, -1)
        if failure.delay:
            threading.Timer(failure.delay * (self._ends[-1] - self._ends[-2]), self._kill).start()
        elif failure.action == "raise":
            raise OSError(f"a bad shard at {place}")
        elif failure.action == "kill":
            self._kill()
        elif failure.action == "assert":
            self._fail_assertion()
        elif failure.action == "abort":
            self._abort_reduction(net)
        else:
            # The other ranks of the node reach this step too, and their records leave it.
            time.sleep(0.5)
            (self._folder / "waiting").touch()
            threading.Event().wait()

    def step_done(self):
        self._step += 1
        self._ends.append(time.monotonic())

    def _fail_assertion(self):
        def watchdog():
            time.sleep(0.8 * float(os.environ["RESCUED_SLOWLY_S"]))
            (self._folder / "aborted").touch()
            os.abort()

        threading.Thread(target=watchdog, daemon=True).start()
        if DEVICE == "standin":
            torch.ops.standin.fail("CUDA error: device-side assert triggered")
        torch.zeros(1, device=DEVICE)[torch.tensor([5], device=DEVICE)].item()

    def _abort_reduction(self, net):
        dist.group.WORLD.fail(torch._C._distributed_c10d.ErrorType.COMM_ERROR)
        for parameter in net.head.parameters():
            parameter.grad.fill_(0.01)

    def _kill(self):
        os.kill(os.getpid(), signal.SIGKILL)


class Net(nn.Module):
    def __init__(self, *, writes):
        super().__init__()
        self.frozen = nn.Linear(WIDTH, WIDTH).requires_grad_(False)
        self.body = nn.Sequential(
            nn.Linear(WIDTH, WIDTH),
            nn.BatchNorm1d(WIDTH),
            nn.ReLU(),
            nn.Dropout(0.2),
            nn.Linear(WIDTH, WIDTH),
        )
        self.head = nn.Linear(WIDTH, WIDTH)
        self.register_buffer("mask", torch.ones(WIDTH, WIDTH).tril())
        self._writes = writes

    def forward(self, x):
        if self._writes:
            # No sample includes it, and no version counter shows it.
            self.head.weight.data[5, 7] += 0.01
        return self.head(self.body(self.frozen(x) @ self.mask / WIDTH))


def build(kind):
    torch.manual_seed(0)
    net = Net(writes=kind == "ddp").to(DEVICE)
    if kind in ("fsdp", "hsdp"):
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard

        shape = (dist.get_world_size() // 2, 2) if kind == "hsdp" else (dist.get_world_size(),)
        mesh = init_device_mesh(DEVICE, shape, mesh_dim_names=("replicate", "shard")[-len(shape) :])
        for module in (net.body, net.head, net):
            fully_shard(module, mesh=mesh)
        ema = {name: parameter.detach().clone() for name, parameter in net.head.named_parameters()}
    else:
        ema = copy.deepcopy(net.head).requires_grad_(False)
    model = nn.parallel.DistributedDataParallel(net) if kind == "ddp" else net
    optimizers = [
        torch.optim.AdamW(net.body.parameters(), lr=1e-2),
        torch.optim.SGD(net.head.parameters(), lr=1e-2, momentum=0.9),
    ]
    return net, model, optimizers, ema


def dataset(size):
    generator = torch.Generator().manual_seed(1)
    return TensorDataset(
        torch.randn(size, WIDTH, generator=generator), torch.randn(size, WIDTH, generator=generator)
    )


def averages(ema):
    return list(ema.values() if isinstance(ema, dict) else ema.parameters())


@torch.no_grad()
def average(ema, net):
    for kept, live in zip(averages(ema), net.head.parameters(), strict=True):
        kept.lerp_(live, 0.1)


def own_loop(folder, kind, epochs, *, is_plain):
    net, model, optimizers, ema = build(kind)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizers[0], 3, 0.9)
    data = dataset(2 * BATCH * STEPS_PER_EPOCH * dist.get_world_size())
    loader = DataLoader(data, BATCH, sampler=DistributedSampler(data))
    torch.manual_seed(1 + dist.get_rank())
    own = {"loss": torch.zeros((), device=DEVICE)}
    run = None
    if not is_plain:
        parts = {
            "optimizer": optimizers,
            "scheduler": scheduler,
            "extras": {"ema": ema},
            "rank_extras": own,
        }
        run = unbroken.follow(folder / "run", model=model, loader=loader, **parts)
    saboteur = Saboteur(folder, run)
    for epoch in range(epochs) if run is None else run.epochs(epochs):
        loader.sampler.set_epoch(epoch)
        for number, (x, y) in enumerate(loader if run is None else run.batches()):
            loss = (model(x.to(DEVICE)) - y.to(DEVICE)).square().mean()
            own["loss"] += loss.detach()
            saboteur.passes("forward")
            loss.backward()
            if (number if run is None else run.batch_index) % 2 == 0:
                continue
            saboteur.passes("backward", net)
            for optimizer in optimizers:
                optimizer.step()
                # The stand-in takes the release of FSDP2's gradients, which belong to its own
                # stream, for a race.
                optimizer.zero_grad(set_to_none=kind == "ddp" or DEVICE == "cpu")
                saboteur.passes("update")
            scheduler.step()
            if run is not None:
                run.step(loss)
                run.log({"loss": loss})
            average(ema, net)
            saboteur.passes("logging")
            saboteur.step_done()
    return [*net.state_dict().values(), *averages(ema), own["loss"], torch.get_rng_state()]


def with_run(folder, epochs):
    net, model, optimizers, ema = build("run")
    data = unbroken.Batches(dataset(6 * BATCH * STEPS_PER_EPOCH), global_batch=6 * BATCH)
    steps = epochs * STEPS_PER_EPOCH
    run = unbroken.Run(
        folder / "run",
        model=model,
        optimizer=optimizers,
        data=data,
        extras={"ema": ema},
        units=6,
        total_steps=steps,
    )
    saboteur = Saboteur(folder, run)
    for batch in run:
        for micro in batch:
            x, y = micro.data
            loss = (model(x.to(DEVICE)) - y.to(DEVICE)).square().mean()
            saboteur.passes("forward")
            micro.backward(loss)
        if run.step():
            average(ema, net)
            saboteur.step_done()
    return [*net.state_dict().values(), *averages(ema)]


def main(folder, kind, epochs, plain=""):
    folder, epochs = Path(folder), int(epochs)
    if DEVICE != "cpu":
        torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group(dist.get_default_backend_for_device(DEVICE))
    state = (
        with_run(folder, epochs)
        if kind == "run"
        else own_loop(folder, kind, epochs, is_plain=bool(plain))
    )
    local = (tensor.to_local() if isinstance(tensor, DTensor) else tensor for tensor in state)
    digest = hashlib.sha256(b"".join(tensor.detach().cpu().numpy().tobytes() for tensor in local))
    (folder / f"result-{dist.get_rank()}").write_text(digest.hexdigest())
    dist.barrier()


if __name__ == "__main__":
    main(*sys.argv[1:])
