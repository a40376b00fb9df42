"""What the patches of `--attach` give a job, for the cases that no attached job of the tests has.

Libraries that are not installed, or that are slow to import, are look-alikes here.
"""

import sys
from types import ModuleType, SimpleNamespace
from unittest import mock

import pytest

from tests.rigs.attached_starts import begin_start
from unbroken.agent import write_gate
from unbroken.core.launch.attachment import ATTACHMENT, Attachment
from unbroken.core.ports import SystemClock
from unbroken.integrations import verl, without_trainer
from unbroken.patching.patch import applied_patches
from unbroken.patching.phase import ProcessPhase
from unbroken.worker.attach import import_hooks, log_files, placeholder, remembered, trainings
from unbroken.worker.link import ATTEMPT_VARIABLE


@pytest.fixture(autouse=True)
def undone_afterwards():
    before = applied_patches()
    yield
    for patch in reversed(applied_patches()):
        if patch not in before:
            patch.undo()


@pytest.fixture
def start(tmp_path, monkeypatch):
    """Return a function that begins a first start, or with `has_run` a restart."""

    def start_process(*, has_run):
        begin_start(monkeypatch, tmp_path / "run")
        monkeypatch.setattr(trainings, "has_run", lambda _: has_run)

    return start_process


def imported(name, **members):
    """Return a module with these members, patched as at its import."""
    module = ModuleType(name)
    vars(module).update(members)
    target = import_hooks.PATCHES[name]
    getattr(import_hooks.module_of(target), target.partition(":")[2])(module)
    return module


@pytest.mark.parametrize("is_rank", [False, True])
def test_a_scripts_own_rank_tells_the_launcher_of_its_rendezvous(monkeypatch, is_rank):
    def init_process_group(backend):
        events.append(backend)
        raise TimeoutError

    events = []
    monkeypatch.setenv(ATTACHMENT, Attachment(directory="run", is_rank=is_rank).encoded())
    monkeypatch.setattr(placeholder, "ask", lambda _, request: events.append(request.is_waiting))
    c10d = imported("torch.distributed.distributed_c10d", init_process_group=init_process_group)
    with pytest.raises(TimeoutError):
        c10d.init_process_group(backend="gloo")
    assert events == (["gloo"] if is_rank else [True, "gloo", False])


def class_with(**methods):
    return type("LookAlike", (), methods)


@pytest.mark.parametrize(
    ("name", "path"),
    [
        ("transformers.trainer", "Trainer._save_checkpoint"),
        ("transformers.trainer", "Trainer.save_model"),
        ("transformers.modeling_utils", "PreTrainedModel.save_pretrained"),
        ("lightning.pytorch.trainer.trainer", "Trainer.save_checkpoint"),
        ("pytorch_lightning.trainer.trainer", "Trainer.save_checkpoint"),
        ("megatron.training.training", "save_checkpoint"),
    ],
)
def test_our_writes_pause_while_the_stack_saves(tmp_path, monkeypatch, name, path):
    gate = write_gate.WriteGate(SystemClock())
    gate.path = str(tmp_path / "saving")
    monkeypatch.setattr(write_gate, "_lock_paths", {gate.path})
    owner, _, method = path.rpartition(".")
    members = dict.fromkeys(["train", "fit", "_fit_impl", "pretrain"], print)
    members |= {"from_pretrained": classmethod(print), method: gate._is_script_saving}
    kind = class_with(**members)
    module = imported(
        name, Trainer=kind, PreTrainedModel=kind, is_deepspeed_zero3_enabled=bool, **members
    )
    is_paused_during_save = getattr(kind if owner else module, method)()
    assert is_paused_during_save and not gate._is_script_saving()


def test_the_deepspeed_command_passes_our_variables_to_its_other_nodes():
    runner = imported("deepspeed.launcher.runner", EXPORT_ENVS=["PYTHON"])
    assert all(name.startswith(tuple(runner.EXPORT_ENVS)) for name in (ATTACHMENT, "PYTHONPATH"))


def test_keras_is_told_once_that_it_gets_no_snapshots(monkeypatch):
    warnings = []
    monkeypatch.setattr(without_trainer, "_warn_if_unprotected", warnings.append)
    kind = class_with(apply=lambda self, gradients: gradients)
    imported("keras.src.optimizers.base_optimizer", BaseOptimizer=kind)
    assert [kind().apply(step) for step in (1, 2)] == [1, 2]
    assert warnings == [without_trainer.KERAS]


def test_an_error_that_hydra_catches_is_left_for_the_report(monkeypatch):
    from hydra._internal.utils import run_and_report
    from hydra.errors import CompactHydraException

    monkeypatch.delenv("HYDRA_FULL_ERROR", raising=False)
    monkeypatch.setattr("hydra._internal.utils.is_under_debugger", bool)
    monkeypatch.setattr(sys, "last_value", None, raising=False)
    error = CompactHydraException("no such option")
    utils = imported("hydra._internal.utils", run_and_report=run_and_report)
    with pytest.raises(SystemExit):
        utils.run_and_report(mock.Mock(side_effect=error))
    assert sys.last_value is error


