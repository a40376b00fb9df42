"""Each type of state, in each kind of holder, comes back after a restart, belongs to the process,
or is named (I24).
"""

import collections
import copy
import functools
import itertools
import logging
import math
import random
import threading
import time
import weakref
from datetime import datetime
from types import SimpleNamespace

import pandas as pd
import pytest
import rich.progress
import torch
from torch import nn

from tests.scripts import token_holders
from tests.scripts.state_kinds import KINDS
from unbroken.core.options.permissions import Permission
from unbroken.core.ports import SystemClock
from unbroken.state.discovery import decoder, graph
from unbroken.state.flatten import view
from unbroken.state.parts import Parts
from unbroken.training.own_loops.held import held_state
from unbroken.training.own_loops.held.graph import HeldGraph
from unbroken.training.own_loops.held.record import decode_record
from unbroken.training.own_loops.held.roots import Roots

GLOBAL = None


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(2, 2)


class Callback:
    def uses_global(self):
        return GLOBAL


class Slotted:
    __slots__ = ("state",)


class Process:
    """One start of an attached job.

    `build` gets the model and the callback, and returns the holder of the state.
    """

    def __init__(self, build, snapshot=None, start_hook=lambda holder: None, is_resharded=False):
        torch.manual_seed(0)
        self.model, callback = Model(), Callback()
        self.holder = build(self.model, callback)
        parts = Parts(
            models={"": self.model}, optimizers={"": torch.optim.SGD(self.model.parameters())}
        )
        self.held = held_state.HeldState(
            parts, lambda: Roots({"Callback": callback}), torch.device("cpu"), SystemClock()
        )
        if snapshot:
            self.held.restore(snapshot[0])
            self.held.resume(snapshot[1], is_resharded=is_resharded)
        start_hook(self.holder)
        self.held.begin()

    def snapshot(self):
        self.held.scan({})
        self.record = decode_record(self.held.record())
        return {
            item.piece.pointer: (item.piece, bytes(view(item))) for item in self.held.items()
        }, self.held.record()


@pytest.fixture(autouse=True)
def attached(monkeypatch):
    monkeypatch.setattr(held_state, "nearest_training", object)
    monkeypatch.setitem(globals(), "GLOBAL", None)


def inside(owner, holder, wrap=lambda holder: holder):
    owner.inner = wrap(holder)
    return holder


def in_global(holder):
    globals()["GLOBAL"] = holder
    return holder


HOLDERS = {
    "model": lambda model, callback: model,
    "callback": lambda model, callback: callback,
    "slots": lambda model, callback: inside(callback, Slotted()),
    "untrained module": lambda model, callback: inside(callback, Model()),
    "object in a list": lambda model, callback: inside(
        model, SimpleNamespace(), lambda holder: {"all": [holder]}
    ),
    "closure": lambda model, callback: inside(
        callback, SimpleNamespace(), lambda holder: lambda: holder
    ),
    "global": lambda model, callback: in_global(SimpleNamespace()),
}


def callback_with(**makers):
    def build(model, callback):
        vars(callback).update({name: make() for name, make in makers.items()})
        return callback

    return build


@pytest.mark.matrix(quick=41)
@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("name", KINDS)
def test_state_continues_through_restarts(name, holder):
    kind = KINDS[name]

    def build(model, callback):
        found = HOLDERS[holder](model, callback)
        found.state = kind.make()
        return found

    expected, snapshot = kind.make(), None
    for steps in (range(2), (), range(2, 5), ()):
        process = Process(build, snapshot)
        assert kind.read(process.holder.state) == kind.read(expected)
        for step in steps:
            process.holder.state = kind.advance(process.holder.state, step)
            expected = kind.advance(expected, step)
            process.snapshot()
        snapshot = process.snapshot()
        assert not (process.held.mismatch or process.record.lost or process.record.left)


def test_a_value_that_the_restore_has_changed_is_named(monkeypatch):
    build = callback_with(window=lambda: None, best=lambda: math.inf)
    process = Process(build)
    vars(process.holder).update(window=collections.deque([0.5, 1.5], 3), best=0.25)
    snapshot = process.snapshot()
    assert not Process(build, snapshot).held.mismatch
    monkeypatch.setattr(
        decoder.Decoder, "fill", lambda self, window, items: window.append(items[0])
    )
    assert Process(build, snapshot).held.mismatch[0].reason.startswith("Callback.window could not")


