"""Save, restore and seed the process's global random generators.

A snapshot uses `RngState.read` and `write`. `Run` also seeds the generators for each unit, so that
the unit's numbers depend only on (seed, step, unit) (I7). Afterwards it puts back the rank's
*own* state, which the units do not affect.

This covers Python's `random`, NumPy's legacy global state, and torch's default generators for the
CPU, the run's device and the other GPUs in use. Other generators must be passed in `extras`.
"""

from __future__ import annotations

import ctypes
import random
from array import array
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch

from unbroken.compat.pytorch import on_device
from unbroken.core.order.streams import rank_seed, stream_seed


def _device_module(device: torch.device) -> Any:
    return None if device.type == "cpu" else torch.get_device_module(device)


class _OtherGpus:
    """The generators of the GPUs that a process uses besides `own`, as `nn.DataParallel` does."""

    def __init__(self, own: torch.device) -> None:
        self._own = str(own)
        self._restored: dict[str, torch.Tensor] = {}

    def read(self) -> dict[str, torch.Tensor]:
        """Return the states by device, such as "cuda:1"."""
        states = dict(self._restored)  # the next step may be the first to use one of these again
        for name, generator in self._generators().items():
            if name in states or torch._C._cuda_hasPrimaryContext(generator.device.index):
                states[name] = generator.get_state()
        return states

    def write(self, states: dict[str, torch.Tensor]) -> None:
        """Restore a result of `read`. That makes no context on any GPU."""
        self._restored = states
        if states and torch.cuda.is_available():
            torch.cuda.init()  # type: ignore[no-untyped-call]  # it applies the script's seed
        for name, generator in self._generators().items():
            if name in states:
                generator.set_state(states[name])

    def _generators(self) -> dict[str, torch.Generator]:
        generators = torch.cuda.default_generators if torch.cuda.is_initialized() else ()  # type: ignore[no-untyped-call]
        found = {f"cuda:{index}": one for index, one in enumerate(generators)}
        found.pop(self._own, None)
        return found


class _NoGpus(_OtherGpus):
    def read(self) -> dict[str, torch.Tensor]:
        return {}

    def write(self, states: dict[str, torch.Tensor]) -> None:
        pass


_Raw = tuple[Any, Any, torch.Tensor, torch.Tensor | None, dict[str, torch.Tensor]]


class NumpyReader:
    """Reads NumPy's global state, which takes 0.2 ms, only if it has changed."""

    _TWISTER_BYTES = 4 * 625  # its key and its position
    _num_writes = 0

    def __init__(self) -> None:
        self._seen = b"", 0
        self._state: Any = None

    @classmethod
    def write(cls, state: Any) -> None:
        """Set NumPy's global state, and make every reader read it again.

        A reader compares only the twister, and would miss a change of the cached normal number.
        """
        cls._num_writes += 1
        np.random.set_state(state)

    def read(self) -> Any:
        """Return `np.random.get_state()`. The caller must not change its array."""
        generator = np.random.mtrand.get_bit_generator()
        if type(generator) is not np.random.MT19937:
            return np.random.get_state(legacy=True)
        twister = ctypes.string_at(generator.ctypes.state_address, self._TWISTER_BYTES)
        # Normal numbers are drawn in pairs, and taking the second leaves the twister as it is.
        if (twister, self._num_writes) != self._seen or self._state[3]:
            self._seen = twister, self._num_writes
            self._state = np.random.get_state(legacy=True)
        return self._state


