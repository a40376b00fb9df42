"""A stream that counts its own epochs resumes to the plain bits, at every entry point."""

import contextlib
import importlib.util
import multiprocessing
import sys

import lightning as L
import pytest
import torch
import transformers
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchdata import nodes
from torchdata.stateful_dataloader import StatefulDataLoader

import unbroken
from tests.rigs.scripts_in_process import Crash, Script
from unbroken.integrations import huggingface, lightning

pytestmark = pytest.mark.filterwarnings("ignore")

ROWS = torch.arange(160.0).sin().view(20, 8)
"""An epoch has five batches."""


def shuffled(epoch):
    return ROWS[torch.randperm(20, generator=torch.Generator().manual_seed(epoch))]


class Rows(IterableDataset):
    def __len__(self):
        return 20


class SharedValue(Rows):
    def __init__(self):
        self.epoch = multiprocessing.Value("i", 0)

    def __iter__(self):
        self.epoch.value += 1
        yield from shuffled(self.epoch.value)


class ToldByLoader(Rows):
    def __iter__(self):
        return iter(shuffled(self.seed))


class CountingLoader(DataLoader):
    """Counts as LitData's loader does."""

    def __init__(self):
        super().__init__(ToldByLoader(), 4)
        self.current_epoch = 0

    def __iter__(self):
        self.current_epoch += 1
        self.dataset.seed = self.current_epoch
        yield from super().__iter__()


class Stateful(Rows):
    passes = 0

    def __iter__(self):
        yield from shuffled(self.passes)
        self.passes += 1

    def state_dict(self):
        return {"passes": self.passes}

    def load_state_dict(self, state):
        self.passes = state["passes"]


class OwnLoader:
    """Is no DataLoader, and continues at `position` after `load_state_dict`."""

    def __init__(self):
        self.dataset, self.passes, self.position = ROWS, 0, 0

    def __len__(self):
        return 5

    def __iter__(self):
        for batch in shuffled(self.passes).split(4)[self.position :]:
            self.position += 1
            if self.position == 5:
                self.passes, self.position = self.passes + 1, 0
            yield batch

    def state_dict(self):
        return {"passes": self.passes, "position": self.position}

    def load_state_dict(self, state):
        vars(self).update(state)


class EpochSetter(DataLoader):
    def __init__(self):
        super().__init__(ROWS, 4, sampler=DistributedSampler(ROWS, 1, 0))
        self.epoch = 0

    def __iter__(self):
        self.epoch += 1
        self.sampler.set_epoch(self.epoch)
        return super().__iter__()


def mosaic(folder, kind="StreamingDataLoader"):
    if "streaming" not in sys.modules:  # what it imports by itself needs torchvision
        spec = importlib.util.find_spec("streaming")
        sys.modules["streaming"] = importlib.util.module_from_spec(spec)
    from streaming import base

    shards = str(folder / "shards")
    if not (folder / "shards").exists():
        with base.MDSWriter(out=shards, columns={"row": "int"}) as writer:
            for row in range(20):
                writer.write({"row": row})
    dataset = base.StreamingDataset(local=shards, shuffle=True, batch_size=4)
    return getattr(base, kind, DataLoader)(
        dataset, 4, collate_fn=lambda samples: ROWS[[one["row"] for one in samples]]
    )


def of_nodes(_):
    indices = nodes.SamplerWrapper(DistributedSampler(ROWS, 1, 0))
    return nodes.Loader(nodes.Mapper(nodes.Batcher(indices, 4), lambda batch: ROWS[batch]))


LOADERS = {
    "shared value": lambda _: DataLoader(SharedValue(), 4),
    "counting loader": lambda _: CountingLoader(),
    "stateful loader": lambda _: StatefulDataLoader(Stateful(), 4),
    "own state_dict": lambda _: OwnLoader(),
    "loader that sets the epoch": lambda _: EpochSetter(),
    "nodes": of_nodes,
    "mosaic": mosaic,
    "mosaic in a DataLoader": lambda folder: mosaic(folder, "DataLoader"),
}