def test_a_callback_keeps_the_task_that_its_start_hook_has_added():
    def begin_epoch(callback):
        callback.task = callback.progress.add_task("epoch")

    build = callback_with(progress=lambda: rich.progress.Progress(disable=True))
    process = Process(build, start_hook=begin_epoch)
    begin_epoch(process.holder)
    process.holder.progress.advance(process.holder.task, 3)
    callback = Process(build, process.snapshot(), start_hook=begin_epoch).holder
    callback.progress.advance(callback.task)
    assert [task.completed for task in callback.progress.tasks] == [4]
    assert type(copy.deepcopy(callback.task)) is int


@pytest.mark.parametrize("clock", [time.time, time.time_ns, time.monotonic, time.perf_counter])
def test_a_timer_does_not_come_back_stale(clock):
    build = callback_with(last=clock, first=lambda: None, best=lambda: math.inf)
    process = Process(build)
    vars(process.holder).update(last=clock(), first=clock(), best=0.25)
    snapshot, restarted = process.snapshot(), clock()
    callback = Process(build, snapshot).holder
    assert min(callback.last, callback.first) >= restarted and callback.best == 0.25


@pytest.mark.parametrize("clock", [time.time, time.time_ns, time.monotonic, datetime.now])
@pytest.mark.parametrize("is_read_again", [True, False])
def test_a_timer_stays_with_the_process_at_each_restart(clock, is_read_again):
    build = callback_with(last=clock, has_begun=bool)
    process = Process(build)
    process.holder.last = clock()
    for _ in range(3):
        process.holder.has_begun = True
        snapshot, restarted = process.snapshot(), clock()
        process = Process(build, snapshot)
        assert process.holder.last >= restarted and process.holder.has_begun
        if is_read_again:
            process.holder.last = clock()


def test_what_describes_a_handle_or_the_launch_is_named_and_the_best_loss_is_restored(capfd):
    build = callback_with(log=lambda: None, is_open=bool, elapsed=float, best=lambda: math.inf)
    process = Process(build)
    vars(process.holder).update(log=threading.Thread(), is_open=True, elapsed=3.5, best=0.25)
    restarted = Process(build, process.snapshot())
    assert vars(restarted.holder) == {
        "log": None,
        "is_open": False,
        "elapsed": 0,
        "best": 0.25,
    }
    assert restarted.held.left.reason.endswith("not restored: Callback.is_open, Callback.elapsed")
    assert not restarted.held.left.is_inexact and "WARNING" not in capfd.readouterr().err


@pytest.mark.parametrize(
    ("value", "fate"),
    [
        (itertools.count, "lost"),
        (lambda: torch.eye(2).to_mkldnn(), "lost"),
        (object, "left"),
    ],
    ids=["iterator", "opaque tensor", "unknown type"],
)
def test_what_cannot_be_saved_is_named(value, fate):
    process = Process(callback_with())
    process.holder.state = value()
    process.snapshot()
    assert getattr(process.record, fate) == ["Callback.state"]


@pytest.mark.parametrize("change", [0, 1])
def test_I38_an_unsavable_object_is_a_known_loss_once_its_tensors_have_changed(change):
    process = Process(callback_with())
    process.holder.late = Callback()
    vars(process.holder.late).update(value=torch.ones(2), worker=threading.Thread())
    process.snapshot()
    process.holder.late.value.data += change
    (finding,) = Process(callback_with(), process.snapshot()).held.mismatch
    assert finding.needs is (Permission.LOST if change else None)


def test_what_lies_beyond_the_limits_of_the_walk_is_restored(monkeypatch):
    monkeypatch.setattr(graph, "MAX_OBJECTS", 50)
    build = callback_with(
        rows=lambda: [[] for _ in range(2000)],
        many=lambda: [[] for _ in range(100)],
        table=lambda: dict.fromkeys(range(30_000), 0),
    )
    process = Process(build)
    process.holder.rows[1500].append(1)
    process.holder.many[99].append(torch.ones(1))
    process.holder.table[7] = 1
    process.holder.log = [{"loss": float(step)} for step in range(3000)]
    restarted = Process(build, process.snapshot())
    assert vars(restarted.holder) == vars(process.holder)
    assert not restarted.held.mismatch and not restarted.held.left


