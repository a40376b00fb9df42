"""Every entry point restores every type of state, and notices another job.

`test_discovery.py` varies the holders.
"""

import contextlib

import pytest
import torch
from torch.utils.data import DataLoader

import unbroken
from tests.rigs.noisy_loaders import EVERY_STEP, SLOW_DISK, Failure, Plain
from tests.rigs.scripts_in_process import Script
from tests.scripts import held_state as scripts
from tests.scripts.state_kinds import Everything

pytestmark = pytest.mark.filterwarnings(SLOW_DISK)


def follow(directory, kind, fails_after=None, data=None):
    """The keeper is only in a variable."""
    model, keeper, optimizer = scripts.build(kind, scripts.Net)
    keeper.begin(model)
    loader = DataLoader(data or scripts.rows(), 8, shuffle=True)
    run = (
        Plain(loader)
        if directory is None
        else unbroken.follow(
            directory, model=model, optimizer=optimizer, loader=loader, **EVERY_STEP
        )
    )
    best = None
    with contextlib.closing(run) if directory else contextlib.nullcontext():
        for _ in run.epochs(2):
            keeper.stepped(model)  # a restart repeats this, which must be undone
            for batch in run.batches():
                if run.completed == fails_after:
                    raise Failure
                loss = keeper.loss(model, batch["x"])
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                keeper.stepped(model)
                best = best or loss.item()
                run.step(loss)
    return scripts.weights(model)


class Keeper(scripts.Keeper):
    def __init__(self, model):
        self.everything = Everything()

    def loss(self, model, x):
        return super().loss(model, x + self.everything.number())

    def stepped(self, model):
        self.everything.advance()


@pytest.mark.long
@pytest.mark.parametrize(
    "driver",
    [follow, *(pytest.param(driver, marks=pytest.mark.long) for driver in scripts.DRIVERS)],
)
def test_I24_all_types_of_state_come_back(directory, driver, capfd):
    for step in (2, 4, 7):
        scripts.fail(driver, directory, Keeper, step)
    assert driver(directory, Keeper) == driver(None, Keeper)
    assert "WARNING" not in capfd.readouterr().err


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("holder", ["model.everything", "everything"])
def test_I24_all_types_of_state_come_back_in_a_scripts_own_loop(tmp_path, capfd, holder):
    text = f"""
        from tests.scripts.state_kinds import Everything
        {holder} = Everything(without="closure")  # this module is not compiled as part of the project
        for step in range(8):
            {holder}.advance()
            update(torch.randn(4, 8) + {holder}.number())
    """  # noqa: E501
    script = Script(tmp_path, text)
    assert script.attached(fail_after=5) is None
    assert script.attached() == script.plain()
    assert "WARNING" not in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize("kind", scripts.SAVED)
def test_follow_finds_modules_and_optimizers_and_names_the_loops_variables(directory, kind, capfd):
    for step in (2, 4, 7):
        scripts.fail(follow, directory, kind, step)
    assert follow(directory, kind) == follow(None, kind)
    reasons = unbroken.open(directory).certify().resumes[-1].reasons
    assert any(reason.endswith("not restored: best") for reason in reasons)
    assert "WARNING" not in capfd.readouterr().err


@pytest.mark.filterwarnings("ignore:step 6 was interrupted")
@pytest.mark.parametrize(
    ("change", "named"),
    [
        (lambda rows: [{"x": rows[0]["x"] + 1}, *rows[1:]], "has changed in some rows"),
        (lambda rows: rows[::-1], "has a different order"),
    ],
)
def test_I38_follow_stops_before_it_trains_on_other_rows(directory, monkeypatch, change, named):
    scripts.fail(follow, directory, scripts.Keeper, 5)
    for _ in range(2):
        with pytest.raises(unbroken.Refused, match=f"{named}.*UNBROKEN_IF_CHANGED=data"):
            follow(directory, scripts.Keeper, data=change(scripts.rows()))
    assert unbroken.open(directory).steps()[-1].step == 5
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "data")
    with pytest.warns(unbroken.EnvironmentChanged, match=named):
        follow(directory, scripts.Keeper, data=change(scripts.rows()))
    assert unbroken.open(directory).steps()[-1].step == 8


def test_follow_trains_a_second_stage_on_other_rows_through_a_failure(directory):
    def stages(directory, fails_at=None):
        torch.manual_seed(0)
        model = torch.nn.Linear(4, 1)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        for epochs, rows in ((1, torch.randn(16, 4)), (3, torch.randn(16, 4))):
            loader = torch.utils.data.DataLoader(rows, batch_size=4)
            parts = {"model": model, "optimizer": optimizer, "loader": loader}
            run = unbroken.follow(directory, **parts, lose_at_most="1 step")
            for _ in run.epochs(epochs):
                for batch in run.batches():
                    if run.completed == fails_at:
                        raise KeyError
                    optimizer.zero_grad()
                    model(batch).square().mean().backward()
                    optimizer.step()
                    run.step()
        return model.weight.tolist()

    with pytest.raises(KeyError):
        stages(directory, fails_at=6)
    assert stages(directory) == stages(f"{directory}-whole")
