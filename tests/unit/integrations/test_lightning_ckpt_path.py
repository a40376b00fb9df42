"""A new run from Lightning's own checkpoint reads the batches that the plain script reads."""

import pytest
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.rigs import noisy_loaders as scripts
from tests.rigs.noisy_loaders import Loading, after_failures

pytestmark = pytest.mark.filterwarnings("ignore")


class ByEpoch(Loading):
    """Lightning starts the workers before it tells this sampler the checkpoint's epoch."""

    def training(self):
        sampler = DistributedSampler(rows := self.dataset(), 1, 0)
        return DataLoader(rows, scripts.BATCH, sampler=sampler, num_workers=self.workers)


class Stateful(Loading):
    def training(self):
        return StatefulDataLoader(self.dataset(), scripts.BATCH, shuffle=not self.stream)


class CountsSteps(Callback):
    """Creates the loader before the checkpoint's loops are restored."""

    def on_fit_start(self, trainer, module):
        assert trainer.estimated_stepping_batches


LOADINGS = {
    "shuffled": Loading(),
    "stream": Loading(stream=True),
    "by epoch": ByEpoch(),
    "stateful": Stateful(),
    "stateful stream": Stateful(stream=True),
    "workers": ByEpoch(workers=1),
    "persistent": Loading(workers=1, persistent=True),
}
SAVES = {
    "after a batch": (7, {"every_n_train_steps": 7}),
    "after a validation": (8, {"save_on_train_epoch_end": False}),
    "in the first epoch": (2, {"every_n_train_steps": 2}),
    "after the last batch": (5, {"every_n_train_steps": 5}),
    "after an epoch": (5, {"save_on_train_epoch_end": True}),
}


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    ("name", "save", "callbacks"),
    [
        *((name, "after a batch", []) for name in LOADINGS),
        *(("shuffled", save, []) for save in [*SAVES][1:]),
        ("stateful", "in the first epoch", []),
        ("stateful", "after an epoch", []),
        ("workers", "after an epoch", []),
        ("workers", "after a batch", [CountsSteps()]),
        ("stream", "after a validation", [CountsSteps()]),
    ],
)
def test_it_ends_as_the_plain_script_with_and_without_failures(name, save, callbacks, tmp_path):
    loading, (step, when) = LOADINGS[name], SAVES[save]
    saving = ModelCheckpoint(tmp_path, filename="{step}", save_top_k=-1, **when)
    scripts.lightning(None, loading, callbacks=[saving])
    options = {"resume_from": tmp_path / f"step={step}.ckpt", "callbacks": callbacks}
    options["enable_checkpointing"] = False
    plain = scripts.lightning(None, loading, **options)
    assert scripts.lightning(tmp_path / "whole", loading, **options) == plain
    # After the first snapshot, Lightning draws a seed for the validation that it passes over.
    steps = [step + 1] if save == "after the last batch" else [step, step + 1]
    assert after_failures(scripts.lightning, tmp_path / "run", loading, steps, **options) == plain
