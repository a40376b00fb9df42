"""The callback for PyTorch Lightning, with the real library: killed, it ends in the same bits, and
those are Lightning's own.
"""

from __future__ import annotations

import signal
from collections.abc import Callable, Iterator
from copy import deepcopy
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torchmetrics
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import (
    EarlyStopping,
    GradientAccumulationScheduler,
    LearningRateFinder,
    ModelCheckpoint,
)
from lightning.pytorch.plugins.precision import MixedPrecision
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import unbroken
from tests.rigs.rescues import restarts
from tests.rigs.struck import kills, launch, with_a_rescue
from tests.rigs.tiny_run import units_by_step
from tests.scripts.lightning_run import EPOCHS, NUM, Breaks, Net, Numbers, fit, train, weights
from unbroken.integrations import lightning

RANKS = 2
EXAMPLES_STEPS = 21
STEPS = 18
"""Updates of three passes over 22 samples, two at a time, two batches to an update."""


@pytest.mark.long
def test_I13_the_example_killed_three_times_on_two_ranks_ends_in_the_same_bits(
    tmp_path: Path,
) -> None:
    faults = with_a_rescue(kills(RANKS, EXAMPLES_STEPS, seed=8), step=5)
    launch(
        RANKS,
        faults,
        "-m",
        "tests.scripts.lightning_run",
        str(tmp_path),
        preload="lightning.pytorch",
    )
    assert restarts(tmp_path / "hit")[0].resumed == 4, (
        "no checkpoint was due, and no finished step was lost"
    )
    certificate = unbroken.open(tmp_path / "hit").certify(tmp_path / "whole")
    assert (certificate.grade, certificate.generations, certificate.losses_equal) == (
        "exact",
        4,
        True,
    ), certificate.problems
    assert (certificate.final_step, certificate.world_sizes) == (EXAMPLES_STEPS, [RANKS] * 4)
    assert (tmp_path / "hit.json").read_text() == (tmp_path / "whole.json").read_text(), (
        "means over a cut pass are those of a whole one"
    )


@pytest.fixture(scope="module")
def plain() -> Any:
    """A Trainer that knows nothing of us, trained to the end."""
    return fit()


def test_the_callback_changes_no_bit_of_a_training(plain: Any, tmp_path: Path) -> None:
    kept = train(tmp_path / "run")
    assert weights(kept.lightning_module) == weights(plain.lightning_module)
    assert kept.callback_metrics == plain.callback_metrics
    assert "on_run_start" not in vars(kept.fit_loop.epoch_loop), (
        "the loops have their own methods again"
    )
    done = train(tmp_path / "run")
    assert (done.global_step, done.lightning_module.seen) == (STEPS, []), (
        "what is done is not done again"
    )
    assert weights(done.lightning_module) == weights(plain.lightning_module)
    assert done.callback_metrics == plain.callback_metrics


def broken(directory: Path, after: int, *callbacks: Callback, **arguments: Any) -> Any:
    """A fit that fails after so many batches, and then a start that goes on to the end, with
    callbacks that know nothing.
    """
    fresh = deepcopy(callbacks)
    with pytest.raises(ArithmeticError):
        train(directory, *callbacks, Breaks(after), **arguments)
    return train(directory, *fresh, **arguments)


@pytest.mark.long
@pytest.mark.parametrize(
    "after", [5, 11, *(pytest.param(n, marks=pytest.mark.slow) for n in (1, 25))]
)
def test_I8_each_sample_comes_once_in_each_pass_wherever_a_fit_is_left(
    plain: Any, after: int, tmp_path: Path
) -> None:
    again = broken(tmp_path / "run", after)
    seen, expected = again.lightning_module.seen, plain.lightning_module.seen
    assert len(expected) - 2 * after <= len(seen) <= len(expected) == NUM * EPOCHS, (
        "what was done since the newest snapshot is done again"
    )
    assert seen == expected[-len(seen) :]
    assert weights(again.lightning_module) == weights(plain.lightning_module)
    assert again.callback_metrics == plain.callback_metrics


@pytest.mark.long
def test_I7_what_a_data_set_draws_comes_again(tmp_path: Path) -> None:
    data = Numbers(NUM, noise=True)
    whole, again = train(tmp_path / "whole", data=data), broken(tmp_path / "run", 13, data=data)
    assert weights(again.lightning_module) == weights(whole.lightning_module)
    assert units_by_step(tmp_path / "run") == units_by_step(tmp_path / "whole")