def test_replaced_tensors_and_modules_are_freed():
    process = Process(callback_with(averages=lambda: {"a": [torch.ones(2)]}, teacher=Model))
    callback = process.holder
    first = [weakref.ref(callback.averages["a"][0]), weakref.ref(callback.teacher.layer.weight)]
    callback.averages, callback.teacher = {"a": [torch.zeros(2)]}, copy.deepcopy(process.model)
    for _ in range(2):
        process.snapshot()
    assert [reference() for reference in first] == [None, None]


def test_a_view_that_has_moved_on_does_not_overwrite_its_data():
    def build(model, callback):
        callback.data = torch.arange(8.0)
        callback.window = callback.data[:2]
        return callback

    process = Process(build)
    process.holder.window = process.holder.data[4:6]
    callback = Process(build, process.snapshot()).holder
    assert (callback.data.tolist(), callback.window.tolist()) == (list(range(8)), [4, 5])


def test_aliases_and_keys_that_are_parameters_are_kept():
    process = Process(callback_with())
    process.holder.sums = process.holder.alias = {
        parameter: torch.ones(1) for parameter in process.model.parameters()
    }
    restarted = Process(callback_with(), process.snapshot())
    assert (
        restarted.holder.sums is restarted.holder.alias
        and restarted.holder.sums[restarted.model.layer.bias] == 1
    )


def test_a_job_that_changes_nothing_stores_nothing():
    assert Process(
        callback_with(dice=lambda: random.Random(0), names=lambda: ["a"], lock=threading.Lock)
    ).snapshot() == ({}, b"")


@pytest.mark.parametrize("name", token_holders.HOLDERS)
def test_an_entry_that_training_never_changed_is_neither_stored_nor_restored(name):
    make, advance = token_holders.HOLDERS[name]
    snapshot = None
    for step in range(1, 4):
        token = "made-up" + "!" * step
        process = Process(callback_with(state=lambda token=token: make(token)), snapshot)
        assert process.holder.state == token_holders.after(name, token, step - 1)
        process.holder.state = advance(process.holder.state, step)
        snapshot = process.snapshot()
        assert b"made-up" not in snapshot[1]


def test_what_a_start_hook_has_measured_is_restored_and_the_token_that_it_has_read_is_not():
    def hook(token, loss, step):
        return lambda holder: holder.state.update(token=token, first_loss=loss, first_step=step)

    build = callback_with(state=lambda: {"first_step": 0})
    process = Process(build, start_hook=hook("old", 2.5, 0))
    process.holder.state["step"] = 7
    state = Process(build, process.snapshot(), hook("new", 0.5, 7)).holder.state
    assert state == {"token": "new", "first_loss": 2.5, "first_step": 0, "step": 7}


@pytest.mark.parametrize("change", [list.reverse, list.pop])
def test_a_shuffled_or_consumed_list_does_not_depend_on_the_order_of_a_restart(change):
    process = Process(callback_with(files=lambda: list("abc")))
    change(process.holder.files)
    restarted = Process(callback_with(files=lambda: list("bca")), process.snapshot())
    assert restarted.holder.files == process.holder.files


def test_an_unchanged_entry_that_the_script_has_dropped_does_not_cost_the_others():
    process = Process(callback_with(state=lambda: {"token": "old", "step": 0}))
    process.holder.state["step"] = 7
    restarted = Process(callback_with(state=lambda: {"step": 0}), process.snapshot())
    assert restarted.holder.state == {"step": 7}


def test_a_callbacks_table_is_restored_in_place_and_so_is_a_new_one():
    build = callback_with(scores=lambda: pd.DataFrame({"loss": [0.0, 0.0]}), best=lambda: None)
    process = Process(build)
    process.holder.scores.loc[1, "loss"] = 2.5
    process.holder.best = process.holder.scores.max()
    restarted = Process(build, process.snapshot())
    assert restarted.holder.scores.loss.tolist() == [0, 2.5]
    assert restarted.holder.best.to_dict() == {"loss": 2.5}
    assert not restarted.held.mismatch


def keep_sampler(model, callback, kind="Sobol"):
    from scipy.stats import qmc

    callback.sampler = getattr(qmc, kind)(2, seed=0)
    return callback


