"""The loader that Ray Train prepares resumes in mid-epoch. A look-alike stands in for it."""

import torch
from torch.utils.data import DataLoader

from unbroken.data.plain import PlainLoader
from unbroken.state.rng import RngState


class Prepared(DataLoader):
    __module__ = "ray.train.torch.train_loop_utils"

    def __init__(self, inner):
        vars(self).update(vars(inner), _dataloader=inner)

    def __iter__(self):
        return map(self._move_to_device, self._dataloader)

    def _move_to_device(self, batch):
        return batch.double()

    def _wait_for_batch(self, batch):
        pass


def test_a_resumed_epoch_continues_with_the_next_batch_on_the_device():
    streams = RngState(0, torch.device("cpu"))
    first, resumed = (
        PlainLoader(Prepared(DataLoader(torch.arange(8), batch_size=2)), str) for _ in range(2)
    )
    next(first.iterate(0, 0, streams))
    resumed.restore(first.state(), is_resplit=False)
    batch, _ = next(resumed.iterate(0, 1, streams))
    assert (batch.tolist(), batch.dtype) == ([2, 3], torch.float64)