class TwoOptimizers(Net):
    """Steps them by itself."""

    def __init__(self) -> None:
        super().__init__()
        self.automatic_optimization = False
        self.other = torch.nn.Linear(4, 1)

    def training_step(self, batch: Any, batch_idx: int) -> None:
        for optimizer, model in zip(self.optimizers(), (self.body, self.other), strict=True):
            optimizer.zero_grad()
            self.manual_backward(torch.nn.functional.mse_loss(model(batch[0]), batch[1]))
            optimizer.step()

    def configure_optimizers(self) -> Any:
        return [
            torch.optim.AdamW(self.body.parameters()),
            torch.optim.SGD(self.other.parameters(), lr=1e-2, momentum=0.9),
        ]


class Measured(Net):
    """Has a metric with sums of its own, and something that only its hooks save."""

    def __init__(self) -> None:
        super().__init__()
        self.error = torchmetrics.MeanAbsoluteError()
        self.count = 0

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        self.count += 1
        self.error(self.body(batch[0]), batch[1])
        self.log("error", self.error, on_step=True, on_epoch=True)
        self.log("count", float(self.count), reduce_fx=max, on_step=False, on_epoch=True)
        return super().training_step(batch, batch_idx)

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint["count"] = self.count

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        self.count = checkpoint["count"]


class Average(Callback):
    """Keeps a model beside the one that is trained, and adds it in the end."""

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self.mean = torch.optim.swa_utils.AveragedModel(pl_module.body)

    def on_train_batch_end(self, trainer: Any, pl_module: Any, *given: Any) -> None:
        self.mean.update_parameters(pl_module.body)

    @torch.no_grad()
    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        for weight, mean in zip(
            pl_module.body.parameters(), self.mean.module.parameters(), strict=True
        ):
            weight += mean


class LateAverage(Average):
    """Makes its model when training begins."""

    def setup(self, *given: Any, **named: Any) -> None: ...

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        super().setup(trainer, pl_module, "fit")


class Counts(Callback):
    """Has what only its hooks save, and shows it in the weights."""

    count = 0

    def on_train_batch_end(self, *given: Any) -> None:
        self.count += 1

    def on_save_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        checkpoint["counted"] = self.count

    def on_load_checkpoint(self, trainer: Any, pl_module: Any, checkpoint: dict[str, Any]) -> None:
        self.count = checkpoint["counted"]

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        torch.nn.init.constant_(pl_module.body[0].bias, self.count)


@pytest.mark.long
@pytest.mark.parametrize(
    ("callbacks", "arguments"),
    [
        ([], {"net": TwoOptimizers, "accumulate_grad_batches": 1}),
        ([], {"net": Measured}),
        (
            [
                Average,
                Average,
                LateAverage,
                Counts,
                lambda: GradientAccumulationScheduler({0: 3, 1: 2}),
            ],
            {"accumulate_grad_batches": 1},
        ),
        ([], {"loader": {"num_workers": 1}, "max_epochs": 2}),
        (
            [],
            {
                "max_steps": 15,
                "max_epochs": -1,
                "check_val_every_n_epoch": None,
                "limit_train_batches": 9,
            },
        ),
    ],
    ids=["two optimizers", "metrics", "callbacks", "workers", "steps"],
)
def test_what_else_a_script_has_is_as_if_nothing_had_been(
    callbacks: list[Callable[[], Callback]], arguments: Any, tmp_path: Path
) -> None:
    whole = fit(*(make() for make in callbacks), **arguments)
    again = broken(tmp_path / "run", 13, *(make() for make in callbacks), **arguments)
    assert weights(again.lightning_module) == weights(whole.lightning_module)
    assert again.callback_metrics == whole.callback_metrics


class Stream(IterableDataset[Any]):
    """Cannot be asked how long it is."""

    def __iter__(self) -> Iterator[Any]:
        return map(Numbers(NUM).__getitem__, torch.randperm(NUM).tolist())


@pytest.mark.long
def test_a_stream_is_read_again_up_to_the_place_and_that_limits_the_claim(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    arguments = {"data": Stream(), "loader": {"shuffle": False}}
    whole = fit(**arguments)
    again = broken(tmp_path / "run", 17, **arguments)
    assert weights(again.lightning_module) == weights(whole.lightning_module)
    assert "the data set is iterable" in capfd.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"net": Measured, "limit_train_batches": 9},
        {"data": Stream(), "loader": {"shuffle": False}},
    ],
    ids=["data", "metrics", "stream"],
)
def test_I8_more_steps_go_on_with_the_pass_that_max_steps_had_ended(
    arguments: dict[str, Any], tmp_path: Path
) -> None:
    whole = fit(**arguments)
    first, again, more = (
        train(tmp_path / "run", max_steps=steps, **arguments) for steps in (4, 4, -1)
    )
    assert first.lightning_module.seen + more.lightning_module.seen == whole.lightning_module.seen
    assert (weights(again.lightning_module), again.callback_metrics) == (
        weights(first.lightning_module),
        first.callback_metrics,
    )
    assert weights(more.lightning_module) == weights(whole.lightning_module)
    assert more.callback_metrics == whole.callback_metrics