@pytest.mark.parametrize("kind", ["Sobol", "Halton", "LatinHypercube"])
def test_a_librarys_object_that_counts_is_restored(kind):
    build = functools.partial(keep_sampler, kind=kind)
    process = Process(build)
    for _ in range(2):
        process.holder.sampler.random(1)
        restarted = Process(build, process.snapshot())
        assert not restarted.held.mismatch
        expected = copy.deepcopy(process.holder.sampler).random(1)
        assert (copy.deepcopy(restarted.holder.sampler).random(1) == expected).all()
        process = restarted


def keep_accelerator(model, callback, total_limit=2):
    from accelerate import Accelerator, utils

    callback.accelerator = object.__new__(Accelerator)
    callback.accelerator.project_configuration = utils.ProjectConfiguration(total_limit=total_limit)
    return callback.accelerator.project_configuration


def test_a_counter_that_its_holder_increments_is_restored_and_the_settings_are_not():
    first = Process(keep_accelerator)
    first.holder.iteration += 3
    restarted = Process(functools.partial(keep_accelerator, total_limit=5), first.snapshot())
    assert (restarted.holder.iteration, restarted.holder.total_limit) == (3, 5)


def keep_sampler_with_handle(model, callback):
    keep_sampler(model, callback).sampler.handle = object()
    return callback


@pytest.mark.parametrize("num_draws", [0, 2])
def test_a_counter_beside_something_opaque_is_named_after_a_restart(num_draws):
    first = Process(keep_sampler_with_handle)
    for _ in range(num_draws):
        first.holder.sampler.random(1)
    restarted = Process(keep_sampler_with_handle, first.snapshot())
    assert [finding.reason for finding in restarted.held.mismatch] == (
        ["Callback.sampler could not be given its earlier values"] if num_draws else []
    )


def test_a_number_that_a_library_only_assigns_raises_no_alarm():
    first = Process(keep_sampler_with_handle)
    first.holder.sampler.bits = 31
    assert not Process(keep_sampler_with_handle, first.snapshot()).held.mismatch


class Positions(nn.Module):
    """Keeps the offsets of one forward pass for the next, as Qwen2-VL keeps `rope_deltas`."""

    __module__ = "transformers.models.example"

    def __init__(self):
        super().__init__()
        self.offsets = None

    def forward(self, offsets):
        self.offsets = offsets


class OwnPositions(Positions):
    pass


@pytest.mark.parametrize("cls", [Positions, OwnPositions])
@pytest.mark.parametrize("in_setup", [None, [9]])
def test_offsets_that_a_librarys_layer_keeps_are_restored(cls, in_setup):
    def build(model, callback):
        layer = inside(model, cls())
        layer(in_setup and torch.tensor(in_setup))
        return layer

    process = Process(build)
    for offsets in ([1, 2], [3], None, [4, 5]):
        process.holder(offsets and torch.tensor(offsets))
        process = Process(build, process.snapshot())
        restored = process.holder.offsets
        assert (None if restored is None else restored.tolist()) == offsets
        assert not process.held.mismatch
        assert process.held.left is None


def test_a_large_output_of_a_layer_is_named_and_the_count_that_may_describe_it_is_left_with_it():
    def build(model, callback):
        return inside(model, OwnPositions())

    process = Process(build)
    process.holder(torch.ones(WIDE))
    vars(process.holder).update(length=WIDE)
    process.snapshot()
    assert process.record.left == ["model.inner.offsets", "model.inner.length"]


@pytest.mark.parametrize("is_resharded", [False, True])
def test_a_shard_that_fits_no_other_number_of_ranks_is_a_known_loss(monkeypatch, is_resharded):
    def build(model, callback):
        callback.average = torch.zeros(4)
        return callback

    monkeypatch.setattr(HeldGraph, "is_shard", lambda graph, path: path == "Callback.average")
    first = Process(build)
    first.holder.average += 1
    second = Process(build, first.snapshot(), is_resharded=is_resharded)
    assert [(one.reason, one.needs) for one in second.held.mismatch] == (
        [("Callback.average could not be restored", Permission.LOST)] if is_resharded else []
    )


FLAG = False


class Flagged:
    has_decayed = False

    def decay(self):
        global FLAG
        self.has_decayed = FLAG = True


def test_I39_the_flags_of_a_callback_and_of_a_module_are_restored(monkeypatch):
    def build(model, callback):
        monkeypatch.setitem(globals(), "FLAG", False)
        return inside(callback, Flagged())

    process = Process(build)
    process.holder.decay()
    restarted = Process(build, process.snapshot())
    assert restarted.holder.has_decayed and FLAG and restarted.held.left is None


