"""A loop on Accelerate, with the real library: killed, it ends in the same bits, and each sample
has come once in each pass.
"""

from __future__ import annotations

from collections import Counter
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from accelerate import Accelerator, DistributedType
from accelerate.utils import ProjectConfiguration

import unbroken
from tests.rigs.rescues import restarts
from tests.rigs.struck import kills, launch, with_a_rescue
from tests.rigs.tiny_run import units_by_step
from tests.scripts.accelerate_run import EPOCHS, NUM, Noisy, train
from unbroken.integrations.accelerate import follow

RANKS = 2
STEPS = 9
"""Updates of 3 passes over 22 samples, two at a time, two batches to an update, on two ranks."""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a run on two ranks that was left alone, and one that was killed at three places
    chosen by a seed.
    """
    folder = tmp_path_factory.mktemp("accelerate")
    launch(
        RANKS,
        with_a_rescue(kills(RANKS, STEPS, seed=3), step=2),
        "-m",
        "tests.scripts.accelerate_run",
        str(folder),
        preload="accelerate",
    )
    return folder


@pytest.mark.long
def test_I13_a_killed_loop_ends_in_the_same_bits(folder: Path) -> None:
    certificate = unbroken.open(folder / "hit").certify(folder / "whole")
    assert (certificate.grade, certificate.generations, certificate.losses_equal) == (
        "exact",
        4,
        True,
    ), certificate.problems
    assert (certificate.final_step, certificate.world_sizes) == (STEPS, [RANKS] * 4)
    assert units_by_step(folder / "hit") == units_by_step(folder / "whole"), (
        "the same samples in the same noise"
    )
    assert restarts(folder / "hit")[0].resumed == 1, (
        "no checkpoint was due, and no finished step was lost"
    )


@pytest.mark.long
@pytest.mark.parametrize("after", [1, 5, 6, 17])
def test_I8_each_sample_comes_once_in_each_pass_wherever_a_loop_is_left(
    tmp_path: Path, after: int
) -> None:
    whole, expected = train(tmp_path / "whole")
    with pytest.raises(ArithmeticError):
        train(tmp_path / "hit", fail_after=after)
    again, rest = train(tmp_path / "hit")
    first = rest[0][0]
    assert first <= after, "what was done since the newest snapshot is done again"
    assert rest == [one for one in expected if one[0] >= first], (
        "nothing else, and in the same order"
    )
    assert Counter(number for _, number in expected) == dict.fromkeys(range(NUM), EPOCHS)
    assert (again.completed, again.loss) == (whole.completed, whole.loss)
    assert unbroken.open(tmp_path / "hit").certify(tmp_path / "whole").grade == "exact"


def test_a_loop_that_is_made_longer_goes_on_as_if_it_had_been_so_long(tmp_path: Path) -> None:
    train(tmp_path / "whole")
    train(tmp_path / "longer", epochs=1, lose_at_most="1h")
    _, seen = train(tmp_path / "longer")
    assert seen[0][0] == 7, "a pass has 6 updates"
    assert unbroken.open(tmp_path / "longer").certify(tmp_path / "whole").grade == "exact"


def test_another_accumulation_continues_at_the_same_sample(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, expected = train(tmp_path / "whole", epochs=1)
    with pytest.raises(ArithmeticError):
        train(tmp_path / "run", fail_after=3)
    monkeypatch.setenv("ACCELERATE_GRADIENT_ACCUMULATION_STEPS", "1")
    with pytest.warns(unbroken.EnvironmentChanged, match="accumulation 2 -> 1"):
        _, rest = train(tmp_path / "run", epochs=1)
    assert [sample for _, sample in rest] == [
        sample for step, sample in expected if step >= rest[0][0]
    ]


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:step . was interrupted")
def test_an_error_of_the_loader_is_rescued_before_the_scripts_handler_runs(tmp_path, monkeypatch):
    def one_pass(seen):
        accelerator, model, own = Accelerator(cpu=True), torch.nn.Linear(4, 1), {"sum": 0}
        model, optimizer, loader = accelerator.prepare(
            model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(Noisy())
        )
        run = follow(
            tmp_path,
            accelerator,
            model=model,
            optimizer=optimizer,
            loader=loader,
            rank_extras=own,
            snapshot_every="off",
        )
        try:
            for x, _, number in run.batches():
                accelerator.backward(loss := model(x).sum())
                optimizer.step()
                run.step(loss)
                own["sum"] += int(number)
                seen.append((run.epoch, run.batch_index, own["sum"]))
        except IndexError:
            torch.nn.init.zeros_(model.weight)
        run.close()

    seen, read = [], Noisy.__getitem__
    with monkeypatch.context() as patch:
        patch.setattr(Noisy, "__getitem__", lambda self, index: read(self, range(5)[index]))
        one_pass(seen)
    one_pass(seen)
    assert seen == [(0, index, sum(range(index + 1))) for index in range(NUM)]


def test_save_state_goes_on_with_its_numbers(tmp_path):
    def saved_in_epochs(count):
        project = ProjectConfiguration(str(tmp_path), automatic_checkpoint_naming=True)
        accelerator, model = Accelerator(cpu=True, project_config=project), torch.nn.Linear(4, 1)
        model, optimizer, loader = accelerator.prepare(
            model, torch.optim.SGD(model.parameters()), torch.utils.data.DataLoader(torch.eye(4), 2)
        )
        run = follow(tmp_path / "run", accelerator, model=model, optimizer=optimizer, loader=loader)
        for _ in run.epochs(count):
            for x in run.batches():
                accelerator.backward(loss := model(x).sum())
                optimizer.step()
                accelerator.save_state()
                run.step(loss)
        return sorted(path.name for path in (tmp_path / "checkpoints").iterdir())

    saved_in_epochs(1)
    assert saved_in_epochs(2) == [f"checkpoint_{number}" for number in range(4)]


def test_megatron_is_refused_by_name(tmp_path: Path) -> None:
    accelerator = SimpleNamespace(distributed_type=DistributedType.MEGATRON_LM)
    with pytest.raises(unbroken.Refused, match="MEGATRON_LM is not supported"):
        follow(tmp_path / "run", accelerator, model=None, optimizer=None, loader=None)
