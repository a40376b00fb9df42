"""Whole scripts of common kinds under `unbroken.follow`, interrupted several times, against the
same script in plain PyTorch.
"""

import itertools
import random
from collections import OrderedDict
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.utils import prune
from torch.optim import swa_utils
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

import unbroken
from tests.scripts.plain_loops import Killed
from unbroken.core.errors import Refused

pytestmark = pytest.mark.long


EPOCHS, SIZE = 4, 14
KILLS = ((0, 3), (1, 1), (1, 5), (2, 0), (2, 3), (3, 5))


def follower(directory, kill_at=None):
    """Return a stand-in for `unbroken.follow` that raises before the batch `kill_at`.

    Without a directory it is the plain loop.
    """

    def follow(*, loader, **parts):
        if directory is None:
            return SimpleNamespace(epochs=range, batches=lambda: loader, step=lambda loss: None)
        run = unbroken.follow(directory, loader=loader, lose_at_most="1 steps", **parts)

        def batches():
            for batch in run.batches():
                if (run.epoch, run.batch_index) == kill_at:
                    raise Killed
                yield batch

        return SimpleNamespace(epochs=run.epochs, batches=batches, step=run.step)

    random.seed(0), np.random.seed(0), torch.manual_seed(0)
    return follow


def interrupted(script, directory, *args, kills=KILLS):
    for kill_at in kills:
        with pytest.raises(Killed):
            script(follower(directory, kill_at), *args)
    return script(follower(directory), *args)


def values(*models):
    return [
        (name, value.tolist()) for model in models for name, value in model.state_dict().items()
    ]


def network():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1))


def update(optimizer, loss):
    optimizer.zero_grad()
    loss.backward()
    nn.utils.clip_grad_norm_([p for group in optimizer.param_groups for p in group["params"]], 0.5)
    optimizer.step()
    return loss


class Augmented(Dataset):
    def __init__(self):
        self.rng = np.random.default_rng(1)

    def __len__(self):
        return SIZE

    def __getitem__(self, index):
        return torch.randn(4) + index + random.random() + np.random.rand() + self.rng.random()


def averaging(follow):
    """EMA, SWA with its scheduler, activation checkpointing, validation, early stopping and a final
    pass for BatchNorm.
    """
    model = network()
    loader, validation = DataLoader(Augmented(), 2, shuffle=True), DataLoader(Augmented(), 7)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    schedulers = [
        torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 5),
        swa_utils.SWALR(optimizer, 0.01, 2),
    ]
    ema = swa_utils.AveragedModel(
        model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9), use_buffers=True
    )
    state = {
        "ema": ema,
        "swa": swa_utils.AveragedModel(model),
        "losses": [],
        "best": None,
        "rng": validation.dataset.rng,
    }
    run = follow(
        model=model, optimizer=optimizer, scheduler=schedulers, loader=loader, extras=state
    )
    for epoch in run.epochs(EPOCHS + 5):
        model.train()
        for x in run.batches():
            loss = update(optimizer, checkpoint(model, x, use_reentrant=False).square().mean())
            ema.update_parameters(model)
            run.step(loss)
        schedulers[epoch > 0].step()
        state["swa"].update_parameters(model)
        model.eval(), ema.eval()
        with torch.no_grad():
            state["losses"].append(sum(ema(x).square().mean().item() for x in validation))
        if state["losses"][-1] == min(state["losses"]):
            state["best"] = {name: value.clone() for name, value in model.state_dict().items()}
        if len(state["losses"]) == EPOCHS:
            break
    swa_utils.update_bn(loader, state["swa"])
    model.load_state_dict(state["best"])
    return values(model, ema, state["swa"]), state["losses"]


