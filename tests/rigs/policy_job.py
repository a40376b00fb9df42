"""A toy job for the recovery policies, with dropout, BatchNorm, clipping, a scheduler and an EMA,
and kills at failpoints.
"""

from __future__ import annotations

from pathlib import Path

import pytest

import unbroken
from tests.rigs.launched import SHORT_TMPDIR, WARM, Launched, launched

SCRIPT = """
import torch, unbroken
import torch.distributed as dist
from torch import nn
from torch.utils.data import TensorDataset
from unbroken.core import ports
KILLS, MODE, OPTIONS = {kills!r}, {mode!r}, {options!r}
torch.manual_seed(0)
norm = nn.LayerNorm if MODE in ("hsdp", "hsdp, unsharded") else nn.BatchNorm1d
model = nn.Sequential(nn.Linear(8, 96), norm(96), nn.Dropout(0.1), nn.Linear(96, 96), nn.Tanh(), nn.Linear(96, 1))
data, loading = TensorDataset(torch.randn(512, 8)), dict()
if MODE in ("epochs", "large"):  # gradients are sent and hashed during backward, as a large model's are
    from unbroken.training.run_loop.verification import tap
    from unbroken.training.run_loop.step import reduce
    reduce.BUCKET_BYTES = tap.BACKGROUND_BYTES = 2048
if MODE == "epochs":
    data, loading = TensorDataset(data[:128][0]), dict(num_workers=1)
if MODE == "ddp":
    dist.init_process_group("gloo")
    model = nn.parallel.DistributedDataParallel(model)
    dist.barrier()
if MODE == "hsdp":
    from torch.distributed.fsdp import fully_shard
    world = int(os.environ["WORLD_SIZE"])
    mesh = dist.device_mesh.init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("replicas", "shards"))
    fully_shard(model[3], mesh=mesh), fully_shard(model, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
ema = nn.Linear(1, 1)
run = unbroken.Run(
    os.path.join(FOLDER, "run"), model=model, optimizer=optimizer, scheduler=torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.9),
    data=unbroken.Batches(data, global_batch=32, seed=7, **loading), extras=dict(ema=ema), **dict(total_steps=16, units=8) | OPTIONS,
)
def kill_at(place, passes):
    def strike():
        passes.pop()
        if not passes:
            mark("kill")
            os.kill(os.getpid(), signal.SIGKILL)
    ports.arm(place, strike)
def before(step): pass
{more}
def in_epochs():
    for epoch in run.epochs():
        with torch.no_grad():
            model[5].weight.mul_(0.99)
        yield from run
        with torch.no_grad():
            model[5].bias.add_(0.01)
for batch in in_epochs() if MODE == "epochs" else run:
    before(batch.step)
    for step, rank, place, count in KILLS:
        if (step, rank) == (batch.step, RANK) and not [m for m in marks("armed") if (m["step"], m["rank"]) == (step, rank)]:
            mark("armed", step=step)
            kill_at(place, [0] * count)
    for micro in batch:
        if not micro.is_padding:
            mark("unit", step=micro.step, unit=micro.unit)
        micro.backward((model(micro.x)[:, 0] - micro.x[:, 0].sin()).square().mean())
    if run.step(clip_grad_norm=1.0):
        with torch.no_grad():
            ema.bias.lerp_(torch.tensor([run.loss]), 0.1)
        run.log(lr=optimizer.param_groups[0]["lr"])
        mark("applied", step=batch.step)
if MODE == "ddp":
    total = torch.ones(1)
    dist.all_reduce(total)
    assert total.item() == dist.get_world_size() == int(os.environ["WORLD_SIZE"])
mark("end")
"""  # noqa: E501

ASYNC, SHADOW = ("--policy", "async"), ("--policy", "shadow")
AWAIT_REPLACEMENT = """
def before(step):
    if step == {step} and run._policy.lacks_ranks and run._session.exchange.rank == 0:
        wait_for(lambda: run._policy.has_replacements() or run._policy._membership.has_news, 120)
"""


def script(kills=(), mode="plain", more="", **options) -> str:
    """Return the toy. A kill is (step, rank, failpoint, which pass of it)."""
    return SCRIPT.format(kills=list(kills), mode=mode, options=options, more=more)


def train(folder: Path, ranks: int, *flags: str, **given) -> Launched:
    """Run the toy to its end on one node."""
    folder.mkdir(parents=True, exist_ok=True)
    with launched(
        folder, script(**given), "--nproc-per-node", str(ranks), *WARM, *flags, env=SHORT_TMPDIR
    ) as job:
        assert job.wait(200) == 0, job.stderr
    return job


def certificate(job: Launched, reference: Path | None = None):
    """Certify the toy's run, against the folder of another one if given."""
    return unbroken.open(str(job.folder / "run")).certify(
        None if reference is None else str(reference / "run")
    )


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    return train(tmp_path_factory.mktemp("reference"), 1).folder
