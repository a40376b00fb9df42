"""Constructs from popular training programs resume exactly, and without a warning."""

import functools
from collections import Counter
from types import SimpleNamespace

import pytest
from torch.utils.tensorboard.summary import scalar

from tests.rigs.scripts_in_process import Script
from unbroken.worker.attach import log_files

SHAPES = {
    "an environment keeps the iterator of its last actions": """
        class Environments:
            actions = None
            total = 0
            def step(self, actions):
                self.actions = iter(actions)
                self.total += sum(action for _, action in zip(range(2), self.actions))
        envs = Environments()
        for iteration in range(4):
            envs.step(np.random.rand(2))
            for epoch in range(4):
                update(torch.randn(4, 8) + envs.total)
    """,
    "an array is a reversed view": """
        colours = np.zeros((2, 3))[:, ::-1]
        for step in range(12):
            colours[0, 0] += 1
            update(torch.randn(4, 8) + colours[0, 0])
    """,
}

ENDLESS_LOADER = """
    class Repeat:
        def __init__(self, sampler):
            self.sampler = sampler
        def __iter__(self):
            while True:
                yield from self.sampler
    class Loader(DataLoader):
        def __init__(self, data, **options):
            super().__init__(data, **options)
            vars(self)["batch_sampler"] = Repeat(self.batch_sampler)
            self.iterator = None
        def __len__(self):
            return len(self.batch_sampler.sampler)
        def __iter__(self):
            if self.iterator is None:
                self.iterator = self._get_iterator()
            for _ in range(len(self)):
                yield next(self.iterator)
    loader = Loader(Noisy(8), batch_size=2, shuffle=True, generator=torch.Generator())
    validation = Loader(Noisy(4), batch_size=2, generator=torch.Generator())
    result = []
    for epoch in range(5):
        if epoch == 3:
            loader.iterator = None
        for number, batch in enumerate(loader):
            update(batch)
        result.append(sum(batch.sum() for batch in validation))
"""


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(("fail_after", "workers"), [(7, 0), (13, 0), (15, 0), (7, 1), (15, 1)])
def test_a_loader_begins_an_endless_pass_at_its_first_use_and_later_a_new_one(
    fail_after, workers, tmp_path, runtime
):
    script = Script(
        tmp_path, ENDLESS_LOADER.replace("shuffle=True", f"shuffle=True, num_workers={workers}")
    )
    expected = script.plain()
    assert script.attached(fail_after, every=1) is None
    assert script.attached() == expected
    assert not script.findings()


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("shape", SHAPES)
def test_the_resume_is_exact_and_silent(shape, tmp_path, runtime, capfd, caplog):
    script = Script(tmp_path, SHAPES[shape])
    expected = script.plain()
    assert script.attached(fail_after=8) is None
    assert script.attached() == expected
    assert "WARNING:" not in capfd.readouterr().err + caplog.text
    assert not script.findings()


def test_the_repeated_start_of_an_iteration_logs_nothing(tmp_path, runtime, monkeypatch):
    logged = []

    class FileWriter:
        def add_summary(self, summary, step):
            logged.append(summary.value[0].simple_value)

        def get_logdir(self):
            return tmp_path

    log_files.patch_tensorboard(
        SimpleNamespace(FileWriter=FileWriter, event_pb2=SimpleNamespace(Event=None))
    )
    add = FileWriter().add_summary
    monkeypatch.setattr("builtins.log", lambda n: add(scalar("rollout", n)), raising=False)
    script = Script(
        tmp_path,
        "for rollout in range(3):\n    log(rollout)\n    for epoch in range(4):\n        "
        "update(torch.randn(4, 8))",
    )
    script.attached(fail_after=8)
    script.attached()
    assert logged == [0, 1, 2]


def test_a_logger_that_numbers_its_folder_in_the_loop_keeps_the_first(
    tmp_path, runtime, monkeypatch
):
    versions = []

    class TensorBoardLogger:
        def _get_next_version(self):
            return len(versions)

    log_files.patch_logger_version(SimpleNamespace(TensorBoardLogger=TensorBoardLogger))
    script = Script(tmp_path, "for step in range(8):\n    log()\n    update(torch.randn(4, 8))")
    for fail_after in (5, None):
        first_row = functools.cache(
            lambda: versions.append(TensorBoardLogger()._get_next_version())
        )
        monkeypatch.setattr("builtins.log", first_row, raising=False)
        monkeypatch.setattr("unbroken.worker.attach.remembered._times_asked", Counter())
        script.attached(fail_after)
    assert versions == [0, 0]


def test_events_are_not_repeated_through_a_link_that_is_named_after_a_later_time(
    tmp_path, runtime, monkeypatch
):
    first = tmp_path / "ppo__1798585407"
    first.mkdir()
    (tmp_path / "ppo__1798585422").symlink_to(first)
    summary = SimpleNamespace(value=[SimpleNamespace(tag="loss", simple_value=0.0)])
    event = SimpleNamespace(step=3, wall_time=0.0, summary=summary)
    monkeypatch.setattr(log_files, "tf_records", lambda *_: [(event, 0)])
    folders = iter(sorted(tmp_path.glob("ppo__*")))
    found = []

    def open_log():
        monkeypatch.setattr("unbroken.worker.attach.remembered._times_asked", Counter())
        found.append(
            log_files._earlier_events(
                str(next(folders)), SimpleNamespace(FromString=lambda event: event)
            )
        )
        (first / "events.out.tfevents").touch()

    monkeypatch.setattr("builtins.open_log", open_log, raising=False)
    script = Script(tmp_path, "open_log()\nfor step in range(8):\n    update(torch.randn(4, 8))")
    script.attached(fail_after=5)
    script.attached()
    assert [logged.is_repeat("loss", 3, 0.0) for logged in found] == [False, True]


EXECUTOR = """
    class Executor:
        def train(self, model, loader):
            model.train()
            for batch in loader:
                update(batch)
    executor, loader = Executor(), DataLoader(Noisy(16), 4, shuffle=True)
    for epoch in range(4):
        executor.train(model, loader)
        if epoch > 9:
            update(None)
"""


def test_the_loop_in_a_method_train_of_any_object_has_a_step_for_each_batch(tmp_path):
    script = Script(tmp_path, EXECUTOR)
    expected = script.plain()
    assert script.attached(fail_after=7, every=1) is None
    assert script.attached() == expected
    assert script.num_updates == 16 - 6


def test_a_run_that_had_a_step_for_each_epoch_resumes(tmp_path, monkeypatch):
    script = Script(tmp_path, EXECUTOR)
    expected = script.plain()
    with monkeypatch.context() as older:
        older.setattr("unbroken.integrations.loops.sites.Site.has_inner", False)
        assert script.attached(fail_after=11, every=1) is None
    assert script.attached(fail_after=3, every=1) is None
    assert script.attached() == expected
    assert script.findings() == []
