"""A script replaces a submodule during training, and its optimizer keeps the old parameters."""

import pytest
import torch
from torch import nn

from tests.rigs.scripts_in_process import Script
from tests.rigs.step_rank import pieces_of, stack_of

REPLACEMENTS = {
    "a copy that is not trained": "model.extra = copy.deepcopy(model.extra)",
    "a trained layer": "model[0] = copy.deepcopy(model[0])",
    "a trained layer, whose copy is trained": """model[0] = copy.deepcopy(model[0])
    optimizer.add_param_group({"params": list(model[0].parameters())})""",
}

TEXT = """
model.extra = torch.nn.Identity()
model.extra.weight = torch.nn.Parameter(torch.ones(2))
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
for epoch in range(4):
    for step in range(3):
        update(torch.randn(4, 8))
    {}
result = [group["params"] for group in optimizer.state_dict()["param_groups"]]
"""


@pytest.mark.parametrize("replacement", REPLACEMENTS.values(), ids=REPLACEMENTS)
def test_snapshots_go_on_and_a_resume_is_exact(tmp_path, capsys, replacement):
    script = Script(tmp_path, TEXT.format(replacement))
    expected = script.plain()
    script.attached(5, every=1)
    script.attached(4, every=1)
    assert script.attached() == expected and script.num_updates <= 5
    assert "WARNING" not in capsys.readouterr().err and not script.findings()


@pytest.mark.parametrize("replacement", REPLACEMENTS.values(), ids=REPLACEMENTS)
def test_so_they_do_after_several_replacements_in_one_process(tmp_path, capsys, replacement):
    script = Script(tmp_path, TEXT.format(replacement))
    expected = script.plain()
    script.attached(11, every=1)
    assert script.attached() == expected and script.num_updates <= 3
    assert "WARNING" not in capsys.readouterr().err and not script.findings()


class WritesData(torch.optim.Optimizer):
    """Leaves the parameters' versions as they are, as optimizers did before torch 1.5."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                parameter.data -= parameter.grad


@pytest.mark.parametrize("kind", [torch.optim.SGD, WritesData])
def test_a_parameter_that_is_still_updated_outside_the_model_is_refused(kind):
    model = nn.Sequential(nn.Linear(2, 2))
    optimizer = kind(model.parameters())
    state = stack_of(model, optimizer)
    old, model[0] = model[0], nn.Linear(2, 2)
    pieces_of(state)
    old(torch.ones(2)).sum().backward()
    optimizer.step()
    with pytest.raises(ValueError, match="not in model="):
        pieces_of(state)


def test_so_is_one_whose_gradient_the_script_assigns():
    model = nn.Sequential(nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters())
    state = stack_of(model, optimizer)
    old, model[0] = model[0], nn.Linear(2, 2)
    pieces_of(state)
    (old.bias.grad,) = torch.autograd.grad(old(torch.ones(2)).sum(), old.bias)
    optimizer.step()
    optimizer.zero_grad()
    with pytest.raises(ValueError, match="not in model="):
        pieces_of(state)


def test_one_that_only_follows_its_last_gradient_is_not():
    model = nn.Sequential(nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters())
    state = stack_of(model, optimizer)
    model(torch.ones(2)).sum().backward()
    model[0] = nn.Linear(2, 2)
    before = pieces_of(state)
    model.zero_grad()
    optimizer.step()
    assert len(pieces_of(state)) == len(before)