def gan(follow):
    """Two optimizers at different rates, spectral normalization, a gradient penalty, a pool of old
    samples and a compiled model.
    """
    generator = torch.compile(nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4)), backend="eager")
    critic = nn.Sequential(
        nn.utils.spectral_norm(nn.Linear(4, 8)),
        nn.Tanh(),
        nn.utils.parametrizations.spectral_norm(nn.Linear(8, 1)),
    )
    optimizers = [torch.optim.Adam(model.parameters(), lr=0.01) for model in (generator, critic)]
    state = {"pool": [], "iteration": 0}
    loader = DataLoader(Augmented(), 2, shuffle=True)
    run = follow(
        model={"generator": generator, "critic": critic},
        optimizer=optimizers,
        loader=loader,
        extras=state,
    )
    for _ in run.epochs(EPOCHS):
        for real in run.batches():
            state["pool"] = [*state["pool"][-9:], generator(torch.randn(2, 3)).detach()]
            (slope,) = torch.autograd.grad(
                critic(real.requires_grad_()).sum(), real, create_graph=True
            )
            loss = update(
                optimizers[1],
                critic(random.choice(state["pool"])).mean()
                - critic(real).mean()
                + slope.square().mean(),
            )
            state["iteration"] += 1
            if state["iteration"] % 3 == 0:
                critic.requires_grad_(False)
                update(optimizers[0], -critic(generator(torch.randn(2, 3))).mean())
                critic.requires_grad_(True)
            run.step(loss)
    return values(generator, critic)


def pruning(follow):
    """Gradual pruning at both ends of an epoch, which is made permanent for one layer, and a
    dropout schedule.
    """
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    run = follow(model=model, optimizer=optimizer, loader=DataLoader(Augmented(), 2))
    for epoch in run.epochs(EPOCHS):
        prune.random_unstructured(model[3], "weight", 1)
        model[2].p *= 0.8
        for x in run.batches():
            run.step(update(optimizer, model(x).square().mean()))
        if epoch < 2:
            prune.l1_unstructured(model[0], "weight", 0.2)
        elif epoch == 2:
            prune.remove(model[0], "weight")
    return values(model)


@pytest.mark.parametrize("script", [pruning, averaging, gan])
def test_an_interrupted_script_has_the_plain_scripts_bits(directory, script):
    assert interrupted(script, directory) == script(follower(None))
    assert unbroken.open(directory).certify().grade == "sequence"


class Counter:
    """State that no attribute shows."""

    __slots__ = ("value",)

    def __init__(self):
        self.value = 0

    def __call__(self):
        self.value += 1
        return self.value


class Counts:
    def __init__(self):
        self.count = Counter()

    def __len__(self):
        return SIZE

    def state_dict(self):
        return OrderedDict(count=self.count.value)

    def load_state_dict(self, state):
        self.count.value = state["count"]


class CountingSampler(Counts):
    def __iter__(self):
        return (self.count() ** 2 % 13 for _ in range(SIZE))


class CountingDataset(Counts, Dataset):
    def __getitem__(self, index):
        return torch.arange(4.0) * index + self.count()


class CountingStream(Counts, IterableDataset):
    def __iter__(self):
        return (torch.arange(4.0) * self.count() for _ in range(SIZE))


class SkipsOnce(IterableDataset):
    """`load_state_dict` affects only the next iterator, and the position is stale
    between epochs.
    """

    position, passes = 0, 0

    def __iter__(self):
        start, self.passes = vars(self).pop("skip", 0), self.passes + 1
        for self.position in range(start + 1, SIZE + 1):
            yield torch.arange(4.0) * self.position + self.passes

    def state_dict(self):
        return {"position": self.position, "passes": self.passes}

    def load_state_dict(self, state):
        self.skip, self.passes = state["position"], state["passes"]


class Wraps(IterableDataset):
    """Delegates its state to another dataset, and adds its own."""

    def __init__(self, inner):
        self.inner, self.count = inner, Counter()

    def __iter__(self):
        return (
            torch.as_tensor(row["x"] if isinstance(row, dict) else row) + self.count()
            for row in self.inner
        )

    def state_dict(self):
        return {"inner": self.inner.state_dict(), "count": self.count.value}

    def load_state_dict(self, state):
        self.inner.load_state_dict(state["inner"])
        self.count.value = state["count"]


def hugging_face_stream():
    import datasets

    return datasets.Dataset.from_dict({"x": torch.randn(SIZE, 4).tolist()}).to_iterable_dataset()


class Shuffled(IterableDataset):
    """Shards by worker, shuffles through a buffer and augments."""

    def __init__(self, draw):
        self.draw = draw

    def __iter__(self):
        worker = get_worker_info() or SimpleNamespace(id=0, num_workers=1)
        buffer = list(range(worker.id, 16, worker.num_workers))
        while buffer:
            yield torch.randn(4) + np.random.rand() + buffer.pop(self.draw(len(buffer)))