def test_I39_a_count_beside_a_file_that_training_has_opened_is_restored():
    build = callback_with(log=lambda: None, is_open=bool, num_bad_epochs=int)
    process = Process(build)
    vars(process.holder).update(log=threading.Thread(), is_open=True, num_bad_epochs=2)
    restarted = Process(build, process.snapshot())
    assert vars(restarted.holder) == {"log": None, "is_open": False, "num_bad_epochs": 2}


class Schedule:
    log, is_logging, is_frozen, time_mask_prob, train_time = None, False, False, 0.0, 0.0

    def after_step(self, step):
        if not self.is_logging:
            self.log, self.is_logging = threading.Thread(), True
        self.is_frozen, self.time_mask_prob = step > 0, step / 10

    def measure(self):
        self.train_time += time.process_time()


def test_I39_settings_are_restored_beside_a_guard_and_a_duration():
    def build(model, callback):
        return inside(callback, Schedule())

    process = Process(build)
    process.holder.after_step(2)
    process.holder.measure()
    restarted = Process(build, process.snapshot())
    assert vars(restarted.holder) == {"is_frozen": True, "time_mask_prob": 0.2}


def test_a_logger_that_is_set_up_on_first_use_is_set_up_again():
    build = callback_with(logger=lambda: None)
    process = Process(build)
    process.holder.logger = logging.getLogger("train")  # as after `logging.basicConfig(...)`
    assert Process(build, process.snapshot()).holder.logger is None


def test_a_flag_beside_data_that_cannot_be_saved_is_left_so_that_the_script_prepares_it_again():
    def loader():
        return torch.utils.data.DataLoader(range(3))

    build = callback_with(validation=loader, is_prepared=bool)
    process = Process(build)
    vars(process.holder).update(validation=loader(), is_prepared=True)
    assert not Process(build, process.snapshot()).holder.is_prepared


WIDE = 1 << 19


class Layer(nn.Module):
    kept, num_calls = None, 0

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(()))
        self.register_buffer("mask", torch.ones(()), persistent=False)


class Recurrent(Layer):
    def forward(self, x):
        self.kept = self.weight * (x if self.kept is None else self.kept.detach() + x)
        return self.kept


class Centred(Layer):
    is_ready = False

    def forward(self, x):
        if not self.is_ready:
            self.kept, self.is_ready = x.clone(), True
        return x - self.kept


class Remembering(Layer):
    def forward(self, x):
        self.remember(x)
        return sum(self.kept)

    def remember(self, x):
        self.kept = [*(self.kept or ())[-1:], x]


class Counting(Layer):
    def forward(self, x):
        self.num_calls += 1
        self.kept = x[:8].clone()  # for a log
        return x * self.num_calls


@pytest.mark.parametrize("cls", [Recurrent, Centred, Remembering, Counting])
def test_I39_what_a_layer_keeps_for_its_next_forward_pass_is_restored(cls):
    plain, snapshot = cls(), None
    for step in range(3):
        process = Process(lambda model, callback: inside(model, cls()), snapshot)
        assert process.held.left is None and not process.held.mismatch
        x = torch.full((WIDE,), step + 1.0)
        assert torch.equal(process.holder(x), plain(x))
        snapshot = process.snapshot()


class WarmsUp(Layer):
    def forward(self, x):
        self.num_calls += 1
        self.kept = x.clone()  # for a plot
        return x * min(self.num_calls, 9)


def test_I39_a_counter_beside_a_large_output_is_restored():
    def build(model, callback):
        return inside(model, WarmsUp())

    process = Process(build)
    process.holder(torch.ones(WIDE))
    assert Process(build, process.snapshot()).holder.num_calls == 1


class Attention(Layer):
    def forward(self, x, mask=None):
        if mask is not None:
            x = x * mask
        self.kept = x.detach().clone()  # for a plot
        self.loss = self.weight * x
        return self.kept + self.loss


def test_an_output_that_a_layer_keeps_and_overwrites_unread_is_in_no_snapshot():
    process = Process(lambda model, callback: inside(model, Attention()))
    process.holder(torch.ones(WIDE))
    assert not process.snapshot()[0] and process.record.left == ["model.inner.kept"]
