"""A loop that replaces its optimizer, as when it unfreezes a backbone, resumes exactly."""

import pytest

from tests.rigs.scripts_in_process import Script

PROGRAM = """
from torch.optim import *
from torch.optim.lr_scheduler import *
def train_epoch(optimizer, schedule):
    for _ in range(4):
        optimizer.zero_grad()
        model(torch.randn(4, 8)).square().mean().backward()
        optimizer.step()
        schedule.step()
        tick()
def main():
    model[0].requires_grad_(False)
    optimizer = SGD(model[3].parameters(), lr=0.1)
    schedule = StepLR(optimizer, 3, 0.5)
    for epoch in range(4):
        if {condition}:
            model.requires_grad_(True)
            optimizer = {optimizer}
            schedule = {schedule}
        train_epoch(optimizer, schedule)
del optimizer
main()
"""

ADAM = "AdamW([{'params': model[0].parameters(), 'lr': 0.001}, {'params': model[3].parameters()}])"
COSINE = "CosineAnnealingLR(optimizer, 12)"


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(
    ("condition", "optimizer", "schedule"),
    [
        ("epoch == 1", ADAM, COSINE),
        ("epoch == 1", "SGD(model.parameters(), 0.1, 0.9)", "OneCycleLR(optimizer, 0.1, 13)"),
        ("epoch == 1", "RMSprop(model.parameters())", "LambdaLR(optimizer, lambda n: 0.9**n)"),
        ("epoch > 0", ADAM, COSINE),
    ],
    ids=["once", "with momentum", "with a lambda", "in each epoch"],
)
def test_it_comes_through_failures_in_and_after_that_epoch(
    tmp_path, condition, optimizer, schedule
):
    text = PROGRAM.format(condition=condition, optimizer=optimizer, schedule=schedule)
    script = Script(tmp_path, text)
    expected = script.plain()
    for updates in (7, 3, 3):
        assert script.attached(fail_after=updates, every=1) is None
    assert script.attached() == expected and not script.findings()
    assert not (tmp_path / "run-2").exists()


def test_one_that_each_epoch_builds_and_that_cannot_be_saved_stops_the_restart(tmp_path):
    hooked = f"{ADAM}; optimizer.register_step_pre_hook(lambda *_: None)"
    script = Script(tmp_path, PROGRAM.format(condition="epoch", optimizer=hooked, schedule=COSINE))
    script.attached(fail_after=15, every=1)
    assert "optimizer, schedule could not be restored" in script.refusal()


JOINING = """
backbone, scale = torch.nn.Linear(8, 8), torch.ones(())
backbone.requires_grad_(False)
for epoch in range(4):
    if epoch == 1:
        {change}
        optimizer.add_param_group({{"params": joining, "lr": 0.003}})
    assert epoch < 1 or scale.requires_grad or backbone.bias.requires_grad
    for _ in range(4):
        update(backbone(torch.randn(4, 8)) * scale)
result = [backbone.state_dict(), scale]
"""


@pytest.mark.filterwarnings("error::UserWarning")
@pytest.mark.parametrize(
    "change",
    ["joining = backbone.requires_grad_(True).parameters()", "joining = [scale.requires_grad_()]"],
    ids=["another module", "a tensor"],
)
def test_parameters_of_the_set_up_may_join_the_optimizer(tmp_path, change):
    script = Script(tmp_path, JOINING.format(change=change))
    expected = script.plain()
    for updates in (7, 3, 3):
        assert script.attached(fail_after=updates, every=1) is None
    assert script.attached() == expected and not script.findings()


@pytest.mark.filterwarnings("ignore::unbroken.SaveWarning")
def test_a_parameter_that_training_creates_ends_the_snapshots_but_not_the_job(tmp_path):
    script = Script(
        tmp_path, JOINING.format(change="joining = scale = scale.clone().requires_grad_()")
    )
    expected = script.plain()
    assert script.attached(fail_after=11, every=1) is None
    assert script.attached() == expected