class Lazy(Average):
    """Makes its model when the first batch is there."""

    def setup(self, *given: Any, **named: Any) -> None: ...

    def on_train_batch_start(
        self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int
    ) -> None:
        if not hasattr(self, "mean"):
            super().setup(trainer, pl_module, "fit")


@pytest.mark.long
def test_models_of_callbacks_that_cannot_be_kept_are_told_by_name(tmp_path: Path) -> None:
    with pytest.warns(unbroken.SaveWarning, match="Lazy mean"):
        train(tmp_path / "lazy", Lazy(), max_steps=2)
    train(tmp_path / "run", LateAverage(), max_steps=2)
    with pytest.raises(
        unbroken.LayoutMismatch, match=r"the run has .*LateAverage mean.*, this script"
    ):
        train(tmp_path / "run", max_steps=4)


@pytest.mark.long
def test_a_refused_update_is_journalled_and_the_loss_scale_kept(tmp_path: Path) -> None:
    def half() -> list[MixedPrecision]:
        return [
            MixedPrecision(
                "16-mixed",
                "cpu",
                scaler=torch.amp.GradScaler("cpu", init_scale=2.0**22, growth_interval=4),
            )
        ]

    whole = fit(plugins=half())
    with pytest.raises(ArithmeticError):
        train(tmp_path / "run", Breaks(17), plugins=half())
    again = train(tmp_path / "run", plugins=half())
    assert weights(again.lightning_module) == weights(whole.lightning_module)
    assert again.precision_plugin.scaler.get_scale() == whole.precision_plugin.scaler.get_scale()
    assert 0 < unbroken.open(tmp_path / "run").certify().num_skipped < STEPS


def test_a_request_to_stop_ends_training_at_the_boundary_with_exit_code_143(
    plain: Any, tmp_path: Path
) -> None:
    with pytest.raises(SystemExit) as caught:
        train(tmp_path / "run", Breaks(9, signal.SIGTERM))
    assert caught.value.code == 143
    assert unbroken.open(tmp_path / "run").steps()[-1].step == 5, (
        "the step that was under way is finished"
    )
    assert weights(train(tmp_path / "run").lightning_module) == weights(plain.lightning_module)


def watched(folder: Path) -> dict[str, Any]:
    return {"enable_checkpointing": True, "default_root_dir": folder}


@pytest.mark.long
def test_lightnings_own_checkpoints_and_their_metric_go_on_in_their_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    keep = {"milestones": True, "keep": 1, "lose_at_most": "2 steps"}
    again = broken(
        tmp_path / "run",
        25,
        ModelCheckpoint(monitor="val_loss", save_top_k=2),
        keep=keep,
        **watched(tmp_path / "own"),
    )
    (watchdog,) = again.checkpoint_callbacks
    assert len(watchdog.best_k_models) == 2
    assert all(Path(one).exists() for one in watchdog.best_k_models), (
        "those of the first start are known"
    )
    steps = {one.step: one.milestone for one in unbroken.open(tmp_path / "run").steps()}
    assert any(steps.values())


@pytest.mark.long
def test_training_that_a_callback_has_ended_early_is_not_taken_up_again(tmp_path: Path) -> None:
    first, again = (
        train(tmp_path / "run", EarlyStopping("val_loss", patience=1, min_delta=10.0))
        for _ in range(2)
    )
    assert first.global_step == again.global_step < STEPS
    assert weights(again.lightning_module) == weights(first.lightning_module)


class Calm(Net):
    """Draws nothing: no checkpoint of Lightning's holds random states."""

    def __init__(self) -> None:
        super().__init__()
        self.body[2] = torch.nn.Identity()
        self.in_pass = []

    def validation_step(self, batch: Any, batch_idx: int) -> None: ...

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


class Flow(IterableDataset[Any]):
    """The same in each pass."""

    def __iter__(self) -> Iterator[Any]:
        return map(Numbers(NUM).__getitem__, range(NUM))


