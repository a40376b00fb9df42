"""Lightning's callbacks that change the model or optimizer during training, interrupted, against
plain Lightning without interruption.
"""

import pytest
import torch
from lightning.pytorch.callbacks import BackboneFinetuning, ModelPruning, StochasticWeightAveraging
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import unbroken
from tests.scripts.lightning_run import BATCH, NUM, Breaks, Net, fit, train

pytestmark = pytest.mark.long


BATCHES = 11


class Normed(Net):
    def __init__(self):
        super().__init__()
        self.backbone = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4))

    def loss(self, batch):
        return super().loss((self.backbone(batch[0]), batch[1]))

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW([p for p in self.parameters() if p.requires_grad], lr=1e-2)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)]


class FreezesStatistics(BackboneFinetuning):
    def freeze_before_training(self, pl_module):
        self.freeze(pl_module.backbone, train_bn=False)


CASES = {
    "finetuning": (Normed, lambda: FreezesStatistics(1)),
    "swa": (Net, lambda: StochasticWeightAveraging(0.05, swa_epoch_start=2, annealing_epochs=3)),
    "swa-batchnorm": (
        Normed,
        lambda: StochasticWeightAveraging(0.05, swa_epoch_start=2, annealing_epochs=3),
    ),
    "lottery": (Net, lambda: ModelPruning("l1_unstructured", amount=0.2)),
    "resampled": (
        Net,
        lambda: ModelPruning(
            "random_unstructured",
            amount=0.2,
            resample_parameters=True,
            make_pruning_permanent=False,
        ),
    ),
    "pruning": (
        Net,
        lambda: ModelPruning(
            "l1_unstructured",
            amount=0.1,
            use_lottery_ticket_hypothesis=False,
            prune_on_train_epoch_end=False,
        ),
    ),
}


def with_dataset(net, *, renews):
    class WithDataset(net):
        def __init__(self):
            super().__init__()
            self.rows = TensorDataset(torch.rand(NUM, 4), torch.rand(NUM, 1))

        def train_dataloader(self):
            return DataLoader(self.rows, BATCH, shuffle=True)

        def on_train_epoch_end(self):
            if renews:
                self.rows = TensorDataset(torch.rand(NUM, 4), torch.rand(NUM, 1))

    return {"net": WithDataset, "reload_dataloaders_every_n_epochs": 1}


def result(trainer):
    return str(trainer.lightning_module), [
        (name, value.tolist()) for name, value in trainer.lightning_module.state_dict().items()
    ]


@pytest.mark.parametrize("data", ["given", "reloaded", "renewed"])
@pytest.mark.parametrize("case", CASES)
def test_interrupted_in_every_epoch_and_restarted_after_the_end(tmp_path, case, data):
    net, callback = CASES[case]
    options = {"net": net, "max_epochs": 4, "gradient_clip_val": 0.1}
    if data != "given":
        options |= with_dataset(net, renews=data == "renewed")
    expected = result(fit(callback(), **options))
    for epoch, batch in [
        (0, 5),
        (1, 0),
        (1, 5),
        (2, 9),
        (3, 5),
        *[(4, 5)] * (case == "swa-batchnorm"),
    ]:
        with pytest.raises(ArithmeticError):
            train(tmp_path / "run", callback(), Breaks(epoch * BATCHES + batch), **options)
    assert result(train(tmp_path / "run", callback(), **options)) == expected
    assert result(train(tmp_path / "run", callback(), **options)) == expected
    assert result(train(tmp_path / "whole", callback(), **options)) == expected
    assert unbroken.open(tmp_path / "run").certify(tmp_path / "whole").grade == "exact"