class RngState:
    """The process's global random streams, switched between the rank's own and a unit's.

    Cost of a switch: about 60 us on the host, no device work.
    """

    def __init__(self, seed: int, device: torch.device) -> None:
        self.seed = seed
        self.device = device
        self._gpus = _OtherGpus(device)
        self._own: _Raw | None = None
        self._marked = self._raw()
        self._numpy = NumpyReader()

    def mark(self) -> None:
        """Record the rank's own RNG state at a step boundary. Costs about 30 us on the host."""
        self._marked = self._raw()

    def back(self) -> None:
        """Restore the rank's RNG state to the last `mark`, so that a retried step draws the same
        numbers.
        """
        self._own = self._marked
        self.leave()

    def enter(self, step: int, unit: int, turn: int = 0) -> None:
        """Save the rank's RNG state, and seed the generators for this unit.

        Each pass (`turn`) over the batch gets different seeds.
        """
        if self._own is None:
            self._own = self._raw()
        name = f"/{turn}" if turn else ""
        random.seed(stream_seed(self.seed, step, unit, f"python{name}"))
        word = stream_seed(self.seed, step, unit, f"numpy{name}")
        np.random.seed([word & 0xFFFFFFFF, word >> 32])
        seed_torch(stream_seed(self.seed, step, unit, f"torch{name}"), self.device)

    def leave(self) -> None:
        """Restore the rank's own RNG state."""
        if self._own is not None:
            own = self._own
            self._own = None
            self._set_raw(own)

    @contextmanager
    def aside(self) -> Iterator[None]:
        """Restore the RNG state on exit from the block."""
        before = self._raw()
        try:
            yield
        finally:
            self._set_raw(before)

    def _set_raw(self, raw: _Raw) -> None:
        python, legacy, cpu, device, gpus = raw
        random.setstate(python)
        NumpyReader.write(legacy)
        torch.set_rng_state(cpu)
        self._gpus.write(gpus)
        if device is not None:
            _device_module(self.device).set_rng_state(device, self.device)

    def _raw(self) -> _Raw:
        module = _device_module(self.device)
        device = None if module is None else module.get_rng_state(self.device)
        host = random.getstate(), np.random.get_state(legacy=True), torch.get_rng_state()
        return *host, device, self._gpus.read()

    def read(self) -> dict[str, Any]:
        """The current state, as plain values: 625 words for python, 624 + 2 for NumPy, byte tensors
        for torch.
        """
        version, words, gauss = random.getstate()
        name, keys, position, has_gauss, cached = self._numpy.read()
        state: dict[str, Any] = {
            "python": {
                "version": version,
                "words": np.frombuffer(array("I", words), np.uint32),
                "gauss": gauss,
            },
            "numpy": {
                "name": name,
                "keys": keys,
                "position": int(position),
                "has_gauss": int(has_gauss),
                "cached": float(cached),
            },
            "torch": {"cpu": torch.default_generator.get_state()},
        }
        if self.device.type != "cpu":
            module = _device_module(self.device)
            state["torch"][self.device.type] = module.get_rng_state(self.device)
        if gpus := self._gpus.read():
            state["torch"]["gpus"] = gpus
        return state

    def write(self, state: dict[str, Any]) -> None:
        """Restore a result of `read`.

        The device's generator is unchanged if the state has none for it.
        """
        python, legacy = state["python"], state["numpy"]
        random.setstate(
            (python["version"], tuple(int(w) for w in python["words"]), python["gauss"])
        )
        NumpyReader.write(
            (
                legacy["name"],
                legacy["keys"],
                legacy["position"],
                legacy["has_gauss"],
                legacy["cached"],
            )
        )
        torch.set_rng_state(state["torch"]["cpu"])
        self._gpus.write(state["torch"].get("gpus", {}))
        module = _device_module(self.device)
        if module is not None and self.device.type in state["torch"]:
            module.set_rng_state(state["torch"][self.device.type], self.device)

    def start_anew(self, generation: int, rank: int) -> None:
        """Seed a rank that is not in the checkpoint, differently from all other ranks."""
        random.seed(rank_seed(self.seed, generation, rank, "python"))
        word = rank_seed(self.seed, generation, rank, "numpy")
        np.random.seed([word & 0xFFFFFFFF, word >> 32])
        seed_torch(rank_seed(self.seed, generation, rank, "torch"), self.device)


class HostRngState(RngState):
    """The generators from which a loader draws.

    A loader that goes back to an earlier fetch must leave those of the GPUs alone, because the
    model has drawn from them since.
    """

    def __init__(self) -> None:
        super().__init__(0, torch.device("cpu"))
        self._gpus = _NoGpus(self.device)


def seed_torch(seed: int, device: torch.device) -> None:
    """Seed torch's default CPU generator and that of `device`, no other device."""
    torch.default_generator.manual_seed(seed)
    module = _device_module(device)
    if module is not None:
        with on_device(device):  # manual_seed affects only the current device
            module.manual_seed(seed)
