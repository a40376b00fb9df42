"""A folder that holds another job's run stops the job.

Every ordinary way of starting the same job again resumes.
"""

import random

import pytest
import torch

import unbroken
from tests.rigs.noisy_loaders import SLOW_DISK
from tests.scripts import held_state as scripts
from tests.scripts.held_state import Keeper, Net, rows

pytestmark = pytest.mark.filterwarnings(SLOW_DISK)


def corrected():
    data = rows()
    return [{"x": row["x"] + 1} for row in data]


def fine_tuned():
    model = Net()
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += 0.01 * torch.randn(
                parameter.shape, generator=torch.Generator().manual_seed(1)
            )
    return model


def unseeded():
    torch.manual_seed(random.SystemRandom().getrandbits(32))
    return Net()


@pytest.mark.long
@pytest.mark.parametrize("is_finished", [True, False])
@pytest.mark.parametrize(
    ("change", "named"),
    [({"data": corrected()}, "training data"), ({"make_model": fine_tuned}, "initial weights")],
)
@pytest.mark.parametrize("driver", scripts.DRIVERS)
def test_I24_another_job_is_stopped_and_may_continue_on_purpose(
    directory, driver, change, named, is_finished, monkeypatch
):
    driver(directory, Keeper) if is_finished else scripts.fail(driver, directory, Keeper, 5)
    with pytest.raises(
        unbroken.Refused,
        match=f"another job: the {named} differ.*new run folder.*UNBROKEN_IF_CHANGED=data",
    ):
        driver(directory, Keeper, **change)
    with monkeypatch.context() as patch, pytest.warns(unbroken.EnvironmentChanged, match=named):
        patch.setenv("UNBROKEN_IF_CHANGED", "data")
        driver(directory, Keeper, steps=12, **change)
    driver(directory, Keeper, steps=16, **change)  # the run now belongs to this job
    assert unbroken.open(directory).steps()[-1].step == 16


@pytest.mark.long
@pytest.mark.parametrize("driver", scripts.DRIVERS)
def test_a_finished_run_says_so_and_trains_on_with_more_steps(directory, driver, capfd):
    finished = driver(directory, Keeper)
    assert "nothing is left" not in capfd.readouterr().err
    assert driver(directory, Keeper) == finished
    assert "already finished at step 8, so nothing is left to train" in capfd.readouterr().err
    assert driver(directory, Keeper, steps=12) != finished
    assert "WARNING" not in capfd.readouterr().err


@pytest.mark.checkpoints_only
@pytest.mark.long
@pytest.mark.parametrize("driver", scripts.DRIVERS)
def test_a_script_without_seeds_resumes(directory, driver, capfd):
    scripts.fail(driver, directory, Keeper, 3, make_model=unseeded, data=rows(1))
    scripts.fail(driver, directory, Keeper, 5, data=rows(1), make_model=unseeded)
    driver(directory, Keeper, make_model=unseeded, data=rows(2))
    said = capfd.readouterr().err
    assert "Resumed from step 5" in said and "drawn with another seed or none" in said


@pytest.mark.long
@pytest.mark.parametrize("variable", ["", "SLURM_RESTART_COUNT", "TORCHELASTIC_RESTART_COUNT"])
@pytest.mark.parametrize(
    ("data", "named"), [(rows()[::-1], "a different order"), (corrected(), "training data differs")]
)
def test_I38_any_start_stops_at_other_rows_and_its_remedy_works(
    directory, monkeypatch, variable, data, named
):
    scripts.fail(scripts.hugging_face, directory, Keeper, 5)
    if variable:
        monkeypatch.setenv(variable, "1")
    with pytest.raises(unbroken.Refused, match=f"{named}.*UNBROKEN_IF_CHANGED=data"):
        scripts.hugging_face(directory, Keeper, data=data)
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "data")
    with pytest.warns(unbroken.EnvironmentChanged, match=named):
        scripts.hugging_face(directory, Keeper, data=data)
    assert unbroken.open(directory).steps()[-1].step == 8


@pytest.mark.long
def test_another_order_does_not_matter_to_a_finished_run(directory):
    finished = scripts.hugging_face(directory, Keeper)
    assert scripts.hugging_face(directory, Keeper, data=rows()[::-1]) == finished


@pytest.mark.long
def test_a_script_that_loads_its_own_checkpoint_resumes(directory, capfd):
    def at_step_4():
        model = Net()
        torch.nn.utils.vector_to_parameters(
            torch.frombuffer(bytearray(saved), dtype=torch.float32), model.parameters()
        )
        return model

    saved = scripts.hugging_face(None, Keeper, steps=4)
    scripts.fail(scripts.hugging_face, directory, Keeper, 6)
    assert scripts.hugging_face(directory, Keeper, make_model=at_step_4) == scripts.hugging_face(
        None, Keeper
    )
    assert "WARNING" not in capfd.readouterr().err


@pytest.mark.long
def test_I26_a_restart_that_builds_another_split_stops(directory, monkeypatch, capfd):
    splits = [
        torch.utils.data.Subset(rows(num=48), random.Random(seed).sample(range(48), 32))
        for seed in (1, 2)
    ]
    scripts.fail(scripts.accelerate, directory, Keeper, 3, data=splits[0])
    monkeypatch.setenv("TORCHELASTIC_RESTART_COUNT", "1")
    scripts.fail(scripts.accelerate, directory, Keeper, 5, data=splits[0])
    assert "WARNING" not in capfd.readouterr().err
    with pytest.raises(unbroken.Refused, match=r"another split.*IF_CHANGED=split"):
        scripts.accelerate(directory, Keeper, data=splits[1])
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "split")
    with pytest.warns(unbroken.EnvironmentChanged, match="another split"):
        scripts.accelerate(directory, Keeper, data=splits[1])