class Model(L.LightningModule):
    def __init__(self, crash_after):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(8, 8)
        self.crash_after = crash_after

    def forward(self, batch, step):
        if step == self.crash_after:
            raise Crash
        return (self.layer(batch) - batch.roll(1, 1)).square().mean()

    def training_step(self, batch):
        return self(batch, self.global_step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


def with_lightning(model, loader, run):
    ours = [lightning.UnbrokenCallback(run, lose_at_most="1 step")] if run else []
    L.Trainer(accelerator="cpu", max_epochs=3, callbacks=ours, barebones=True).fit(model, loader)


def with_trainer(model, loader, run):
    class Trainer(transformers.Trainer):
        def get_train_dataloader(self):
            return loader

        def _get_num_items_in_batch(self, *args):
            return None

        def floating_point_ops(self, batch):
            return 0

        def compute_loss(self, model, batch, **_):
            return model(batch, self.state.global_step)

    quiet = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True}
    arguments = transformers.TrainingArguments("out", max_steps=15, use_cpu=True, **quiet)
    ours = [huggingface.UnbrokenCallback(run, lose_at_most="1 step")] if run else []
    Trainer(model, arguments, callbacks=ours).train()


def with_follow(model, loader, run):
    optimizer = model.configure_optimizers()
    given = {"model": model, "optimizer": optimizer, "loader": loader, "lose_at_most": "1 step"}
    followed = run and unbroken.follow(run, **given)
    with contextlib.closing(followed) if run else contextlib.nullcontext():
        for _ in followed.epochs(3) if run else range(3):
            for batch in followed.batches() if run else loader:
                step = int(optimizer.state.get(model.layer.bias, {}).get("step", 0))
                loss = model(batch, step)
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                if run:
                    followed.step(loss)


@pytest.mark.long
@pytest.mark.parametrize("train", [with_follow, with_lightning, with_trainer])
@pytest.mark.parametrize("kind", LOADERS)
def test_a_trainer_resumes_inside_and_between_later_epochs(
    directory, tmp_path, monkeypatch, capsys, kind, train
):
    def weights(run, crash_after=None):
        model = Model(crash_after)
        train(model, LOADERS[kind](tmp_path), run)
        return model.layer.weight.tolist()

    monkeypatch.chdir(tmp_path)
    expected = weights(None)
    for step in (7, 10):
        with pytest.raises(Crash):
            weights(directory, step)
    assert weights(directory) == expected
    assert "inexact" not in capsys.readouterr().err


class SeededByTheClock(Rows):
    def __init__(self, now):
        self.shuffle = lambda: shuffled(now)

    def __iter__(self):
        return iter(self.shuffle())


@pytest.mark.long
@pytest.mark.parametrize("is_persistent", [False, True])
@pytest.mark.parametrize("train", [with_follow, with_lightning, with_trainer])
def test_I38_a_stream_whose_workers_give_another_order_stops_the_resume(
    directory, tmp_path, monkeypatch, train, is_persistent
):
    def weights(run, now, crash_after=None):
        model = Model(crash_after)
        workers = {"num_workers": 1, "persistent_workers": is_persistent}
        train(model, DataLoader(SeededByTheClock(now), 4, **workers), run)
        return model.layer.weight.tolist()

    monkeypatch.chdir(tmp_path)
    with pytest.raises(Crash):
        weights(directory, 1, crash_after=8)
    with pytest.raises(unbroken.Refused, match="did not repeat its samples"):
        weights(directory, 2)
    assert weights(directory, 1) == weights(None, 1)


class Scaled(torch.utils.data.Dataset):
    def __init__(self):
        self.level = 1.0

    def __len__(self):
        return 20

    def __getitem__(self, index):
        return ROWS[index] * self.level


@pytest.mark.long
@pytest.mark.parametrize("train", [with_follow, with_lightning, with_trainer])
def test_restarted_persistent_workers_miss_what_a_trainer_assigns_as_the_first_did(
    directory, tmp_path, monkeypatch, train
):
    class Assigns(Model):
        def forward(self, batch, step):
            self.rows.level = 0.9**step
            return super().forward(batch, step)

    def weights(run, crash_after=None):
        model = Assigns(crash_after)
        model.rows = Scaled()
        train(model, DataLoader(model.rows, 4, num_workers=1, persistent_workers=True), run)
        return model.layer.weight.tolist()

    monkeypatch.chdir(tmp_path)
    expected = weights(None)
    for step in (7, 10):
        with pytest.raises(Crash):
            weights(directory, step)
    assert weights(directory) == expected


@pytest.mark.matrix(quick=2)
@pytest.mark.parametrize("kind", LOADERS)
def test_a_loop_resumes_inside_and_between_later_epochs(tmp_path, capsys, kind):
    text = f"""
        import sys
        loader = sys.modules[{__name__!r}].LOADERS[{kind!r}](folder)
        for epoch in range(3):
            for index, batch in enumerate(loader):
                update(batch + index)
    """
    script = Script(tmp_path, text)
    expected = script.plain()
    assert script.attached(fail_after=8, every=1) is None
    assert script.attached(fail_after=4, every=1) is None
    assert script.attached() == expected
    assert "inexact" not in capsys.readouterr().err
