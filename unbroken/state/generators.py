"""Convert a script's random generators to plain dicts and back: torch.Generator, NumPy's Generator,
RandomState and SeedSequence, and random.Random. `rng` handles the global generators.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch

_BIT_GENERATORS = ("PCG64", "PCG64DXSM", "MT19937", "Philox", "SFC64")


@dataclass(frozen=True, slots=True)
class Kind:
    """The stored name and the functions for one type of generator.

    `take` reads its state as a dict, `make` creates a generator from a state, and `put` loads a
    state into one. `same` tells whether a state is for the same algorithm or type of device.
    """

    name: str
    take: Callable[[Any], dict[str, Any]]
    make: Callable[[dict[str, Any]], Any]
    put: Callable[[Any, dict[str, Any]], None]
    same: Callable[[Any, dict[str, Any]], bool]


def _take_random(generator: random.Random) -> dict[str, Any]:
    version, words, gauss = generator.getstate()
    return {"version": version, "words": np.array(words, np.uint32), "gauss": gauss}


def _put_random(generator: random.Random, state: dict[str, Any]) -> None:
    generator.setstate((state["version"], tuple(state["words"].tolist()), state["gauss"]))


def _make_random(state: dict[str, Any]) -> random.Random:
    generator = random.Random(0)
    _put_random(generator, state)
    return generator


def _bit_generator(state: dict[str, Any]) -> Any:
    name = state["bit_generator"]
    if name not in _BIT_GENERATORS:
        raise ValueError(f"names an unknown bit generator {str(name)[:40]!r}")
    return getattr(np.random, name)(0)


def _take_seeds(seeds: Any) -> dict[str, Any]:
    return dict(seeds.state)


def _put_seeds(seeds: Any, state: dict[str, Any]) -> None:
    np.random.SeedSequence.__init__(seeds, **state)  # its attributes are read-only


def _seeds_of(generator: np.random.Generator) -> Any:
    """Return the `SeedSequence` from which `generator.spawn` derives its children, or None."""
    seeds = generator.bit_generator._seed_seq  # type: ignore[attr-defined]
    return seeds if type(seeds) is np.random.SeedSequence else None


def _take_numpy(generator: np.random.Generator) -> dict[str, Any]:
    state, seeds = dict(generator.bit_generator.state), _seeds_of(generator)
    return state | {"seeds": _take_seeds(seeds)} if seeds and seeds.n_children_spawned else state


def _make_numpy(state: dict[str, Any]) -> np.random.Generator:
    generator = np.random.Generator(_bit_generator(state))
    _put_numpy(generator, state)
    return generator


def _put_numpy(generator: np.random.Generator, state: dict[str, Any]) -> None:
    generator.bit_generator.state = state
    seeds = _seeds_of(generator)
    if seeds and (seeds.n_children_spawned or "seeds" in state):
        _put_seeds(seeds, state.get("seeds") or _take_seeds(seeds) | {"n_children_spawned": 0})


def _make_legacy(state: dict[str, Any]) -> np.random.RandomState:
    generator = np.random.RandomState(_bit_generator(state))
    generator.set_state(state)
    return generator


def _make_torch(state: dict[str, Any]) -> torch.Generator:
    generator = torch.Generator(torch.device(state["device"]))
    generator.set_state(state["state"])
    return generator


class _RandomPart:
    """The state that an instance of a subclass has from `random.Random`, without its attributes."""

    def __init__(self, generator: random.Random) -> None:
        self.getstate = partial(random.Random.getstate, generator)
        self.setstate = partial(random.Random.setstate, generator)


def inner_generator(value: Any) -> Any:
    """Return an instance of `KINDS` that shares the state of a NumPy bit generator, or of a
    subclass of `random.Random`. Return None for any other value.
    """
    cls = type(value)
    if issubclass(cls, np.random.BitGenerator):
        return np.random.Generator(value)
    return _RandomPart(value) if issubclass(cls, random.Random) else None


_RANDOM = Kind("random.Random", _take_random, _make_random, _put_random, lambda _, state: True)

KINDS: dict[type, Kind] = {
    random.Random: _RANDOM,
    _RandomPart: _RANDOM,
    np.random.Generator: Kind(
        "np.random.Generator",
        _take_numpy,
        _make_numpy,
        _put_numpy,
        lambda generator, state: (
            generator.bit_generator.state["bit_generator"] == state.get("bit_generator")
        ),
    ),
    np.random.RandomState: Kind(
        "np.random.RandomState",
        lambda generator: dict(generator.get_state(legacy=False)),
        _make_legacy,
        lambda generator, state: generator.set_state(state),
        lambda generator, state: (
            generator.get_state(legacy=False)["bit_generator"] == state.get("bit_generator")
        ),
    ),
    np.random.SeedSequence: Kind(
        "np.random.SeedSequence",
        _take_seeds,
        lambda state: np.random.SeedSequence(**state),
        _put_seeds,
        lambda seeds, state: True,
    ),
    torch.Generator: Kind(
        "torch.Generator",
        lambda generator: {"device": generator.device.type, "state": generator.get_state()},
        _make_torch,
        lambda generator, state: generator.set_state(state["state"]),
        lambda generator, state: generator.device.type == state.get("device"),
    ),
}

BY_NAME = {kind.name: kind for kind in KINDS.values()}