def ordered() -> dict[str, Any]:
    """An order that follows from the number of the pass, which workers draw before the
    pass begins.
    """
    return {
        "loader": {
            "sampler": DistributedSampler(Numbers(NUM), num_replicas=1, rank=0),
            "shuffle": False,
            "num_workers": 1,
        }
    }


@pytest.mark.long
@pytest.mark.parametrize(
    "data",
    [ordered, lambda: {"data": Flow(), "loader": {"shuffle": False}}],
    ids=["workers", "stream"],
)
def test_a_run_starts_from_what_lightning_has_resumed(
    data: Callable[[], dict[str, Any]], tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    own = ModelCheckpoint(tmp_path / "own", filename="{step}", every_n_train_steps=2, save_top_k=-1)
    fit(own, enable_checkpointing=True, net=Calm, **data())
    plain = fit(net=Calm, resume_from=tmp_path / "own" / "step=8.ckpt", **data())
    with pytest.raises(ArithmeticError):
        train(
            tmp_path / "run",
            Breaks(19),
            net=Calm,
            resume_from=tmp_path / "own" / "step=8.ckpt",
            **data(),
        )
    adopted = train(
        tmp_path / "run", net=Calm, resume_from=tmp_path / "own" / "step=8.ckpt", **data()
    )
    assert weights(adopted.lightning_module) == weights(plain.lightning_module)
    assert "Starting from the Trainer's step 8" in capfd.readouterr().err
    certificate = unbroken.open(tmp_path / "run").certify()
    assert (certificate.grade, certificate.final_step) == ("sequence", plain.global_step)
    assert any("step=8.ckpt (lightning, step 8 there)" in text for text in certificate.differences)


@pytest.mark.long
def test_another_batch_split_continues_at_the_same_sample(tmp_path: Path) -> None:
    first = train(tmp_path / "run", max_steps=2)
    with pytest.warns(unbroken.EnvironmentChanged, match="batch size 2 -> 1, accumulation 2 -> 4"):
        second = train(
            tmp_path / "run", max_steps=4, loader={"batch_size": 1}, accumulate_grad_batches=4
        )
    third = train(
        tmp_path / "run", max_epochs=1, loader={"batch_size": 1}, accumulate_grad_batches=4
    )
    assert [one for part in (first, second, third) for one in part.lightning_module.seen] == fit(
        max_epochs=1
    ).lightning_module.seen
    assert third.global_step == STEPS // EPOCHS
    assert (
        sum(
            "inexact resume" in text
            for text in unbroken.open(tmp_path / "run").certify().differences
        )
        == 1
    )


@pytest.mark.parametrize("arguments", [{"fast_dev_run": True}, {"limit_train_batches": 0}])
def test_a_rehearsal_and_a_fit_without_data_leave_nothing(
    arguments: dict[str, Any], tmp_path: Path
) -> None:
    train(tmp_path / "run", **arguments)
    assert not (tmp_path / "run").exists()


class Later(LearningRateFinder):
    """Searches in mid-run, as Lightning's documents show it."""

    def on_fit_start(self, *given: Any) -> None: ...


class Unseen(Net):
    def training_step(self, dataloader_iter: Any) -> None: ...


def test_what_cannot_be_kept_is_refused_by_name(tmp_path: Path) -> None:
    two = {"a": DataLoader(Numbers(4)), "b": DataLoader(Numbers(4))}
    for match, callbacks, arguments in (
        ("2 training loaders at once", [], {"data": two}),
        ("hides the data position", [], {"net": Unseen}),
        ("LearningRateFinder would search again", [Later()], {}),
    ):
        with pytest.raises(unbroken.Refused, match=match):
            train(tmp_path / "run", *callbacks, **arguments)
    assert not (tmp_path / "run").exists()


def test_xla_is_refused_by_name() -> None:
    trainer = SimpleNamespace(strategy=type("XLAStrategy", (), {"launcher": None})())
    with pytest.raises(unbroken.Refused, match="does not support XLAStrategy"):
        lightning.refusals.refuse(trainer, [])


def test_a_trainer_that_does_not_count_the_launched_processes_is_refused(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Each of them would train on all data, to the same bits, and look right."""
    monkeypatch.setenv("WORLD_SIZE", "2")
    trainer = SimpleNamespace(
        strategy=type("SingleDeviceStrategy", (), {"launcher": None})(), world_size=1
    )
    with pytest.raises(
        unbroken.Refused, match="2 processes were launched, but the Trainer expects 1"
    ):
        lightning.refusals.refuse(trainer, [])
