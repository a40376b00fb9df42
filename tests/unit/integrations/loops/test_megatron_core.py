"""A restart is past the first iterations, after which a loop on Megatron-Core changes its set-up.

These are stand-ins for its objects. `tests/e2e/trainers/test_loops_on_megatron.py` runs real ones.
"""

from types import SimpleNamespace

import pytest
from torch import nn

from unbroken.integrations.loops.megatron_core import CoreTraining


class Chunk(nn.Module):
    """A virtual pipeline stage, as the loop leaves it for its first iteration."""

    def __init__(self, config):
        super().__init__()
        self.config, self.remove_forward_pre_hook_handles, self.cuda_graphs = config, {}, []

    def enable_forward_pre_hook(self):
        self.remove_forward_pre_hook_handles[self] = object()

    def start_param_sync(self, *_):
        pass


def started(num_chunks=2, updates=10, **settings):
    config = SimpleNamespace(param_sync_func=None, **settings)
    training = CoreTraining([Chunk(config) for _ in range(num_chunks)], [None], None)
    training.engine = SimpleNamespace(optimizers=[], updates=updates)
    training._parts = SimpleNamespace(
        rank_state=dict, load_rank_state=lambda saved: None, gather_weights=lambda: None
    )
    return training, config


def saved_with(gathers_of):
    training, config = started()
    for chunk in training.chunks:
        chunk.enable_forward_pre_hook()
    config.param_sync_func = gathers_of(training.chunks)
    return training.rank_state()


def gathers(chunks):
    return [chunk.start_param_sync for chunk in chunks]


@pytest.mark.parametrize("gathers_of", [gathers, lambda all_: gathers(all_[::-1]), lambda _: None])
def test_each_restart_gathers_the_weights_as_the_first_process_did(gathers_of):
    saved = saved_with(gathers_of)
    for _ in range(2):
        training, config = started()
        training.restore(saved, is_resplit=False)
        assert config.param_sync_func == gathers_of(training.chunks)
        saved = training.rank_state()


@pytest.mark.parametrize(
    ("saved", "num_chunks"),
    [
        ({"rates": [], "has_hooks": True}, 2),
        (saved_with(gathers), 3),
        (saved_with(lambda chunks: [*gathers(chunks), print]), 2),
        (saved_with(lambda _: print), 2),
    ],
    ids=["earlier release", "other stages", "unknown stage", "own function"],
)
def test_the_hooks_alone_gather_if_the_functions_are_not_known(saved, num_chunks):
    training, config = started(num_chunks)
    training.restore(saved, is_resplit=num_chunks != 2)
    assert config.param_sync_func is None and training.rank_state()["has_hooks"]


@pytest.mark.parametrize(
    ("kind", "updates", "graphs", "is_lost"),
    [
        ("transformer_engine", 4, [], True),
        ("transformer_engine", 3, [], False),
        ("transformer_engine", 4, [object()], False),
        ("local", 4, [], False),
    ],
)
def test_a_restart_after_the_capture_warns_of_its_cuda_graphs(
    capsys, kind, updates, graphs, is_lost
):
    training, _ = started(updates=updates, cuda_graph_impl=kind, cuda_graph_warmup_steps=3)
    training.chunks[1].cuda_graphs = graphs
    training.restore(saved_with(gathers), is_resplit=False)
    assert ("without CUDA graphs" in capsys.readouterr().err) == is_lost
