"""Counts, sparse gradients, caches and lazy modules over several units and ranks."""

from __future__ import annotations

import threading
from typing import Any

import pytest
import torch
from torch import nn

from tests.rigs.resuming import Make, Process, build, differing
from tests.rigs.step_rank import CPU, run_units
from tests.rigs.thread_exchange import all_ranks
from tests.rigs.unusual_state import SCRIPTS, Layer, Script, count_experts, script
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step.update import Update

UNITS, STEPS = 4, 3


def on_ranks(make: Make, world_size: int) -> list[Process]:
    scripts, lock = [build(make) for _ in range(world_size)], threading.Lock()
    # Ranks are threads here, and share the generator that lazy modules draw from.
    for one in scripts:
        one.model.register_forward_pre_hook(lambda *_: lock.acquire() and None)
        one.model.register_forward_hook(lambda *_: lock.release(), always_call=True)
    return all_ranks(
        world_size,
        lambda exchange: Process(scripts[exchange.rank], "run", exchange, UNITS).train(STEPS),
    )


def logical(process: Process) -> dict[str, Any]:
    return {
        pointer: found
        for pointer, found in process.snapshot().items()
        if found[0].scope == "logical"
    }


def accumulated(make: Make) -> Script:
    made = build(make)
    for step in range(1, STEPS + 1):
        made.optimizer.zero_grad()
        for unit in range(UNITS):
            (made.loss(step, unit) / UNITS).backward()
        made.optimizer.step()
    return made


def mark_seen(layer: Any, x: torch.Tensor) -> torch.Tensor:
    layer.b[x.argmax()] = True
    return x


LIKE_PLAIN = {
    name: SCRIPTS[name]
    for name in ("expert counts", "sparse Adam", "cache grows", "quantized base")
} | {
    "counts larger than the inline room": lambda: script(
        Layer(torch.zeros(1000, dtype=torch.int64), count_experts)
    ),
    "flags": lambda: script(Layer(torch.zeros(32, dtype=torch.bool), mark_seen)),
}
EXACT = LIKE_PLAIN | {"lazy": lambda: script(nn.LazyLinear(4), nn.LazyBatchNorm1d())}


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("name", EXACT)
def test_same_bits_at_every_world_size(name: str) -> None:
    """One of five ranks has no unit."""
    first, *others = (process for size in (1, 3, 5) for process in on_ranks(EXACT[name], size))
    assert not any(differing(logical(first), logical(other)) for other in others)
    if name in LIKE_PLAIN:
        torch.testing.assert_close(
            first.script.model.state_dict(), accumulated(EXACT[name]).model.state_dict()
        )


@pytest.mark.parametrize("name", ["buffer filled late", "buffer grows", "buffer resized in place"])
def test_ranks_agree_on_a_replaced_buffer(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    first, *others = on_ranks(SCRIPTS[name], 5)
    assert not any(differing(logical(first), logical(other)) for other in others)
    assert capsys.readouterr().err.count("Buffer '1.b' got a new shape and different values") == 1


@pytest.mark.parametrize("name", ["buffer filled late", "buffer grows", "buffer resized in place"])
def test_undo_takes_back_a_replacement(name: str) -> None:
    process = Process(build(SCRIPTS[name]))
    before, update = logical(process), Update(process.state, 1, Exchange(CPU))
    update.begin()
    run_units(update, process.script.loss, range(1))
    update.undo()
    assert not differing(logical(process), before)


def test_counts_are_still_added_after_a_restart_when_units_agree() -> None:
    snapshot = on_ranks(SCRIPTS["expert counts"], 1)[0].snapshot()
    process = Process(build(SCRIPTS["expert counts"]), "run", units=UNITS).restore(snapshot)
    process.script.inputs = lambda x, step: torch.ones_like(x)
    assert process.train(STEPS + 1).script.model[1].b.sum() == 8 * UNITS * (STEPS + 1)


def test_an_averaged_queue_is_reported_once_and_batch_norm_is_not(
    capsys: pytest.CaptureFixture[str],
) -> None:
    on_ranks(
        lambda: script(
            Layer(torch.zeros(8, 4), lambda layer, x: x + layer.b.copy_(x.detach())),
            nn.BatchNorm1d(4),
        ),
        3,
    )
    (line,) = capsys.readouterr().err.splitlines()
    assert "Buffer '1.b' changed" in line and "unbroken.follow()" in line


def test_constant_masks_take_no_room_in_the_collective() -> None:
    def wire_bytes(size: int) -> int:
        state = Process(script(Layer(torch.ones(size, dtype=torch.bool), lambda layer, x: x))).state
        return all_ranks(2, lambda exchange: Update(state, 2, exchange).reduction.buffers_bytes)[0]

    assert wire_bytes(1 << 20) == wire_bytes(1)
