"""Train, snapshot and resume a `Script` in this process, without an agent or a run folder."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import torch

from tests.rigs.step_rank import CPU, raw, stack_of, step
from tests.rigs.unusual_state import STEPS, Script
from unbroken.state.tree import flatten
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step.update import Update

Make = Callable[[], Script]


def build(make: Make) -> Script:
    random.seed(0), np.random.seed(0), torch.default_generator.manual_seed(0)
    return make()


def plain_step(script: Script, number: int) -> None:
    script.model.zero_grad()
    script.loss(number).backward()
    script.optimizer.step()
    if script.scheduler is not None:
        script.scheduler.step()
    script.after(script, number)


def plain(make: Make) -> Script:
    """Train with PyTorch alone, without interruption."""
    script = build(make)
    for number in range(1, STEPS + 1):
        plain_step(script, number)
    return script


def assert_same_model(script: Script, expected: Script) -> None:
    torch.testing.assert_close(
        script.model.state_dict(), expected.model.state_dict(), rtol=0, atol=0
    )


class Process:
    """One start of a script.

    The driver "run" takes steps as `Run` does; "own loop" leaves them to the script.
    """

    def __init__(
        self,
        script: Script,
        driver: str = "own loop",
        exchange: Exchange | None = None,
        units: int = 1,
    ) -> None:
        self.script, self.completed = script, 0
        self._driver, self._exchange, self._units = driver, exchange or Exchange(CPU), units
        self.state = stack_of(
            script.model, script.optimizer, scheduler=script.scheduler, **script.extras
        )
        script.extras = self.state.parts.extras

    def train(self, until: int = STEPS) -> Process:
        update = Update(self.state, self._units, self._exchange) if self._driver == "run" else None
        for number in range(self.completed + 1, until + 1):
            if update is None:
                plain_step(self.script, number)
            else:
                step(update, self._exchange, partial(self.script.loss, number), self._units)
                self.script.after(self.script, number)
        if update is not None:
            update.close()
        self.completed = until
        return self

    def snapshot(self) -> dict[str, Any]:
        items = self.state.collect({}, {"step": self.completed}, {}) + flatten(
            self.state.naming(), "/naming", role="recorded"
        )
        return {item.piece.pointer: (item.piece, raw(item)) for item in items}

    def restore(self, snapshot: dict[str, Any]) -> Process:
        """Load a snapshot and verify it as a real start does: the live state must have the stored
        bytes.
        """
        self.state.restore(snapshot, own_streams=True)
        self.completed = int.from_bytes(snapshot["/counters/step"][1], "little")
        assert not differing(self.snapshot(), snapshot), differing(self.snapshot(), snapshot)[:5]
        return self


def differing(a: dict[str, Any], b: dict[str, Any]) -> list[str]:
    return sorted(
        pointer
        for pointer in a.keys() | b.keys()
        if a.get(pointer) != b.get(pointer) and pointer != "/naming"
    )


def assert_resumes(make: Make, driver: str, cuts: tuple[int, ...] = (0, 2, 5)) -> Script:
    """Check that restarts after the steps `cuts` change no byte of the final state and add no note.

    Returns the trained script.
    """
    whole = Process(build(make), driver).train().snapshot()
    process = Process(build(make), driver)
    notes = list(process.state.notes)
    for cut in cuts:
        snapshot = process.train(cut).snapshot()
        process = Process(build(make), driver).restore(snapshot)
        assert process.state.notes == notes, process.state.notes
    wrong = differing(process.train().snapshot(), whole)
    assert not wrong, wrong[:5]
    return process.script
