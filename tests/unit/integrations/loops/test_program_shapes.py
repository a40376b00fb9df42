"""Constructs from popular training programs resume exactly, and without a warning."""

from types import SimpleNamespace

import pytest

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
}


@pytest.mark.parametrize("shape", SHAPES)
def test_the_resume_is_exact_and_silent(shape, tmp_path, runtime, capfd, caplog):
    script = Script(tmp_path, SHAPES[shape])
    expected = script.plain()
    assert script.attached(fail_after=8) is None
    assert script.attached() == expected
    assert "WARNING:" not in capfd.readouterr().err + caplog.text
    assert script.certificate().grade != "inexact"


def test_the_repeated_start_of_an_iteration_logs_nothing(tmp_path, runtime, monkeypatch):
    logged = []

    class FileWriter:
        def add_summary(self, summary, step):
            logged.append(summary)

        def get_logdir(self):
            return tmp_path

    log_files.patch_tensorboard(SimpleNamespace(FileWriter=FileWriter, event_pb2=SimpleNamespace(Event=None)))
    monkeypatch.setattr("builtins.log", FileWriter().add_summary, raising=False)
    script = Script(tmp_path, "for rollout in range(3):\n    log(rollout)\n    for epoch in range(4):\n        update(torch.randn(4, 8))")
    script.attached(fail_after=8)
    script.attached()
    assert logged == [0, 1, 2]
