"""A restart that lacks a hook or a layer which training had added never trains on without it."""

import os
from unittest import mock

import pytest

from tests.rigs.scripts_in_process import Script

MASK = "model[0].weight.register_hook(lambda gradient: gradient * torch.eye(16, 8))"
SCALE = "model[0].register_forward_hook(lambda module, inputs, output: output / 2)"
DOUBLED = """
class Doubled(torch.nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.weight, self.bias = layer.weight, layer.bias
    def forward(self, rows):
        return 2 * rows @ self.weight.T + self.bias
"""
LAZY = """
class Lazy(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.squash = None
    def forward(self, rows):
        if self.squash is None:
            self.squash = torch.nn.Tanh()
        return self.squash(rows)
model.append(Lazy())
"""


def script_of(folder, *, set_up="", epoch="pass", step="pass"):
    return Script(
        folder,
        f"""
{set_up}
for epoch in range(3):
    {epoch}
    for number in range(5):
        {step}
        update(torch.randn(4, 8))
""",
    )


@pytest.mark.parametrize(
    ("set_up", "change"),
    [("", MASK), ("", SCALE), (f"handles = [{SCALE}]", "model[0]._forward_hooks.clear()")],
    ids=["gradient", "forward", "removed"],
)
def test_a_restart_that_skips_the_change_stops(tmp_path, set_up, change):
    script = script_of(tmp_path, set_up=set_up, step=f"if (epoch, number) == (0, 1): {change}")
    script.attached(fail_after=12, every=1)
    assert "hooks.lambda could not be restored" in script.refusal()


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (f"model[0]._forward_hooks.clear(); {SCALE}", "hooks.lambda"),
        ("model[0] = Doubled(model[0])", "model.0"),
    ],
    ids=["a hook", "a layer"],
)
def test_a_change_in_two_stages_is_not_taken_for_one_of_each_step(tmp_path, change, name):
    step = f"if (epoch, number) in ((0, 1), (1, 1)): {change}"
    script = script_of(tmp_path, set_up=DOUBLED, step=step)
    script.attached(fail_after=12, every=1)
    assert f"{name} could not be restored" in script.refusal()


def test_a_hook_that_only_watches_can_be_left_to_the_script(tmp_path):
    watch = "model[0].register_forward_hook(lambda *_: None)"
    script = script_of(tmp_path, step=f"if (epoch, number) == (0, 1): {watch}")
    script.attached(fail_after=12, every=1)
    with mock.patch.dict(os.environ, UNBROKEN_VARIABLES="-hooks.lambda"):
        assert script.attached() == script.plain() and not script.findings()


@pytest.mark.parametrize(
    "where",
    [
        {"set_up": MASK},
        {"epoch": f"model[0]._forward_hooks.clear(); {SCALE}"},
        {"step": f"model[0]._forward_hooks.clear(); {SCALE}"},
    ],
    ids=["in the set-up", "in each epoch", "in each step"],
)
def test_a_hook_that_the_restart_adds_again_is_no_loss(tmp_path, where):
    script = script_of(tmp_path, **where)
    expected = script.plain()
    script.attached(fail_after=4, every=1)
    script.attached(fail_after=9, every=1)
    assert script.attached() == expected and not script.findings()


@pytest.mark.parametrize(
    ("change", "name"),
    [
        ("model[0].weight.register_hook(torch.sign)", "hooks.sign"),
        ("optimizer.register_step_post_hook(lambda *_: model[0].bias.data.abs_())", "hooks.lambda"),
        ("model[0] = Doubled(model[0])", "model.0"),
    ],
    ids=["operator", "of the optimizer", "a layer with weights"],
)
def test_a_restart_with_the_first_model_stops(tmp_path, change, name):
    script = script_of(tmp_path, set_up=DOUBLED, step=f"if (epoch, number) == (0, 1): {change}")
    script.attached(fail_after=12, every=1)
    assert f"{name} could not be restored" in script.refusal()


@pytest.mark.parametrize(
    "where",
    [
        {"epoch": "if epoch >= 1: model[1] = torch.nn.Sigmoid()"},
        {"step": "model[1] = torch.nn.Dropout(number / 10)"},
        {"step": "if (epoch, number) == (0, 1): model[1] = torch.nn.Sigmoid()"},
        {"step": "if (epoch, number) == (0, 1): model[1] = torch.nn.Dropout(0.5)"},
        {"step": "if (epoch, number) == (0, 1): model.append(torch.nn.Tanh())"},
        {"set_up": LAZY},
    ],
    ids=["in each epoch", "in each step", "once", "with other options", "appended", "on first use"],
)
def test_a_new_layer_without_weights_is_no_loss(tmp_path, where):
    script = script_of(tmp_path, **where)
    expected = script.plain()
    script.attached(fail_after=8, every=1)
    script.attached(fail_after=5, every=1)
    assert script.attached() == expected and not script.findings()
