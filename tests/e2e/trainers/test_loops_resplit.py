"""`--loops` on another number of ranks continues at the first unused sample."""

import contextlib
import json
import textwrap
from collections import Counter

import pytest

import unbroken
from tests.rigs.forked_ranks import Jobs, starts
from tests.rigs.tiny_run import end_agent

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]

SETUP = """
import os, torch, torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
torch.manual_seed(0)
model = torch.nn.Linear(1, 6)
if is_sharded:
    from torch.distributed.fsdp import fully_shard
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters())
sampler = DistributedSampler(range(36))
loader = DataLoader(range(36), 2, sampler=sampler, num_workers=int(is_sharded))
result = 0
def update(epoch, batch):
    global result
    dist.barrier()
    if result == fail_at:
        os._exit(1)
    model(batch.float()[:, None]).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    result += 1
    with open("seen", "a") as file:
        file.write("".join(f"{epoch} {row}\\n" for row in batch.tolist()))
"""

EPOCHS = """
    for epoch in range(3):
        sampler.set_epoch(epoch)
        for index, batch in enumerate(loader):
            update(epoch, batch)
        assert index == len(loader) - 1
"""
LOOPS = {
    "ddp": EPOCHS,
    "fsdp2 with a worker": EPOCHS,
    "accelerate": """
    from accelerate import Accelerator
    loader = Accelerator(cpu=True).prepare(DataLoader(range(36), 2, shuffle=True))
    """
    + EPOCHS,
    "generator over epochs": """
        def epochs():
            for epoch in range(3):
                sampler.set_epoch(epoch)
                for batch in loader:
                    yield epoch, batch
        batches = epochs()
        while item := next(batches, None):
            update(*item)
    """,
    "counted batches": """
        for epoch in range(3):
            sampler.set_epoch(epoch)
            batches = iter(loader)
            for _ in range(len(loader)):
                update(epoch, next(batches))
    """,
}


@pytest.fixture(scope="module")
def jobs():
    with contextlib.closing(Jobs("loop_ranks", "deepspeed", DS_ACCELERATOR="cpu")) as found:
        yield found


@pytest.mark.checkpoints_only
@pytest.mark.parametrize("case", LOOPS)
def test_each_sample_is_used_once_in_each_epoch_as_the_job_grows_restarts_and_shrinks(
    jobs, tmp_path, case
):
    (tmp_path / "train.py").write_text(SETUP + textwrap.dedent(LOOPS[case]))
    for num_ranks, fail_at in ((2, 12), (3, 13), (3, 14), (1, None)):
        result = jobs.run(tmp_path, num_ranks, fail_at=fail_at, is_sharded="fsdp2" in case)
        end_agent(tmp_path / "run")
    assert [step for step, _ in starts(tmp_path / "run")] == [0, 12, 13, 14]
    assert result == str(14 + 6 + 18)
    seen = Counter((tmp_path / "seen").read_text().splitlines())
    assert seen == {f"{epoch} {row}": 1 for epoch in range(3) for row in range(36)}
    differences = unbroken.open(tmp_path / "run").certify().differences
    assert sum(
        "first unused sample" in one for one in differences
    ) == 2 and "did not repeat" not in str(differences)


def test_a_selection_for_each_rank_is_no_redrawn_split_after_a_resize(jobs, tmp_path):
    (tmp_path / "train.py").write_text(
        SETUP
        + textwrap.dedent("""
            own = range(dist.get_rank(), 36, dist.get_world_size())
            loader = DataLoader(torch.utils.data.Subset(list(range(36)), own), 2)
            for epoch in range(3):
                for batch in loader:
                    update(epoch, batch)
        """)
    )
    for num_ranks, fail_at in ((2, 3), (3, 5), (3, None)):
        result = jobs.run(tmp_path, num_ranks, fail_at=fail_at, is_sharded=False)
        end_agent(tmp_path / "run")
    assert result == str(3 + 4 + 12)


@pytest.mark.parametrize(("rule", "factor"), [("linear", 1.5), ("sqrt", 1.5**0.5), ("keep", 1)])
def test_batch_scaling_follows_its_rule_at_each_resize(jobs, tmp_path, rule, factor):
    """The gradient of the bias is constant, so Adam moves it by the rate in each step."""
    (tmp_path / "train.py").write_text(
        f"import os; os.environ['UNBROKEN_BATCH_SCALING'] = {rule!r}"
        + SETUP.replace("AdamW(model.parameters()", "Adam(model.parameters(), lr=0.01")
        + textwrap.dedent("""
            first = model.module.bias[0].item()
            for batch in loader:
                update(0, batch)
            result = [first - model.module.bias[0].item(), optimizer.param_groups[0]["lr"]]
        """)
    )
    for num_ranks, fail_at in ((2, 3), (3, 4), (3, 5), (2, None)):
        result = jobs.run(tmp_path, num_ranks, fail_at=fail_at, is_sharded=False)
        end_agent(tmp_path / "run")
    assert json.loads(result) == pytest.approx([0.01 * (3 + 2 * factor + 3), 0.01], rel=1e-4)
    differences = unbroken.open(tmp_path / "run").certify().differences
    assert sum("batch_scaling" in one for one in differences) == (0 if rule == "keep" else 2)


def test_two_loaders_in_one_iterator_are_refused_and_the_run_stays_usable(jobs, tmp_path):
    (tmp_path / "train.py").write_text(
        SETUP
        + "for one, other in zip(loader, DataLoader(range(99), 2)):\n    update(0, one + other)"
    )
    results = []
    for num_ranks, fail_at in ((1, 5), (2, None), (1, None)):
        results.append(jobs.run(tmp_path, num_ranks, fail_at=fail_at, is_sharded=False))
        end_agent(tmp_path / "run")
    assert "resumes only on its 1 ranks" in json.loads(results[1]) and results[2] == "18"
