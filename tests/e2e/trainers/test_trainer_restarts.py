"""Hooks, samplers and batch splits across a restart, compared with the same Trainer without
unbroken.
"""

from __future__ import annotations

import signal
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback
from torch.utils.data import DataLoader
from transformers import Trainer, TrainerCallback

import unbroken
from tests.rigs.samplers import Buckets, SharesGlobalGenerator, ShuffledInPlace
from tests.rigs.struck import launch
from tests.rigs.trainer_logs import without_timings
from tests.scripts import lightning_run as pl
from tests.scripts import three_ranks
from tests.scripts import trainer_run as hf

long = pytest.mark.long


def stop(rig: Any, directory: Path, after: int, *callbacks: Any, **arguments: Any) -> None:
    """Stop at the end of the step that follows `after`. With 0, fail before the first step."""
    with pytest.raises(SystemExit if after else ArithmeticError):
        rig.train(
            directory, *callbacks, rig.Breaks(after, signal.SIGTERM if after else 0), **arguments
        )


class Perturbs(TrainerCallback):
    @torch.no_grad()
    def on_train_begin(self, args: Any, state: Any, control: Any, model: Any, **given: Any) -> None:
        next(model.parameters()).mul_(0.9 + torch.rand(()) / 10)

    on_epoch_begin = on_evaluate = on_train_begin

    def on_step_end(
        self, args: Any, state: Any, control: Any, train_dataloader: Any, **given: Any
    ) -> None:
        if state.global_step == 7:
            next(iter(train_dataloader))


@pytest.mark.long
@pytest.mark.parametrize(
    "sampler", [ShuffledInPlace, pytest.param(SharesGlobalGenerator, marks=long)]
)
def test_hugging_face_hooks_take_effect_once(
    sampler: type, directory: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Trainer, "_get_train_sampler", lambda *_: sampler())
    arguments = {"collate": hf.stacked, "eval_on_start": True}
    plain = hf.make(directory.parent / "plain", Perturbs(), **arguments)
    plain.train()
    for after in (0, 5, 7):  # before the first step, between epochs, within an epoch
        stop(hf, directory, after, Perturbs(), **arguments)
    resumed = hf.train(directory, Perturbs(), **arguments)
    assert hf.weights(resumed.model) == hf.weights(plain.model)
    assert without_timings(resumed.state.log_history) == without_timings(plain.state.log_history)


@pytest.mark.long
def test_hugging_face_finishes_its_epochs_and_schedule_with_a_larger_batch(directory: Path) -> None:
    arguments = {"collate": hf.stacked, "per_device_train_batch_size": 4, "logging_steps": 1}
    plain = hf.make(directory.parent / "plain", **arguments)
    plain.train()
    stop(hf, directory, 3, collate=hf.stacked)
    with pytest.warns(unbroken.EnvironmentChanged, match="inexact resume .*batch size 2 -> 4"):
        stop(hf, directory, 5, **arguments)
    resumed = hf.train(directory, **arguments)
    assert (resumed.state.epoch, resumed.state.global_step) == (hf.EPOCHS, 4 + 1 + 3)
    ours, theirs = (
        [row["learning_rate"] for row in one.state.log_history if "learning_rate" in row]
        for one in (resumed, plain)
    )
    assert ours[-3:] == theirs[-3:]


class Anneals(pl.Net):
    @torch.no_grad()
    def on_train_start(self) -> None:
        self.body[0].weight *= 0.9 + torch.rand(()) / 10

    def on_train_epoch_start(self) -> None:
        super().on_train_epoch_start()
        self.on_train_start()
        self.trainer.optimizers[0].state.clear()

    def on_validation_start(self) -> None:
        if not self.trainer.sanity_checking:
            next(iter(self.trainer.train_dataloader))


class OneCycle(pl.Net):
    """Makes Lightning create the loader before the optimizer."""

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.AdamW(self.parameters())
        scheduler = torch.optim.lr_scheduler.OneCycleLR(
            optimizer, 0.01, total_steps=self.trainer.estimated_stepping_batches
        )
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


class Curriculum(pl.Net):
    def train_dataloader(self) -> DataLoader[Any]:
        return DataLoader(
            pl.Numbers(pl.NUM + 4 * self.current_epoch), batch_size=pl.BATCH, shuffle=True
        )


class Unfreezes(pl.Net):
    def configure_optimizers(self) -> Any:
        self.body[0].requires_grad_(False)
        return torch.optim.AdamW(self.body[3].parameters())

    def on_train_epoch_start(self) -> None:
        super().on_train_epoch_start()
        if self.current_epoch == 1:
            self.trainer.optimizers[0].add_param_group(
                {"params": self.body[0].requires_grad_().parameters()}
            )


class ListsEpochs(Callback):
    def __init__(self) -> None:
        self.epochs: list[int] = []

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        self.epochs.append(trainer.current_epoch)

    def state_dict(self) -> dict[str, Any]:
        return {"epochs": self.epochs}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.epochs = state_dict["epochs"]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    ("net", "sampler", "workers"),
    [
        (Anneals, ShuffledInPlace, 0),
        (OneCycle, None, 0),
        pytest.param(Curriculum, None, 0, marks=long),
        pytest.param(Unfreezes, SharesGlobalGenerator, 0, marks=long),
        pytest.param(OneCycle, Buckets, 1, marks=long),
        pytest.param(pl.Net, ShuffledInPlace, 1, marks=long),
    ],
)
def test_lightning_hooks_take_effect_once(
    net: type, sampler: type | None, workers: int, directory: Path
) -> None:
    def arguments() -> dict[str, Any]:
        loader = {"num_workers": workers} | (
            {"sampler": sampler(), "shuffle": False} if sampler else {}
        )
        return {
            "net": net,
            "loader": loader,
            "reload_dataloaders_every_n_epochs": int(net is Curriculum),
        }

    plain, counter = pl.fit(**arguments()), ListsEpochs()
    for after in (0, 10, 16):  # before the first step, between epochs, within an epoch
        stop(pl, directory, after, ListsEpochs(), **arguments())
    resumed = pl.train(directory, counter, **arguments())
    assert pl.weights(resumed.lightning_module) == pl.weights(plain.lightning_module)
    assert counter.epochs == list(range(pl.EPOCHS))


@long
@pytest.mark.parametrize("framework", ["huggingface", "lightning"])
def test_three_ranks_resume_exactly_and_other_process_counts_inexactly(
    framework: str, tmp_path: Path
) -> None:
    resized = tmp_path / "resized"
    three_ranks.train(framework, resized, steps=2)
    faults = [{"at": "step.backward", "step": 7, "rank": 1, "generation": 0, "action": "kill"}]
    launch(
        3,
        faults,
        "-m",
        three_ranks.__name__,
        framework,
        str(tmp_path),
        preload="lightning.pytorch,transformers.trainer",
    )
    with pytest.warns(unbroken.EnvironmentChanged, match="processes 3 -> 1"):
        three_ranks.train(framework, resized, steps=7)
    assert (tmp_path / "killed.weights").read_bytes() == (tmp_path / "plain.weights").read_bytes()
    certificate = unbroken.open(resized).certify()
    assert (certificate.final_step, certificate.world_sizes) == (7, [1, 3, 1])
    assert sum("inexact resume" in text for text in certificate.differences) == 2
