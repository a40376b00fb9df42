"""The rest of an epoch under another split, compared with what the real samplers yield."""

from itertools import islice, product

import pytest
import torch
from accelerate.data_loader import BatchSamplerShard, SeedableRandomSampler
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SequentialSampler,
    WeightedRandomSampler,
)

from unbroken.data.epoch_order import Dealer
from unbroken.data.positioned import PositionedLoader
from unbroken.data.split import SplitChange
from unbroken.state.rng import RngState

DATA = range(47)


def distributed(**options):
    return lambda ranks, rank, batch, drop: BatchSampler(
        DistributedSampler(DATA, ranks, rank, **options), batch, drop
    )


def accelerated(sampler, *, split=False):
    return lambda ranks, rank, batch, drop: BatchSamplerShard(
        BatchSampler(sampler(), batch * ranks**split, drop), ranks, rank, split
    )


KINDS = {
    "distributed": distributed(seed=5),
    "unshuffled": distributed(shuffle=False),
    "cut": distributed(drop_last=True),
    "global generator": accelerated(lambda: RandomSampler(DATA)),
    "own generator": accelerated(
        lambda: RandomSampler(DATA, generator=torch.Generator().manual_seed(2))
    ),
    "seedable": accelerated(lambda: SeedableRandomSampler(DATA, data_seed=3), split=True),
    "sequential": accelerated(lambda: SequentialSampler(DATA)),
}


@pytest.mark.parametrize("kind", KINDS)
def test_an_unchanged_split_deals_the_samplers_own_batches(kind):
    torch.manual_seed(0)
    for rank, batch, drop in product(range(3), (1, 4, 5), (False, True)):
        dealer = Dealer.of(batches := KINDS[kind](3, rank, batch, drop))
        record, done = dealer.convert(dealer.record(0), 2)
        assert (done, list(islice(dealer.batches(record), len(batches)))) == (2, list(batches))


@pytest.mark.parametrize("kind", ["distributed", "own generator"])
def test_I8_only_the_last_batch_is_padded_or_dropped(kind):
    old = [KINDS["distributed"](3, rank, 2, False) for rank in range(3)]
    for done, ranks, batch, drop in product(range(8), (1, 2, 5), (1, 3, 8), (False, True)):
        used = [sample for batches in old for ids in islice(batches, done) for sample in ids]
        for rank in range(ranks):
            dealer = Dealer.of(new := KINDS[kind](ranks, rank, batch, drop))
            record, skip = dealer.convert(Dealer.of(old[0]).record(0), done)
            used += [
                sample for ids in islice(dealer.batches(record), skip, len(new)) for sample in ids
            ]
        assert len(DATA) - len(set(used)) < (ranks * batch if drop else 1)
        assert (
            len(used) - len(set(used))
            == max(len(used) - len(DATA), 0)
            < (ranks if kind == "distributed" else ranks * batch)
        )


def test_nothing_is_promised_for_an_unknown_order(capfd):
    loader = DataLoader(DATA, 2, sampler=WeightedRandomSampler([1] * len(DATA), len(DATA)))
    position = PositionedLoader(loader, 0)
    position.begin(0, RngState(0, torch.device("cpu")))
    next(iter(loader))
    sides = [{"batch": batch, "world_size": 1, "num_samples": len(DATA)} for batch in (2, 3)]
    converted = position.resplit(position.state(), 0, 1, SplitChange(*sides))
    assert "may repeat or omit" in str(SplitChange(*sides, converted))
    assert "uses up to 2 samples twice" in capfd.readouterr().err


@pytest.mark.parametrize("known", [{"batch": 2}, {}], ids=["batch size", "only lengths"])
@pytest.mark.parametrize("done", range(1, 8))
def test_I8_a_scripts_sampler_continues_inside_a_batch(known, done):
    cpu = torch.device("cpu")
    before, now = (known | {"world_size": ranks, "batches": 24 // ranks} for ranks in (3, 2))
    change, rest = SplitChange(before, now), []
    for rank in range(2):
        loader = DataLoader(range(48), 2, sampler=list(range(rank, 48, 2)))
        position = PositionedLoader(loader, rank)
        position.begin(0, RngState(0, cpu))
        saved = position.state()
        assert position.resplit(saved, 0, done, change) is None
        position.restore(saved, is_resplit=True)
        position.enter(0, RngState(0, cpu), saved, change.batches(done))
        rest += [int(sample) for batch in loader for sample in batch]
    assert sorted(rest) == list(range(6 * done, 48))
