"""How unbroken's NCCL groups are created, against look-alikes of torch's two ways to
construct one.
"""

import os
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.training.collectives.connection import new_group


class Nccl:
    """Binds a GPU in its constructor, by the rule of torch 2.15."""

    def __init__(self, store, rank, size, options):
        self.options, self.gpu = options, int(os.environ.get("LOCAL_RANK", rank))

    @staticmethod
    def Options():
        return SimpleNamespace(config=SimpleNamespace(blocking=None))


def plugin(given, options):
    return Nccl(given.store, given.group_rank, given.group_size, options or Nccl.Options())


@pytest.mark.parametrize("plugins", [{}, {"NCCL": (plugin, True)}], ids=["built in", "plug-in"])
def test_a_group_is_non_blocking_and_on_the_runs_gpu(plugins, monkeypatch):
    monkeypatch.setattr(c10d, "ProcessGroupNCCL", Nccl, raising=False)
    monkeypatch.setattr(dist.Backend, "_plugins", plugins)
    monkeypatch.setattr(dist, "get_default_backend_for_device", lambda device: "nccl")
    monkeypatch.setenv("LOCAL_RANK", "0")
    group = new_group(torch.device("cuda", 2), dist.HashStore(), 0, 2, 60)
    assert (group.gpu, group.options.config.blocking) == (2, 0)
    assert os.environ["LOCAL_RANK"] == "0"
    assert not hasattr(group.options.config, "max_ctas")
    assert (
        new_group(
            torch.device("cuda", 2), dist.HashStore(), 0, 2, 60, is_small=True
        ).options.config.max_ctas
        == 1
    )
