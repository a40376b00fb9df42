"""A function, a mode, a tag or a wrapper from an earlier epoch is there after a restart."""

import os

import pytest
import torch

from tests.rigs.scripts_in_process import Script
from unbroken.state.discovery.functions import address_of, code_at

CHOOSER = """
class Chooser:
    def first(self): return 1
    def second(self): return 2
chooser = Chooser(); chooser.scale = chooser.first
"""


def script_of(folder, set_up, change, scale):
    """`scale` counts only in the last step, so no repeated step shows a loss."""
    return Script(
        folder,
        f"""
{set_up}
for epoch in range(3):
    if epoch == 1:
        {change}
    for number in range(5):
        scale = {scale}
        update(torch.randn(4, 8) * (scale if (epoch, number) == (2, 4) else 1))
""",
    )


@pytest.mark.filterwarnings("ignore:Detected call")
@pytest.mark.parametrize(
    ("set_up", "change", "scale"),
    [
        ("chosen = torch.sin", "chosen = torch.cos", "chosen(torch.ones(()))"),
        ("chosen = torch.relu", "chosen = torch.nn.functional.softplus", "chosen(torch.ones(()))"),
        ("chosen = lambda: 1", "chosen = lambda: 2", "chosen()"),
        ("def chosen(): return 1", "def chosen(): return 2", "chosen()"),
        ("mode = torch.enable_grad", "mode = torch.no_grad", "len(mode.__name__)"),
        (CHOOSER, "chooser.scale = chooser.second", "chooser.scale()"),
        (
            "averaging = None",
            "averaging = torch.optim.swa_utils.SWALR(optimizer, 0.5)",
            "(averaging and averaging.step()) or 1",
        ),
        ("teacher = small_model()", "teacher.eval()", "1 + teacher[1].training"),
        ("", "model[0].bias.org = torch.rand(())", "getattr(model[0].bias, 'org', 1)"),
        ("model[0].bias.org = torch.ones(())", "model[0].bias.org.add_(1)", "model[0].bias.org"),
        ("optimizer.stage = 1", "optimizer.stage += 1", "optimizer.stage"),
        ("", "model = torch.nn.Sequential(model, torch.nn.Tanh())", "1"),
    ],
    ids=[
        "operator",
        "function",
        "lambda",
        "defined again",
        "class",
        "method",
        "SWALR",
        "a teacher's mode",
        "new tag",
        "written tag",
        "an optimizer's tag",
        "wrapper",
    ],
)
def test_it_is_restored(tmp_path, set_up, change, scale):
    script = script_of(tmp_path, set_up, change, scale)
    expected = script.plain()
    assert script.attached(fail_after=12, every=1) is None
    assert script.attached(fail_after=2, every=1) is None
    assert script.attached() == expected and not script.findings()


@pytest.mark.parametrize(
    ("set_up", "change", "scale", "name"),
    [
        (
            "import statistics, types; stopper = None",
            "stopper = types.SimpleNamespace(best=3, reduce=statistics.mean)",
            "stopper.best if stopper else 1",
            "stopper",
        ),
        ("def chosen(n=1): return n", "def chosen(n=2): return n", "chosen()", "chosen"),
        (
            "teacher = small_model()",
            "teacher.register_forward_hook(lambda module, inputs, output: 2 * output)",
            "teacher(torch.ones(2, 8)).mean().item()",
            "hooks.lambda",
        ),
    ],
    ids=["an object with another library's function", "defaults", "a teacher's hook"],
)
def test_what_cannot_be_restored_stops_the_restart(tmp_path, set_up, change, scale, name):
    script = script_of(tmp_path, set_up, change, scale)
    script.attached(fail_after=14, every=1)
    assert f"{name} could not be restored" in script.refusal()


@pytest.mark.parametrize("code", [os.system, eval, torch.load, os.path.join])
def test_a_snapshot_cannot_name_code_that_does_more_than_compute(code):
    assert address_of(code) is None and code_at(code.__module__, code.__name__) is None
