"""The types of state that a script may hold: how to make one, change it in a step, and read it."""

import collections
import dataclasses
import io
import logging
import operator
import random
import threading
import zlib
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
import torch

Pair = collections.namedtuple("Pair", "total scale")


class Kind(NamedTuple):
    make: Callable
    advance: Callable
    read: Callable = repr


@dataclasses.dataclass
class Meter:
    value: object


@dataclasses.dataclass(slots=True)
class SlottedMeter:
    value: object


class Ranked(collections.OrderedDict):
    """Takes a rank with each value, and puts the newest entry first."""

    def __init__(self):
        super().__init__()
        self.ranks = []

    def __setitem__(self, key, entry):
        rank, value = entry
        self.ranks.append(rank)
        super().__setitem__(key, value)
        self.move_to_end(key, last=False)


class Counting(list):
    num_added = 0

    def extend(self, items):
        self.num_added += len(items)
        super().extend(items)


def in_place(change):
    return lambda value, step: (change(value, step), value)[1]


def adder():
    total = 0.0

    def add(amount):
        nonlocal total
        total += amount
        return total

    return add


def zero():
    return torch.zeros(2)


KINDS = {
    "int": Kind(int, lambda value, step: value + (1 << 62)),
    "float": Kind(float, lambda value, step: value + 0.5),
    "NumPy scalar": Kind(np.float32, lambda value, step: value + 0.5),
    "text": Kind(str, lambda value, step: f"{value}{step}"),
    "tensor": Kind(zero, in_place(lambda value, step: value.data.add_(1))),
    "replaced tensor": Kind(zero, lambda value, step: value + 1),
    "array": Kind(lambda: np.zeros((2, 2)).T, lambda value, step: operator.iadd(value, [1, 2])),
    "growing array": Kind(lambda: np.zeros(1), np.append),
    "list": Kind(list, in_place(lambda value, step: value.append({"loss": step / 2}))),
    "queue of tensors": Kind(
        lambda: [zero() - n for n in range(4)], lambda value, step: [*value[1:], zero() + step]
    ),
    "set": Kind(set, in_place(set.add), sorted),
    "Counter": Kind(collections.Counter, in_place(lambda value, step: value.update([step % 2]))),
    "defaultdict": Kind(
        lambda: collections.defaultdict(list),
        in_place(lambda value, step: value[step % 3].append(step)),
    ),
    "dict that shrinks": Kind(lambda: {n: [n] for n in range(20)}, in_place(dict.pop)),
    "deque": Kind(lambda: collections.deque(maxlen=3), in_place(collections.deque.append)),
    "bytearray": Kind(bytearray, in_place(bytearray.append)),
    "named tuple": Kind(lambda: Pair(zero(), 1), in_place(lambda value, step: value.total.add_(1))),
    "object": Kind(
        lambda: Meter(0.0), in_place(lambda meter, step: setattr(meter, "value", meter.value + 0.5))
    ),
    "replaced object": Kind(lambda: Meter(zero()), lambda meter, step: Meter(meter.value + 1)),
    "new object with a lock and a logger": Kind(
        lambda: Meter([zero()]),
        lambda meter, step: Meter([meter.value[0] + 1, threading.Lock(), logging.getLogger("x")]),
        lambda meter: repr((meter.value[0], *map(type, meter.value))),
    ),
    "slots": Kind(
        lambda: SlottedMeter(zero()),
        in_place(lambda meter, step: setattr(meter, "value", meter.value + 1)),
    ),
    "closure": Kind(adder, in_place(lambda add, step: add(0.5)), lambda add: add(0)),
    "Python generator": Kind(
        lambda: random.Random(0),
        in_place(lambda dice, step: dice.random()),
        lambda dice: hash(dice.getstate()[1]),
    ),
    "NumPy generator": Kind(
        lambda: np.random.default_rng(0),
        in_place(lambda dice, step: dice.random()),
        lambda dice: str(dice.bit_generator.state),
    ),
    "seeds": Kind(
        lambda: np.random.SeedSequence(0),
        in_place(lambda seeds, step: seeds.spawn(2)),
        lambda seeds: seeds.n_children_spawned,
    ),
    "generator with children": Kind(
        lambda: np.random.default_rng(0),
        in_place(lambda dice, step: dice.spawn(2)),
        lambda dice: dice.bit_generator.seed_seq.n_children_spawned,
    ),
    "thread's variables": Kind(
        threading.local,
        in_place(lambda own, step: setattr(own, f"step{step}", step)),
        lambda own: dict(vars(own)),
    ),
    "text in memory": Kind(
        io.StringIO,
        in_place(lambda text, step: text.write(str(step))),
        lambda text: (text.getvalue(), text.tell()),
    ),
    "library object": Kind(
        lambda: torch.distributions.Normal(zero(), 1.0),
        in_place(lambda prior, step: prior.loc.add_(1)),
        lambda prior: prior.loc.tolist(),
    ),
    "subclass of dict": Kind(
        Ranked,
        in_place(lambda value, step: value.__setitem__(str(step), (-step, step / 2))),
        lambda value: ([*value.items()], value.ranks),
    ),
    "subclass of list": Kind(
        Counting,
        in_place(lambda value, step: value.extend([step / 2])),
        lambda value: (value[:], value.num_added),
    ),
}


class Everything:
    """Holds one value of each kind."""

    def __init__(self, without=""):
        self.step = 0
        vars(self).update({name: kind.make() for name, kind in KINDS.items() if name != without})

    def advance(self):
        for name in KINDS.keys() & vars(self).keys():
            setattr(self, name, KINDS[name].advance(getattr(self, name), self.step))
        self.step += 1

    def number(self):
        """Return a number that depends on all values."""
        return (
            zlib.crc32(
                repr(
                    [
                        kind.read(getattr(self, name))
                        for name, kind in KINDS.items()
                        if hasattr(self, name)
                    ]
                ).encode()
            )
            / 2**32
        )
