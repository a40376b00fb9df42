"""The stored forms of closures, views, changed classes and Python's containers, and of some
optional entries of a rank's state.

`python -c "from tests.golden.test_unusual_holders import write; write()"` wrote the file.
"""

import functools
import json
import queue
import random
import weakref
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest
import torch

from tests.rigs.held import held_state_of
from unbroken.compat.compilers import compile_arguments
from unbroken.core.journal.records import Piece
from unbroken.integrations import hook_changes
from unbroken.integrations.gradients import restore_unoptimized, unoptimized_state
from unbroken.state.discovery.decoder import Decoder
from unbroken.state.discovery.graph import ABSENT, ObjectGraph
from unbroken.state.flatten import flatten, view
from unbroken.state.rebuild import rebuild

GOLDEN = Path(__file__).with_name("unusual_holders.json")


class Early:
    pass


class Late:
    pass


def scaled(function, factor):
    return lambda x, shift=1: factor * function(x) + shift


def set_up():
    return SimpleNamespace(
        loss=scaled(abs, 1),
        stage=Early(),
        bank=torch.arange(4.0),
        recent=queue.Queue(),
        sums=weakref.WeakKeyDictionary(),
        draw=functools.cache(lambda key, scale: scale * random.random()),
    )


def train(state):
    state.loss, state.clip = scaled(state.loss, 3), functools.partial(torch.mul, torch.ones(1))
    state.stage.__class__ = Late
    state.flat = torch.zeros(4)
    state.tail, state.row = state.flat[2:], state.bank[1:3]
    state.recent.put(0.5)
    state.sums[state.stage] = 2
    random.seed(0)
    state.draw("a", scale=2)


def stored_pieces(name):
    stored = bytes.fromhex(json.loads(GOLDEN.read_text())[name])
    pieces = msgspec.msgpack.decode(stored, type=list[tuple[Piece, bytes]])
    return {piece.pointer: (piece, data) for piece, data in pieces}


def test_the_held_state_is_restored():
    held = held_state_of(state := set_up())
    held.restore(stored_pieces("tensors"))
    held.resume(bytes.fromhex(json.loads(GOLDEN.read_text())["record"]), is_resharded=False)
    held.begin()
    assert not held.mismatch and not held.left
    assert (state.loss(-2), state.clip(2), type(state.stage)) == (10, 2, Late)
    state.flat.add_(1), state.bank.add_(1)
    assert (state.tail.tolist(), state.row.tolist()) == ([1, 1], [2, 3])
    assert (state.recent.get_nowait(), state.sums[state.stage]) == (0.5, 2)
    assert state.draw("a", scale=2) == 2 * random.Random(0).random()


def test_a_compiled_function_is_compiled_again():
    node = json.loads(GOLDEN.with_name("compiled_function.json").read_text())
    node[-1] = bytes.fromhex(node[-1])
    function = Decoder(ObjectGraph(), [], torch.device("cpu")).value(node, ABSENT)
    options = {"backend": "eager", "dynamic": False, "fullgraph": True}
    assert compile_arguments(function) == (torch.nn.functional.relu, options)


def test_the_gradient_of_a_layer_without_an_optimizer_is_restored():
    weight = torch.nn.Parameter(torch.zeros(2))
    saved = rebuild(stored_pieces("rank state"), "/loader")
    assert restore_unoptimized([weight], saved["gradients"]["unoptimized"])
    assert weight.grad.tolist() == [1, 2]


def test_a_trainers_setting_is_restored_and_its_replaced_scheduler_is_missed():
    trainer, saved = SimpleNamespace(clip=1.0), rebuild(stored_pieces("rank state"), "/loader")
    hook_changes.HookChanges({"trainer": trainer}, (), dict).restore(saved)
    assert trainer.clip == 0.1
    with pytest.raises(LookupError):
        hook_changes.require_replacements(saved, lacks_collate=False)


def write():
    def encoded(items):
        return msgspec.msgpack.encode([(one.piece, bytes(view(one))) for one in items]).hex()

    held = held_state_of(state := set_up())
    held.begin()
    train(state)
    held.scan({})
    weight = torch.nn.Parameter(torch.zeros(2))
    weight.grad = torch.tensor([1.0, 2.0])
    trainer = SimpleNamespace(clip=1.0)
    changes = hook_changes.HookChanges({"trainer": trainer}, (), lambda: {"scheduler": object()})
    trainer.clip = 0.1
    rank_state = {"gradients": {"unoptimized": unoptimized_state([weight], [])}, **changes.state()}
    entries = {
        "record": held.record().hex(),
        "tensors": encoded(held.items()),
        "rank state": encoded(flatten(rank_state, "/loader")),
    }
    GOLDEN.write_text(json.dumps(entries, indent=1) + "\n")
