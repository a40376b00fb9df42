"""A TorchScript module keeps its tensors in native tables, and resumes like any other module."""

import pytest
import torch
from torch import nn

from tests.rigs.scripts_in_process import Script
from tests.rigs.step_rank import CPU
from unbroken.state.model_state import ModelState
from unbroken.training.run_loop.step.live_buffers import LiveBuffers

# torch 2.16 has only private names for `torch.jit.script` and `trace`, which older jobs call.
pytestmark = pytest.mark.filterwarnings("ignore:.*torch.jit")

PROGRAM = """
layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.BatchNorm1d(8), torch.nn.Dropout())
model = {model}
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
average = copy.deepcopy(model)
for step in range(15):
    update(torch.randn(4, 8))
    for kept, trained in zip(average.state_dict().values(), model.state_dict().values()):
        kept.copy_((kept + trained) / 2)
    if step == 3:
        model.eval()
result = average.state_dict()
"""

MODELS = {
    "scripted": "torch.jit._script.script(layers)",
    "traced": "torch.jit._trace.trace(layers[:1], torch.randn(4, 8))",
    "with a scripted layer": (
        "torch.nn.Sequential(torch.jit._script.script(layers), torch.nn.Linear(8, 8))"
    ),
}


@pytest.fixture(autouse=True)
def unoptimized():
    """After a few calls, TorchScript changes to a graph that rounds differently."""
    with torch.jit.optimized_execution(False):
        yield


@pytest.mark.parametrize("name", MODELS)
def test_the_model_and_its_average_resume_exactly(name, tmp_path, runtime, capsys):
    script = Script(tmp_path, PROGRAM.format(model=MODELS[name]))
    expected = script.plain()
    assert script.attached(fail_after=8) is None
    assert script.attached() == expected
    assert "WARNING" not in capsys.readouterr().err
    assert not script.findings()


@pytest.mark.parametrize("copy", ["clone()", "double()", "clone().half()"])
def test_an_average_that_was_never_detached_is_restored(copy, tmp_path, runtime):
    text = f"""
        result = [parameter.{copy} for parameter in model.parameters()]
        for step in range(15):
            update(torch.randn(4, 8))
            with torch.no_grad():
                for kept, trained in zip(result, model.parameters()):
                    kept.mul_(0.9).add_(trained, alpha=0.1)
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    assert script.attached(fail_after=8) is None
    assert script.attached() == expected and not script.findings()


def test_the_buffers_that_replicas_share_are_tracked():
    model = torch.jit._script.script(nn.BatchNorm1d(2))
    buffers = LiveBuffers(ModelState({"": model}, CPU))
    model(torch.randn(4, 2))
    assert not buffers.replaced() and all(buffers.changed())
    buffers.rewind()
    assert not model.running_mean.any()