class SeededByWorker(IterableDataset):
    """Counts the epochs of a persistent worker, and shuffles in `__iter__` itself."""

    epoch = 0

    def __iter__(self):
        self.epoch += 1
        return iter(torch.randn(8, 4) + random.Random(get_worker_info().seed + self.epoch).random())


LOADERS = {
    "sampler": lambda: DataLoader(Augmented(), 2, sampler=CountingSampler()),
    "skips-once": lambda: DataLoader(SkipsOnce(), 2),
    "wraps": lambda: DataLoader(Wraps(SkipsOnce()), 2),
    "wraps-hugging-face": lambda: DataLoader(Wraps(hugging_face_stream()), 2),
    "dataset": lambda: DataLoader(CountingDataset(), 2, shuffle=True),
    "dataset-workers": lambda: DataLoader(
        CountingDataset(), 2, shuffle=True, num_workers=2, persistent_workers=True
    ),
    "stream": lambda: DataLoader(CountingStream(), 2),
    "shuffled": lambda: DataLoader(Shuffled(random.randrange), 2),
    "shuffled-workers": lambda: DataLoader(Shuffled(random.randrange), 2, num_workers=2),
    "shuffled-persistent": lambda: DataLoader(
        Shuffled(random.randrange), 2, num_workers=2, persistent_workers=True
    ),
    "seeded-persistent": lambda: DataLoader(
        SeededByWorker(), 2, num_workers=2, persistent_workers=True
    ),
    "stream-persistent": lambda: DataLoader(
        CountingStream(), 2, num_workers=2, persistent_workers=True
    ),
}


def regression(follow, make_loader):
    model = network()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
    run = follow(model=model, optimizer=optimizer, loader=make_loader())
    for _ in run.epochs(EPOCHS):
        for x in run.batches():
            run.step(update(optimizer, model(x).square().mean()))
    return values(model)


@pytest.mark.filterwarnings("ignore:Length of IterableDataset")
@pytest.mark.parametrize("loader", LOADERS)
def test_samplers_and_datasets_with_state_of_their_own(directory, loader):
    assert interrupted(regression, directory, LOADERS[loader], kills=KILLS[1:5]) == regression(
        follower(None), LOADERS[loader]
    )
    assert unbroken.open(directory).certify().grade == "sequence"


class Hidden:
    def __init__(self):
        self.count = itertools.count()

    def __iter__(self):
        return (next(self.count) % 13 for _ in range(SIZE))


def test_a_stream_that_shares_its_generator_with_dropout_is_repeated(directory):
    def make_loader():
        return DataLoader(Shuffled(lambda n: int(torch.randint(n, ()))), 2)

    expected = regression(follower(None), make_loader)
    assert interrupted(regression, directory, make_loader, kills=[(1, 5)]) == expected


def stops_until_allowed(directory, make_loader, kill_at, name, monkeypatch):
    with pytest.raises(Refused, match=name):
        interrupted(regression, directory, make_loader, kills=[kill_at])
    monkeypatch.setenv("UNBROKEN_IF_CHANGED", "lost,data")
    regression(follower(directory), make_loader)
    certificate = unbroken.open(directory).certify()
    assert certificate.grade == "inexact" and name in str(certificate.differences)


def test_a_sampler_that_cannot_be_repeated_stops_the_resume(directory, monkeypatch):
    def make_loader():
        return DataLoader(Augmented(), 2, sampler=Hidden())

    stops_until_allowed(directory, make_loader, (1, 5), "Hidden", monkeypatch)


class CachedDraws(Augmented):
    def __init__(self):
        self.cache = {}

    def __getitem__(self, index):
        if index not in self.cache:
            self.cache[index] = torch.randn(1 << 18)
        return self.cache[index][:4]


def test_a_cache_that_returns_other_entries_an_epoch_later_stops_the_resume(directory, monkeypatch):
    def make_loader():
        return DataLoader(CachedDraws(), 2)

    stops_until_allowed(directory, make_loader, (0, 4), "CachedDraws.cache", monkeypatch)
