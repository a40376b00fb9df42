"""What a restart does with the logs and checkpoints that the script has written itself."""

from types import SimpleNamespace

import pytest

from tests.rigs.attached_starts import begin_start
from unbroken.core.errors import Refused
from unbroken.worker.attach import log_files, trainings, wandb_runs
from unbroken.worker.job_files.own_checkpoints import OwnCheckpoints


@pytest.fixture
def start(tmp_path, monkeypatch):
    def start_process(*, has_run):
        begin_start(monkeypatch, tmp_path / "run")
        monkeypatch.setattr(trainings, "has_run", lambda _: has_run)

    return start_process


def test_the_csv_log_continues_without_its_torn_row_and_with_each_step_once(tmp_path, start):
    from lightning.fabric.loggers import csv_logs

    class Writer(csv_logs._ExperimentWriter):
        pass

    def log(steps):
        writer = Writer(str(tmp_path / "logs"))
        for step in steps:
            writer.log_metrics({"loss": step / 2}, step)
        writer.save()

    log_files._patch_csv_writer(Writer)
    start(has_run=False)
    log(range(3))
    with open(path := tmp_path / "logs" / "metrics.csv", "a") as file:
        file.write("1.")
    start(has_run=True)
    log(range(1, 4))
    assert path.read_text().split() == ["loss,step", "0.0,0", "0.5,1", "1.0,2", "1.5,3"]


def test_wandb_gets_no_row_again_that_its_server_has(start):
    server, summary = [], {}

    class Run:
        disabled, finish = False, None

        def __init__(self, **given):
            self.id = given.get("id", "first")
            self.config, self.summary = SimpleNamespace(_sanitize=None), dict(summary)

        def _log(self, data, **_):
            summary.update(data, _step=len(server))
            server.append(data)

    module = SimpleNamespace(init=lambda **given: Run(**given))
    wandb_runs.patch_wandb(module)
    rows = [
        {name: step / 2, "train/global_step": step}
        for step in range(1, 5)
        for name in ("train/loss", "eval/loss")
    ]
    for has_run, logged in ((False, rows[:5]), (True, rows[2:] + rows[:1])):
        start(has_run=has_run)
        run = module.init()
        for row in logged:
            run._log(data=row, step=None, commit=None)
    assert (run.id, server) == ("first", rows + rows[:1])


@pytest.fixture
def restarted(tmp_path):
    """The second attempt of a loop that has saved `checkpoint-8` through a temporary folder."""
    first = OwnCheckpoints(tmp_path / "list", 0)
    first.stepped()
    first.saving(str(tmp_path / "partial" / "weights"))
    first.renaming(str(tmp_path / "partial"), str(tmp_path / "checkpoint-8"))
    (tmp_path / "checkpoint-8").mkdir()
    (tmp_path / "checkpoint-8" / "weights").touch()
    return OwnCheckpoints(tmp_path / "list", 1)


def test_a_restart_that_has_loaded_nothing_is_stopped_before_its_first_save(tmp_path, restarted):
    restarted.reading(str(tmp_path / "config.json"))
    with pytest.raises(Refused, match="would overwrite"):
        restarted.saving(str(tmp_path / "checkpoint-8" / "weights"))


def test_a_restart_continues_if_any_process_of_the_node_has_loaded_the_checkpoint(
    tmp_path, restarted
):
    OwnCheckpoints(tmp_path / "list", 1).reading(str(tmp_path / "checkpoint-8" / "weights"))
    restarted.stepped()
    assert restarted.is_training
