"""Replicas save one set of buffers, and keep their own."""

import torch
from torch import nn

from tests.rigs.thread_exchange import all_ranks
from unbroken.state.model_state import ModelState
from unbroken.training.own_loops.replica_buffers import BroadcastBuffers, OwnBuffers


def test_the_first_ranks_buffers_are_saved_as_they_appear_diverge_and_are_broadcast_again():
    def train(exchange):
        model, saved = nn.Module(), []
        model.register_buffer("constant", torch.ones(3, dtype=torch.bool))
        state = ModelState({"": model}, torch.device("cpu"))
        for step, kind in enumerate((OwnBuffers, OwnBuffers, BroadcastBuffers)):
            buffers = kind(state, exchange)
            assert step == 1 or not buffers.were_written()
            model.register_buffer("mean", torch.tensor(10.0 * step + exchange.rank))
            assert buffers.were_written()
            buffers.settle()
            saved.append(
                [
                    float(item.data)
                    for item in state.items()
                    if item.piece.pointer.endswith("buffers/mean")
                ]
            )
        return saved

    assert all_ranks(3, train) == [[[0, rank], [10, 10 + rank], [20]] for rank in range(3)]
