"""Lightning's best checkpoint stays the best of the whole run."""

import lightning as L
import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from unbroken.integrations.lightning import UnbrokenCallback

pytestmark = pytest.mark.filterwarnings("ignore")


class Crash(Exception):
    pass


def train(run, folder, scores, crash_in=None):
    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(1))

        def training_step(self, batch):
            if self.current_epoch == crash_in:
                raise Crash
            self.log("score", scores[self.current_epoch], on_step=False, on_epoch=True)
            return (self.weight * batch).sum()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    best = ModelCheckpoint(folder, "{epoch}", monitor="score")
    L.Trainer(
        max_epochs=len(scores),
        accelerator="cpu",
        logger=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        callbacks=[best, UnbrokenCallback(run, lose_at_most="1 step")],
    ).fit(Module(), DataLoader(torch.ones(2)))
    return best.best_model_path


@pytest.mark.parametrize(
    ("scores", "best"),
    [([1.0, 2.0, 3.0, 4.0], "first/epoch=0.ckpt"), ([2.0, 3.0, 1.0, 4.0], "second/epoch=2.ckpt")],
)
def test_a_restart_with_another_folder_keeps_the_best_score(tmp_path, scores, best):
    with pytest.raises(Crash):
        train(tmp_path / "run", tmp_path / "first", scores, crash_in=2)
    assert train(tmp_path / "run", tmp_path / "second", scores) == str(tmp_path / best)
    assert (tmp_path / "first/epoch=0.ckpt").exists()
