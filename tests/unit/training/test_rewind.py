"""A rewind copies only what the run's source does not hold, and reads back only what the repeated
code has changed.
"""

from contextlib import nullcontext

import pytest
import torch
from torch import nn

from tests.rigs.resuming import differing
from tests.rigs.step_rank import pieces_of, stack_of
from unbroken.snapshot.slots import Hashes, checksum
from unbroken.training.rewind import RestoreSource, Rewind

FROZEN, TRAINED, AVERAGE = (
    "/model/parameters/0.weight",
    "/model/parameters/1.weight",
    "/extras/average/weight",
)


class Resumed:
    """A trained state with large tensors in the model, the optimizer and an extra, and a source
    that holds all of it.
    """

    def __init__(self):
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(80, 80).requires_grad_(False), nn.Linear(80, 80))
        self.optimizer, self.average = torch.optim.Adam(self.model.parameters()), nn.Linear(80, 80)
        self.model(torch.ones(80)).sum().backward()
        self.optimizer.step()
        self.state = stack_of(self.model, self.optimizer, average=self.average)
        self.saved, self.asked = pieces_of(self.state), set()
        hashes = {
            pointer: Hashes(checksum(data), checksum(data))
            for pointer, (_, data) in self.saved.items()
        }
        self.source = RestoreSource(hashes, self.read)

    def read(self, pointers):
        self.asked |= pointers
        return nullcontext({pointer: self.saved[pointer] for pointer in pointers})


@pytest.mark.parametrize(
    ("code", "read_again"),
    [
        (lambda job: job.model[1].bias.data.zero_(), set()),
        (lambda job: job.model[0].weight.data.mul_(2), {FROZEN}),
        (lambda job: job.average.load_state_dict(job.model[1].state_dict()), {AVERAGE}),
        (
            lambda job: job.optimizer.state.clear(),
            {"/optimizer/state/1.weight/exp_avg", "/optimizer/state/1.weight/exp_avg_sq"},
        ),
    ],
    ids=["small", "frozen", "extra", "optimizer"],
)
def test_only_changed_large_tensors_are_read_again(code, read_again):
    job = Resumed()
    rewind = Rewind(job.state, job.source)
    assert (
        max(
            len(data)
            for pointer, (_, data) in rewind._copies.items()
            if not pointer.startswith("/rng")
        )
        < 80 * 80 * 4
    )
    code(job)
    rewind.apply()
    assert job.asked == read_again
    assert not differing(pieces_of(job.state), job.saved)


def test_a_change_since_the_restore_is_kept():
    job = Resumed()
    job.model[1].weight.data.fill_(1)
    rewind = Rewind(job.state, job.source)
    job.model[1].weight.data.fill_(2)
    rewind.apply()
    assert job.model[1].weight.eq(1).all() and not job.asked


def test_load_code_that_writes_a_tensor_does_not_defeat_the_rewind():
    job = Resumed()

    def halve(module, _):
        module[1].weight.data.mul_(0.5)

    job.model.register_load_state_dict_post_hook(halve)
    Rewind(job.state, job.source).apply()
    assert job.asked == {TRAINED}
    assert not differing(pieces_of(job.state), job.saved)
