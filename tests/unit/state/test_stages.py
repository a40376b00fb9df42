"""The pieces of all pipeline stages form one checkpoint."""

import pytest
import torch
from torch import nn

from unbroken.checkpoint.importing.live import start_from
from unbroken.checkpoint.importing.spec import StartFrom
from unbroken.core.errors import LayoutMismatch
from unbroken.state.parts import Parts
from unbroken.state.portable import state_dicts, write_torch
from unbroken.state.rng import RngState
from unbroken.state.stages import Stages, undo_shape_inference
from unbroken.state.training_state import TrainingState
from unbroken.state.tree import flatten, view


def model(seed):
    torch.manual_seed(seed)
    layers = nn.Sequential(nn.Linear(2, 3), nn.BatchNorm1d(3), nn.Linear(3, 4), nn.Linear(4, 1))
    layers[0].register_buffer("table", torch.ones(2), persistent=False)
    return layers


def rank(layers, *indices):
    models = {f"stage{index}": layers[index : index + 1] for index in indices}
    optimizer = torch.optim.SGD(nn.ModuleDict(models).parameters(), lr=float(torch.rand(())))
    extras = dict.fromkeys(("one", "tied"), torch.rand(2))
    return TrainingState(
        Parts(models, {"": optimizer}, extras=extras, stages=Stages(indices, 4, 2)),
        RngState(0, torch.device("cpu")),
    )


def checkpoint(layers, restore=None):
    pieces = {}
    for state in (rank(layers, 0, 2), rank(layers, 1, 3)):
        if restore:
            state.restore(
                {pointer: found for pointer, found in restore.items() if state.wants(found[0])},
                own_streams=False,
            )
        for item in state.collect({}, {"step": 1}, {}) + state.as_stored(
            flatten(state.naming(), "/naming", role="recorded")
        ):
            found = item.piece, bytearray(view(item))
            assert (
                item.piece.scope == "rank" or pieces.setdefault(item.piece.pointer, found) == found
            )
    return pieces


def test_each_rank_restores_its_own_stages():
    saved = checkpoint(model(0))
    assert checkpoint(model(1), restore=saved) == saved != checkpoint(model(1))


def test_an_export_has_the_whole_models_state_dict():
    torch.testing.assert_close(
        state_dicts(checkpoint(model(0)))[0]["model"], model(0).state_dict(), rtol=0, atol=0
    )


def test_stages_start_from_the_whole_models_weights(tmp_path):
    write_torch({"model": model(0).state_dict()}, source := str(tmp_path / "whole.pt"))
    layers = model(1)
    for indices in ((0,), (1, 2, 3)):
        start_from(
            rank(layers, *indices), StartFrom(source=source, take=("model",), strict=False), 0
        )
    torch.testing.assert_close(layers.state_dict(), model(0).state_dict(), rtol=0, atol=0)


def test_another_grouping_of_stages_is_refused():
    with pytest.raises(LayoutMismatch, match=r"stages \[0, 1\] of 4"):
        rank(model(0), 0, 1).restore(checkpoint(model(0)), own_streams=False)


def test_the_pass_that_infers_a_resumed_stages_shapes_leaves_no_trace():
    class Stage:
        submod = torch.nn.Sequential(torch.nn.BatchNorm1d(4), torch.nn.Dropout())

        def _prepare_forward_infra(self):
            return self.submod(torch.ones(2, 4)).shape

    stage, before = Stage(), torch.get_rng_state()
    undo_shape_inference(stage, RngState(0, torch.device("cpu")))
    assert stage._prepare_forward_infra() == (2, 4)
    assert torch.equal(torch.get_rng_state(), before) and not stage.submod[0].running_mean.any()
    assert vars(stage) == {}
