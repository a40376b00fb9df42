"""Which programs and installed packages get hooks."""

import pytest

from unbroken.integrations.loops import project

LOOP = "def fit():\n    for batch in loader:\n        loss.backward()\n        optimizer.step()\n"
FILES = {
    "site-packages/fitter/__init__.py": "# It works without a LightningModule or an L.Trainer.",
    "site-packages/fitter/deep/engine.py": LOOP,
    "site-packages/layers/__init__.py": (
        "def update():\n    loss.backward()\n    optimizer.step()\n"
    ),
    "site-packages/layers/examples/mnist.py": LOOP,
    "site-packages/split/__init__.py": LOOP.replace("optimizer.step", "after_batch"),
    "site-packages/split/callbacks.py": "def after_batch():\n    optimizer.step()\n",
    "site-packages/tuner/__init__.py": "from transformers import (\n    Seq2SeqTrainer,\n)",
    "site-packages/tuner/online.py": LOOP,
    "on_trainer.py": "from trl import SFTConfig, SFTTrainer",
    "helpers/__init__.py": "from . import launch",
    "helpers/launch.py": "import fitter",
    "own_engine.py": LOOP,
}


@pytest.fixture
def write(tmp_path, monkeypatch):
    """Write `FILES` and a script, and return the script's path."""

    def write(script):
        for name, text in (FILES | {"script": script}).items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(text)
        monkeypatch.syspath_prepend(tmp_path / "site-packages")
        return str(tmp_path / "script")

    return write


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("from fitter.cli import main", {"fitter"}),
        ("import torch, layers, fitter, absent  # it calls backward()", {"fitter"}),
        ("import helpers", {"fitter"}),
        ("import split", {"split"}),
        ("import layers", set()),
        ("import tuner", set()),
        ("import fitter\n" + LOOP, set()),
        ("import fitter, own_engine", set()),
        ("import fitter\nfor", set()),
    ],
)
def test_a_package_with_a_loop_joins_only_a_project_without_a_backward_pass(
    write, script, expected
):
    assert project.training_packages(write(script)) == expected


def test_the_flag_adds_a_package_that_has_a_trainer_too(write, monkeypatch):
    monkeypatch.setattr(project, "is_loop_expected", lambda: True)
    assert project.training_packages(write("import tuner")) == {"tuner"}


@pytest.mark.parametrize(
    ("script", "has_hooks"),
    [
        (LOOP, True),
        ("import own_engine, on_trainer", True),
        ("import importlib; importlib.import_module(name).main()", True),
        ("from transformers import TrainingArguments\nfrom own_engine import Trainer", True),
        ("import lightning as L\nclass Net(L.LightningModule): ...\n" + LOOP, True),
        ("import tuner", True),
        ("import on_trainer", False),
        ("import lightning as L\nclass Net(Mixin, L.LightningModule): ...", False),
        ("import pytorch_lightning as pl\npl.Trainer().fit(net)", False),
        ("from transformers import Trainer\nclass Own(Trainer):\n def f(s): s.backward()", False),
        ("from megatron.training import pretrain", False),
        ("import torchtitan.train.__main__", False),
        ("import unbroken\n" + LOOP, False),
        ("from unbroken.integrations.dcp import memory\n" + LOOP, False),
        ("from unbroken.store import paths\n" + LOOP, True),
        ("from ray import train\n" + LOOP, False),
    ],
)
def test_a_program_that_another_driver_protects_gets_hooks_only_on_request(
    write, monkeypatch, script, has_hooks
):
    monkeypatch.setattr(project, "has_hooks", None)
    project.begin_program(script.encode(), path := write(script))
    assert project.has_hooks == has_hooks
    monkeypatch.setattr(project, "is_loop_expected", lambda: True)
    project.begin_program(script.encode(), path)
    assert project.has_hooks