def test_a_restart_of_verl_waits_for_the_gpus_of_a_lost_node(monkeypatch):
    monkeypatch.setenv(ATTEMPT_VARIABLE, "1")
    monkeypatch.setattr(verl, "nearest_training", object)
    monkeypatch.setattr(verl, "SystemClock", mock.Mock())
    check = mock.Mock(side_effect=[ValueError("4 GPUs are too few"), None])
    kind = class_with(_check_resource_available=lambda self: check())
    imported("verl.single_controller.ray.base", ResourcePoolManager=kind)
    kind()._check_resource_available()
    assert check.call_count == 2


def test_a_restart_may_give_wandb_another_start_time(start):
    from wandb.sdk.wandb_config import Config

    config = Config()
    members = {"disabled": False, "config": config, "summary": {}}
    kind = class_with(id="first", _log=print, finish=print, **members)
    wandb = imported("wandb", init=lambda **_: kind())
    for has_run, time in ((False, "9:00"), (True, "9:30")):
        start(has_run=has_run)
        wandb.init().config.started = time
    assert config.started == "9:30"


@pytest.mark.parametrize("name", ["torch.utils.tensorboard.writer", "tensorboardX.writer"])
def test_tensorboard_gets_each_step_once(tmp_path, start, name):
    """tensorboardX has the same classes as torch."""
    from torch.utils.tensorboard import summary, writer

    added = []

    class FileWriter(writer.FileWriter):
        def add_summary(self, values, step):
            added.append(step)
            super().add_summary(values, step)

    imported(name, FileWriter=FileWriter, event_pb2=writer.event_pb2)
    for has_run, steps in ((False, (1, 2)), (True, (2, 3))):
        start(has_run=has_run)
        log = FileWriter(tmp_path / "events")
        for step in steps:
            log.add_summary(summary.scalar("loss", 0.5), step)
        log.close()
    assert added == [1, 2, 3]


def test_tensorboard_gets_each_step_once_from_each_rank(tmp_path, start, monkeypatch):
    """Both ranks log one tag in one folder. Rank 1 is behind, at the failure and afterwards."""
    from torch.utils.tensorboard import summary, writer

    added = {0: [], 1: []}

    class FileWriter(writer.FileWriter):
        def add_summary(self, values, step):
            added[remembered.own_rank()].append(step)
            super().add_summary(values, step)

    imported("torch.utils.tensorboard.writer", FileWriter=FileWriter, event_pb2=writer.event_pb2)
    starts = ((False, 1, [1]), (False, 0, [1, 2]), (True, 0, [1, 2, 3]), (True, 1, [1, 2, 3]))
    for has_run, rank, steps in starts:
        start(has_run=has_run)
        monkeypatch.setenv("RANK", str(rank))
        log = FileWriter(tmp_path / "events")
        for step in steps:
            log.add_summary(summary.scalar("loss", rank), step)
        log.close()
    assert added == {0: [1, 2, 3], 1: [1, 2, 3]}


def test_tensorboard_gets_a_set_ups_values_without_a_step_once(tmp_path, start, monkeypatch):
    """Lightning logs `hp_metric` in this way. A step's values without a number are all new."""
    from torch.utils.tensorboard import summary, writer

    added = []

    class FileWriter(writer.FileWriter):
        def add_summary(self, values, step):
            added.append((values.value[0].tag, values.value[0].simple_value))
            super().add_summary(values, step)

    imported("torch.utils.tensorboard.writer", FileWriter=FileWriter, event_pb2=writer.event_pb2)
    files = SimpleNamespace(is_replaying=False, logs=SimpleNamespace(positions={}))
    monkeypatch.setattr(log_files, "job_files", lambda: files)
    for has_run, epochs in ((False, 3), (True, 5)):
        start(has_run=has_run)
        log = FileWriter(tmp_path / "events")
        files.phase = ProcessPhase.REPEATED_SET_UP if has_run else ProcessPhase.FIRST_SET_UP
        log.add_summary(summary.scalar("hp_metric", -1))
        log.add_summary(summary.scalar("epochs", epochs))
        files.phase = ProcessPhase.TRAINING
        log.add_summary(summary.scalar("rate", 0.5))
        log.close()
    assert added == [("hp_metric", -1), ("epochs", 3), ("rate", 0.5), ("epochs", 5), ("rate", 0.5)]


@pytest.mark.parametrize("package", ["lightning.fabric", "lightning_fabric"])
@pytest.mark.parametrize("module", ["csv_logs", "tensorboard"])
def test_a_fabric_logger_keeps_its_first_version(start, package, module):
    next_version = iter([4, 5]).__next__
    kind = class_with(_get_next_version=lambda self: next_version())
    writer = class_with(**dict.fromkeys(["_check_log_dir_exists", "log_metrics", "save"], print))
    imported(f"{package}.loggers.{module}", TensorBoardLogger=kind, _ExperimentWriter=writer)
    for has_run in (False, True):
        start(has_run=has_run)
        assert kind()._get_next_version() == 4
