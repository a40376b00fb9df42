"""Which installed packages get hooks."""

import pytest

from unbroken.integrations.loops import project

LOOP = "def fit():\n    for batch in loader:\n        loss.backward()\n        optimizer.step()\n"
FILES = {
    "site-packages/fitter/__init__.py": "",
    "site-packages/fitter/deep/engine.py": LOOP,
    "site-packages/layers/__init__.py": (
        "def update():\n    loss.backward()\n    optimizer.step()\n"
    ),
    "site-packages/layers/examples/mnist.py": LOOP,
    "site-packages/split/__init__.py": LOOP.replace("optimizer.step", "after_batch"),
    "site-packages/split/callbacks.py": "def after_batch():\n    optimizer.step()\n",
    "helpers/__init__.py": "from . import launch",
    "helpers/launch.py": "import fitter",
    "own_engine.py": LOOP,
}


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("from fitter.cli import main", {"fitter"}),
        ("import torch, layers, fitter, absent  # it calls backward()", {"fitter"}),
        ("import helpers", {"fitter"}),
        ("import split", {"split"}),
        ("import layers", set()),
        ("import fitter\n" + LOOP, set()),
        ("import fitter, own_engine", set()),
        ("import fitter\nfor", set()),
    ],
)
def test_a_package_with_a_loop_joins_only_a_project_without_a_backward_pass(
    tmp_path, monkeypatch, script, expected
):
    for name, text in (FILES | {"script": script}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    assert project.training_packages(str(tmp_path / "script")) == expected
