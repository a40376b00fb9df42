"""Nothing that unbroken does with a batch fails, if training can use that batch."""

import collections
import threading
from collections.abc import Mapping
from types import MappingProxyType, SimpleNamespace

import pytest
import torch

from unbroken.data.batch_copy import copy_batch, copy_containers
from unbroken.data.batch_size import num_samples
from unbroken.training.own_loops.batch_digest import (
    PendingDigest,
    content_digest,
    digest_later,
    thinned,
)

Pair = collections.namedtuple("Pair", "rows more")


class Lazy(Mapping):
    def __getitem__(self, key):
        raise FileNotFoundError(key)

    def __iter__(self):
        return iter(["unused"])

    def __len__(self):
        return 1


def circular():
    batch = {"rows": torch.ones(2)}
    batch["batch"] = batch
    return batch


BATCHES = {
    "lazy": Lazy,
    "circular": circular,
    "meta": lambda: [torch.empty(2, device="meta")],
    "nested": lambda: torch.nested.nested_tensor([torch.ones(1), torch.ones(2)]),
    "generator": lambda: (row for row in range(2)),
}


@pytest.mark.filterwarnings("ignore:The PyTorch API of nested tensors")
@pytest.mark.parametrize("make", BATCHES.values(), ids=BATCHES)
def test_any_batch_is_counted_copied_and_hashed_alike_each_time(make):
    assert num_samples(make()) >= 1
    for hashed in (content_digest, digest_later, PendingDigest):
        assert str(hashed(make())) == str(hashed(make()))
        assert str(hashed(thinned(make(), 8))) == str(hashed(thinned(make(), 8)))
    assert type(copy_containers(copy_batch(make()))) is type(make())


def test_a_copy_shares_only_what_cannot_be_copied():
    rows, lock, view = torch.ones(2, requires_grad=True) * 2, threading.Lock(), MappingProxyType({})
    batch = Pair(rows, [SimpleNamespace(lock=lock, ids=[1]), {"view": view}])
    copied = copy_batch(batch)
    copied.rows.zero_()
    copied.more[0].ids.clear()
    assert rows.tolist() == [2, 2] and batch.more[0].ids == [1]
    assert copied.more[0].lock is lock and copied.more[1].pop("view") is batch.more[1]["view"]
