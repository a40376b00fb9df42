"""A memory snapshot that reuses the outline holds what a walk of the state would give."""

import contextlib
import weakref
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import unbroken
from unbroken.state import optimizer_pieces, write_watch
from unbroken.state.flatten import view
from unbroken.state.training_state import TrainingState
from unbroken.training.session.checkpointer import Checkpointer

STEPS = 6


def train(directory, after_step):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 4))
    model.twin = nn.Parameter(model[0].weight.data)
    optimizer, extras = torch.optim.AdamW(model.parameters()), {"seen": 0}
    run = unbroken.follow(
        directory, model=model, optimizer=optimizer, extras=extras, snapshot_every="1 steps"
    )
    job = SimpleNamespace(model=model, optimizer=optimizer, extras=extras, run=run)
    with contextlib.closing(run):
        for index in run.steps(STEPS):
            model(torch.randn(4, 4)).square().mean().backward()
            optimizer.step()
            optimizer.zero_grad()
            run.step(0.0)
            extras["seen"] += 1
            after_step(job, index + 1)


def contents(items):
    return {item.piece: (bytes(view(item)), item.is_partial) for item in items}


def moments(job, layer=0):
    return job.optimizer.state[job.model[layer].weight]


def move_state(job):
    job.optimizer.state[job.model.twin] = job.optimizer.state.pop(job.model[3].weight)


def models(job):
    return job.run._loop.session.context.live.state.models


CHANGES = {
    "nothing": lambda job: None,
    "a replaced moment": lambda job: moments(job).update(exp_avg=torch.rand(4, 4)),
    "a renamed entry": lambda job: moments(job).update(other=moments(job).pop("spare")),
    "an entry of another shape": lambda job: moments(job).update(spare=torch.zeros(3)),
    "an entry that is no tensor": lambda job: moments(job).update(spare=job.extras["seen"]),
    "tied entries": lambda job: moments(job).update(spare=moments(job)["exp_avg"]),
    "state that moves to another weight": move_state,
    "state of no parameter": lambda job: job.optimizer.state.update(
        scale={"value": torch.ones(())}
    ),
    "weights that are no longer tied": lambda job: setattr(
        job.model.twin, "data", torch.rand(4, 4)
    ),
    "the first rank's buffers": lambda job: setattr(
        models(job), "first_ranks_buffers", {"1.running_mean": torch.rand(4)}
    ),
    "a summed buffer": lambda job: models(job).summed.add("1.num_batches_tracked"),
    "a mode": lambda job: job.model[2].eval(),
    "a new extra": lambda job: job.extras.update(best=torch.ones(3)),
}


@pytest.fixture
def pairs(monkeypatch):
    """For each boundary that has a current outline: its pieces, and those of a walk."""
    found, boundary = [], Checkpointer.boundary

    def comparing(self, flags, record, **options):
        self._take_in(flags, record)
        if outlined := self._outlined_pieces():
            walked = self._context.live.stored_pieces(self._counters)
            found.append((contents(outlined), contents(walked)))
        return boundary(self, flags, record, **options)

    monkeypatch.setattr(Checkpointer, "boundary", comparing)
    return found


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("change", CHANGES)
def test_the_outline_gives_the_pieces_of_a_walk(directory, pairs, change):
    def after_step(job, step):
        if step == 1:
            moments(job)["spare"] = torch.ones(4, 4)
        if step == 3:
            CHANGES[change](job)

    train(directory, after_step)
    assert len(pairs) == (2 if change == "the first rank's buffers" else STEPS), (
        "with those, every boundary walks the state"
    )
    for outlined, walked in pairs:
        assert outlined == walked


MODULE_CHANGES = {
    "a mode": lambda model: model[2].eval(),
    "a replaced buffer": lambda model: setattr(model[1], "running_mean", torch.rand(4)),
    "a new buffer in an empty registry": lambda model: model[2].register_buffer(
        "added", torch.rand(2)
    ),
    "a replaced module": lambda model: model.__setitem__(2, nn.Dropout().eval()),
}


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("change", MODULE_CHANGES)
def test_a_changed_module_is_noticed_without_version_tags(directory, pairs, monkeypatch, change):
    monkeypatch.setattr(write_watch, "_are_tags_sound", lambda: False)
    train(directory, lambda job, step: step == 3 and MODULE_CHANGES[change](job.model))
    assert len(pairs) == STEPS
    for outlined, walked in pairs:
        assert outlined == walked


def test_memory_snapshots_neither_walk_the_state_nor_keep_replaced_tensors(directory, monkeypatch):
    walks, replaced = [], []

    def counted(walk):
        return lambda *args: walks.append(walk) or walk(*args)

    def after_step(job, step):
        if step == 1:
            job.run.save(wait=True)  # no slot is pinned afterwards
        if step == 2:
            monkeypatch.setattr(TrainingState, "collect", counted(TrainingState.collect))
            monkeypatch.setattr(
                optimizer_pieces, "_state_items", counted(optimizer_pieces._state_items)
            )
        if step == STEPS - 1:
            assert job.run._loop.session.checkpointer.snapshots.fingerprints[0] > 1
            replaced.append(weakref.ref(moments(job)["exp_avg"]))
            moments(job)["exp_avg"] = torch.zeros(4, 4)
            assert (walks, replaced[0]()) == ([], None)

    train(directory, after_step)
    assert replaced
