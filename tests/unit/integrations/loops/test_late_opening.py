"""An epoch loop whose optimizer is built on first use gets one run for all but two epochs."""

import psutil
import pytest

from tests.rigs.attached import Job
from tests.rigs.scripts_in_process import Script
from unbroken.integrations.loops.late_opening import WaitingLoop
from unbroken.store.heads import locate
from unbroken.store.logs.lease import read_lease

RUNNER = """
del optimizer
def train_epoch(model, optimizer, loader):
    for batch in loader:
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
        tick()
class Runner:
    def __init__(self):
        self.model, self._optimizer, self.scores = model, None, []
        self.loader = DataLoader(torch.randn(12, 8), 4, shuffle=True)
    @property
    def optimizer(self):
        if self._optimizer is None or {is_renewed}:
            self._optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        return self._optimizer
    def train(self):
        for epoch in {epochs}:
            train_epoch(self.model, self.optimizer, self.loader)
            self.scores.append((epoch, self.model(torch.randn(2, 8)).sum().item()))
runner = Runner()
runner.train()
result = runner.scores
"""


def script_of(folder, epochs="range(6)", is_renewed=False):
    return Script(folder, RUNNER.format(epochs=epochs, is_renewed=is_renewed))


def runs_in(folder):
    return sorted(path.name for path in folder.glob("run*"))


@pytest.mark.parametrize("epochs", ["range(6)", "range(1, 12, 2)", "iter('abcdef')"])
@pytest.mark.parametrize("failures", [(), (2, 4, 4, 5)], ids=["healthy", "with failures"])
def test_it_ends_with_the_plain_weights_in_three_runs(tmp_path, epochs, failures):
    script = script_of(tmp_path, epochs)
    expected = script.plain()
    for updates in failures:
        assert script.attached(fail_after=updates, every=1) is None
    assert script.attached() == expected
    assert runs_in(tmp_path) == ["run", "run-2", "run-3"]


@pytest.mark.parametrize(
    ("options", "num_runs"), [({"is_renewed": True}, 6), ({"epochs": "range(2)"}, 2)]
)
def test_other_loops_keep_a_run_for_each_iteration(tmp_path, options, num_runs):
    script = script_of(tmp_path, **options)
    assert script.attached() == script.plain() and len(runs_in(tmp_path)) == num_runs


def test_a_job_that_has_a_run_for_each_epoch_goes_on_so(tmp_path, monkeypatch):
    script = script_of(tmp_path)
    expected = script.plain()
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(WaitingLoop, "note_training", lambda *_: None)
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
def test_three_ranks_come_through_a_kill_in_the_third_run(tmp_path, runtime):
    (tmp_path / "train.py").write_text(RANKS)
    command = ["torchrun", "--standalone", "--nproc-per-node", 3, tmp_path / "train.py"]
    job = Job(tmp_path / "job", command, attach=[], env={"UNBROKEN_LOSE_AT_MOST": None})
    third = tmp_path / "job/run-3"

    def has_trained():
        lease = read_lease(*locate(str(third))) if (third / "run.json").exists() else None
        return lease is not None and (lease.status.get("last_applied") or 0) > 10

    job.wait_for(has_trained, "the third run trains")
    processes = psutil.Process(job.process.pid).children(recursive=True)
    next(one for one in processes if "(rank 1)" in " ".join(one.cmdline())).kill()
    (tmp_path / "hurry").touch()
    assert job.finish().outcome["restarts"] == 1 and "WARNING" not in job.errors
    Job(tmp_path / "plain", command).finish()
    assert (tmp_path / "job/weights").read_text() == (tmp_path / "plain/weights").read_text()
    assert runs_in(tmp_path / "job") == ["run", "run-2", "run-3"]
