"""A NaN that does not recur costs a followed loop one restart, and no bit."""

import contextlib

import pytest
import torch

import unbroken
from tests.rigs.simulated_job import simulated
from tests.rigs.tiny_run import bits_of, samples

pytestmark = [
    pytest.mark.long,
    pytest.mark.usefixtures("runtime"),
    pytest.mark.filterwarnings("ignore"),
]


def train(directory, *, nan_step=0, tells_loss=True):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    loader = torch.utils.data.DataLoader(samples(), batch_size=4)
    run = unbroken.follow(
        directory, model=model, optimizer=optimizer, loader=loader, lose_at_most="1 step"
    )
    with contextlib.closing(run):
        for _ in run.epochs(1):
            for step, (x, y) in enumerate(run.batches(), 1):
                loss = torch.nn.functional.cross_entropy(model(x), y) * (
                    torch.nan if step == nan_step else 1
                )
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
                run.step(loss if tells_loss else None)
    return bits_of(model)


@pytest.mark.parametrize("tells_loss", [True, False], ids=["in the loss", "in a checkpoint"])
def test_a_passing_nan_is_repeated_although_step_0_is_gone(tmp_path, directory, tells_loss):
    def script(worker):
        yield
        worker.bits = train(directory, nan_step=0 if worker.attempt else 8, tells_loss=tells_loss)

    with simulated(tmp_path, script, "") as job:
        assert job.finish().exit_code == 0
    assert len(job.workers) == 2
    assert job.workers[1].bits == train(tmp_path / "whole")
