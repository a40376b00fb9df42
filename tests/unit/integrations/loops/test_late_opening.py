"""An epoch loop whose optimizer is built on first use is one training."""

import psutil
import pytest

from tests.rigs.attached import Job
from tests.rigs.scripts_in_process import Script
from unbroken.integrations.loops import hooks
from unbroken.store.heads import locate
from unbroken.store.logs.lease import read_lease

RUNNER = """
import functools
del optimizer
def train_epoch(model, optimizer, scheduler, loader, noise):
    for batch in loader:
        optimizer.zero_grad()
        model(batch + next(noise)).square().mean().backward()
        optimizer.step()
        scheduler.step()
        tick()
class Runner:
    def __init__(self):
        self.model, self.scores, self.epoch = model, [], 0
    @functools.cached_property
    def optimizer(self):
        return torch.optim.Adam(self.model.parameters(), 0.01)
    @functools.cached_property
    def scheduler(self):
        return torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda step: 0.9**step)
    @functools.cached_property
    def loader(self):
        return DataLoader(torch.randn(12, 8), 4, shuffle=True)
    @functools.cached_property
    def noise(self):
        return (number / 100 for number in itertools.count())
    def train(self):
        {loop}:
            self.scores.append(random.random())
            train_epoch(self.model, self.optimizer, self.scheduler, self.loader, self.noise)
            self.epoch += 1
            self.scores.append((epoch, self.model(torch.randn(2, 8)).sum().item()))
runner = Runner()
runner.train()
result = runner.scores
"""
LOOPS = {
    "range": "for epoch in range(6)",
    "odd numbers": "for epoch in range(1, 12, 2)",
    "iterator": "for epoch in iter('abcdef')",
    "while": "while (epoch := self.epoch) < 6",
    "stages": "for stage in range(2):\n          for epoch in range(stage, stage + 3)",
}


def runs_in(folder):
    return sorted(path.name for path in folder.glob("run*"))


@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("failures", [(), (1, 2, 2, 4, 4, 5)], ids=["healthy", "with failures"])
def test_it_ends_with_the_plain_weights_in_one_run(tmp_path, loop, failures):
    script = Script(tmp_path, RUNNER.format(loop=LOOPS[loop]))
    expected = script.plain()
    for updates in failures:
        assert script.attached(fail_after=updates, every=1) is None
    assert script.attached() == expected
    assert script.num_updates == 18 - sum(updates - 1 for updates in failures)
    assert runs_in(tmp_path) == ["run"] and not script.findings()
    assert script.attached() == expected and script.num_updates == 0


def test_a_finished_run_gets_more_epochs(tmp_path):
    script = Script(tmp_path, RUNNER.format(loop="for epoch in range(2)"))
    script.attached()
    script.write(RUNNER.format(loop="for epoch in range(4)"))
    expected = script.plain()
    assert script.attached() == expected and script.num_updates == 6


FOLDS = """
del optimizer
class Folds:
    def train(self):
        for fold in range(3):
            self.model = torch.nn.Sequential(model, torch.nn.Linear(8, 1))
            self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
            for _ in range(3):
                self.model(torch.randn(4, 8)).sum().backward()
                self.optimizer.step()
                self.optimizer.zero_grad()
                tick()
Folds().train()
"""


def test_iterations_that_train_other_parameters_keep_a_run_each(tmp_path):
    script = Script(tmp_path, FOLDS)
    assert script.attached(fail_after=5, every=1) is None
    assert script.attached() == script.plain() and len(runs_in(tmp_path)) == 3


def test_a_job_that_has_a_run_for_each_epoch_goes_on_so(tmp_path, monkeypatch):
    script = Script(tmp_path, RUNNER.format(loop=LOOPS["range"]))
    expected = script.plain()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(hooks._LoopContext, "_open_outer_run", lambda _: None)
        assert script.attached(fail_after=11, every=1) is None
    assert script.attached() == expected and len(runs_in(tmp_path)) == 6


RANKS = """
import ctypes, time
import torch, torch.distributed as dist

dist.init_process_group("gloo")
torch.manual_seed(0)
model, optimizers = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1)), {}
torch.manual_seed(1 + dist.get_rank())
def train_epoch(optimizer):
    for _ in range(8):
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().sum().backward()
        optimizer.step()
        if ctypes.CDLL(None).access(b"../hurry", 0):
            time.sleep(0.2)  # so that the job still trains when the kill comes
for epoch in range(30):
    train_epoch(optimizers.setdefault("only", torch.optim.AdamW(model.parameters(), 0.01)))
if dist.get_rank() == 0:
    open("weights", "w").write(str(model.module.weight.tolist()))
dist.destroy_process_group()
"""


@pytest.mark.long
def test_three_ranks_come_through_a_kill_in_a_later_epoch(tmp_path, runtime):
    (tmp_path / "train.py").write_text(RANKS)
    command = ["torchrun", "--standalone", "--nproc-per-node", 3, tmp_path / "train.py"]
    job = Job(tmp_path / "job", command, attach=[], env={"UNBROKEN_LOSE_AT_MOST": None})
    run = tmp_path / "job/run"

    def has_trained():
        lease = read_lease(*locate(str(run))) if (run / "run.json").exists() else None
        return lease is not None and (lease.status.get("last_applied") or 0) > 10

    job.wait_for(has_trained, "the second epoch trains")
    processes = psutil.Process(job.process.pid).children(recursive=True)
    next(one for one in processes if "(rank 1)" in " ".join(one.cmdline())).kill()
    (tmp_path / "hurry").touch()
    assert job.finish().outcome["restarts"] == 1 and "WARNING" not in job.errors
    Job(tmp_path / "plain", command).finish()
    assert (tmp_path / "job/weights").read_text() == (tmp_path / "plain/weights").read_text()
    assert runs_in(tmp_path / "job") == ["run"]
