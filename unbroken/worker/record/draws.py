"""Give the generators that a script never seeds the same draws at each start, and different ones on
each rank.

A set-up that splits its data with an unseeded `random.shuffle` would otherwise train on another
split after a restart. Only the seeds of pseudo-random generators are replaced. `os.urandom`, and
with it `secrets`, `uuid` and `SystemRandom`, may make a secret, which the run folder must not give
away. So its bytes are replaced only in a line or a function with "seed" in its text or name:

    torch.manual_seed(secrets.randbits(32))
"""

from __future__ import annotations

import functools
import linecache
import os
import random
import re
import sys
import threading
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from importlib.machinery import ModuleSpec
from types import FrameType
from typing import Any

from xxhash import xxh3_128_intdigest

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker import modules
from unbroken.worker.record.callers import call_site, job_caller
from unbroken.worker.record.hook import Hook

MAX_SEED_BYTES = 16
"""More entropy at once is never replaced, because a cryptographic key may have a "seed" too."""

_SEED = re.compile(r"(?i)(?<![a-z])seed(?![a-z])")


class Draws(ExitStack):
    """Seeds the global generators of Python, NumPy and torch, and each new unseeded one, until it
    is closed.

    Args:
        is_set_up: Tells whether the caller is the set-up. A generator that a step or a loader's
            worker creates gets real entropy, because a restart would otherwise repeat the draws of
            the first steps.
    """

    def __init__(self, seed: str, rank: int, is_set_up: Callable[[], bool]) -> None:
        super().__init__()
        self._seed = seed
        self._rank = rank
        self._is_set_up = is_set_up
        self._num_calls: Counter[str] = Counter()
        self._is_importing = False
        self._own_keys: dict[str, set[int]] = {}
        self._waiting = {
            "random": self._seed_python,
            "numpy.random": self._seed_numpy,
            "torch": self._seed_torch,
        }
        for name in [name for name in self._waiting if name in sys.modules]:
            self._waiting.pop(name)(sys.modules[name])
        for owner, name in ((os, "urandom"), (random, "_urandom")):
            hook = Hook(getattr(owner, name), self._urandom)
            self.enter_context(Patch(declared.UNSEEDED_DRAWS, owner, **{name: hook}))
        self.callback(modules.around_each_load(declared.UNSEEDED_DRAWS, self._load))

    def change_rank(self, rank: int) -> None:
        """Give a hot standby the draws of the rank that it has become, in the generators that the
        script has not seeded.
        """
        if rank == self._rank:
            return
        unseeded = self._unseeded()
        has_unseeded_torch = "torch" not in self._waiting and sys.modules[
            "torch"
        ].initial_seed() == self._derived("torch", 63)
        self._rank = rank
        if "python" in unseeded:
            random.seed(self._derived("python", 128))
        if "numpy" in unseeded:
            sys.modules["numpy.random"].seed(self._derived("numpy", 32))
        if has_unseeded_torch:
            sys.modules["torch"].manual_seed(self._derived("torch", 63))
        for name in unseeded:
            self._remember_keys(name)

    def _unseeded(self) -> set[str]:
        return {
            name
            for name, key in modules.twister_keys().items()
            if hash(key) in self._own_keys.get(name, ())
        }

    def _derived(self, name: str, bits: int) -> int:
        return xxh3_128_intdigest(f"{self._seed} {self._rank} {name}".encode()) % (1 << bits)

    def _next_seed(self, bits: int, *, may_be_secret: bool = False) -> int | None:
        """Return the seed for a new generator of the set-up, or None to leave it real entropy.

        Each call site counts its own calls, so a branch that a restart skips, as for a cache,
        shifts no other seed.
        """
        skipped = ("uuid.",) if may_be_secret else ()
        caller = job_caller(skipped) if self._is_set_up() and not self._is_importing else None
        if caller is None or (may_be_secret and not _names_seed(caller)):
            return None
        site = call_site(caller) + " bytes" * may_be_secret
        self._num_calls[site] += 1
        return self._derived(f"{site} {self._num_calls[site]}", bits)

    def _urandom(self, original: Callable[[int], bytes], size: int, /) -> bytes:
        drawn = original(size)
        seed = self._next_seed(128, may_be_secret=True) if size <= MAX_SEED_BYTES else None
        return drawn if seed is None else random.Random(seed).randbytes(size)

    def _seed_python(self, module: Any) -> None:
        original = module.Random.seed

        @functools.wraps(original)
        def seed(generator: Any, a: Any = None, version: int = 2) -> None:
            original(generator, self._next_seed(128) if a is None else a, version)

        module.seed(self._derived("python", 128))
        self._remember_keys("python")
        self.enter_context(Patch(declared.UNSEEDED_DRAWS, module.Random, seed=seed))
        self.enter_context(Patch(declared.UNSEEDED_DRAWS, module, seed=module._inst.seed))

    def _seed_numpy(self, module: Any) -> None:
        def randbits(original: Callable[[int], int], bits: int) -> int:
            return self._next_seed(bits) or original(bits)

        module.seed(self._derived("numpy", 32))
        self._remember_keys("numpy")
        if hasattr(module.bit_generator, "randbits"):  # the entropy of every `SeedSequence`
            self.enter_context(
                Patch(
                    declared.UNSEEDED_DRAWS,
                    module.bit_generator,
                    randbits=Hook(module.bit_generator.randbits, randbits),
                )
            )

    def _seed_torch(self, module: Any) -> None:
        def seed(original: Callable[[], int]) -> int:
            value = self._next_seed(63)
            return original() if value is None else int(module.manual_seed(value).initial_seed())

        module.manual_seed(self._derived("torch", 63))
        self.enter_context(Patch(declared.UNSEEDED_DRAWS, module, seed=Hook(module.seed, seed)))

    def _remember_keys(self, name: str) -> None:
        self._own_keys[name] = modules.next_keys(modules.twister_keys()[name])

    def _load(self, load: Callable[[ModuleSpec], Any], spec: ModuleSpec) -> Any:
        """Undo the draws of a library's import, because a restart may get that library from the
        fork server and skip them.
        """
        is_outermost = (
            not self._is_importing and threading.current_thread() is threading.main_thread()
        )
        is_outermost = is_outermost and self._is_set_up() and modules.is_installed(spec)
        before = _states() if is_outermost else {}
        self._is_importing |= is_outermost
        try:
            module = load(spec)
            if spec.name in self._waiting:
                self._waiting.pop(spec.name)(module)
        except BaseException as error:
            # Hide this frame.
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise
        finally:
            if is_outermost:
                self._is_importing = False
                self._undo_draws(before)
        return module

    def _undo_draws(self, before: dict[str, Any]) -> None:
        """Take back an import's draws from the generators that the script has not seeded.

        A seeded generator keeps them, as under the plain command. Such an import is not preloaded.
        """
        unseeded = self._unseeded()
        if "python" in unseeded:
            random.setstate(before["python"])
        if "numpy" in unseeded and "numpy" in before:
            sys.modules["numpy.random"].set_state(before["numpy"])
        elif "numpy" in unseeded:
            sys.modules["numpy.random"].seed(self._derived("numpy", 32))


def _names_seed(frame: FrameType) -> bool:
    """Return True if the frame's line or the name of its function has the word "seed"."""
    code = frame.f_code
    return bool(
        _SEED.search(f"{code.co_name} {linecache.getline(code.co_filename, frame.f_lineno)}")
    )


def _states() -> dict[str, Any]:
    states: dict[str, Any] = {"python": random.getstate()}
    if hasattr(sys.modules.get("numpy.random"), "get_state"):
        states["numpy"] = sys.modules["numpy.random"].get_state(legacy=False)
    return states
