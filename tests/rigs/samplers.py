"""Samplers that keep their order in the ways that users' samplers do.

Each yields 22 indices per epoch.
"""

from __future__ import annotations

import random
from collections import defaultdict
from collections.abc import Iterator

import numpy as np
import torch

SIZE = 22


class Base:
    def __len__(self) -> int:
        return SIZE


class ShuffledInPlace(Base):
    """Each order depends on the previous one, and is drawn in iter()."""

    def __init__(self) -> None:
        self.rng, self.indices = random.Random(1), list(range(SIZE))

    def __iter__(self) -> Iterator[int]:
        self.rng.shuffle(self.indices)
        return iter(self.indices)


class CountsEpochs(Base):
    epoch = 0

    def __iter__(self) -> Iterator[int]:
        self.epoch += 1
        yield from np.random.default_rng(self.epoch).permutation(SIZE).tolist()


class Buckets(Base):
    """Shuffles each bucket when it is reached."""

    def __init__(self) -> None:
        self.rng = np.random.RandomState(2)
        self.buckets = defaultdict(
            list, {(length, "tokens"): np.arange(length, SIZE, 3) for length in range(3)}
        )

    def __iter__(self) -> Iterator[int]:
        for bucket in self.buckets.values():
            self.rng.shuffle(bucket)
            yield from bucket.tolist()


class DrawsEachIndex(Base):
    def __init__(self) -> None:
        self.generator, self.weights = torch.Generator().manual_seed(3), torch.ones(SIZE)

    def __iter__(self) -> Iterator[int]:
        for _ in range(SIZE):
            index = int(torch.multinomial(self.weights, 1, generator=self.generator))
            self.weights[index] *= 0.5
            yield index


class SharesGlobalGenerator(Base):
    """Its draws alternate with those of dropout."""

    def __iter__(self) -> Iterator[int]:
        left = list(range(SIZE))
        while left:
            yield left.pop(int(torch.randint(len(left), ())))


class Nested(Base):
    def __init__(self) -> None:
        self.parts = [ShuffledInPlace(), CountsEpochs()]

    def __iter__(self) -> Iterator[int]:
        return map(max, *self.parts)


SAMPLERS = [ShuffledInPlace, CountsEpochs, Buckets, DrawsEachIndex, SharesGlobalGenerator, Nested]
