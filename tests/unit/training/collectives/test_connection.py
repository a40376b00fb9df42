"""How unbroken's NCCL groups are created, against look-alikes of torch's two ways to
construct one.
"""

import os
from types import SimpleNamespace

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.compat.pytorch import all_gather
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


@pytest.fixture(params=[{}, {"NCCL": (plugin, True)}], ids=["built in", "plug-in"])
def create(request, monkeypatch):
    monkeypatch.setattr(c10d, "ProcessGroupNCCL", Nccl, raising=False)
    monkeypatch.setattr(dist.Backend, "_plugins", request.param)
    monkeypatch.setattr(dist, "get_default_backend_for_device", lambda device: "nccl")
    monkeypatch.setenv("LOCAL_RANK", "0")
    return lambda **how: new_group(torch.device("cuda", 2), dist.HashStore(), 0, 2, 60, **how)


def test_a_group_of_run_is_non_blocking_and_on_its_gpu(create):
    group = create()
    assert (group.gpu, vars(group.options.config)) == (2, {"blocking": 0})
    assert os.environ["LOCAL_RANK"] == "0"


def test_an_attached_jobs_group_has_one_channel_and_torchs_own_mode(create):
    config = create(is_light=True).options.config
    assert vars(config) == {"blocking": None, "min_ctas": 1, "max_ctas": 1}


def test_the_users_choice_of_the_mode_is_obeyed(create, monkeypatch):
    monkeypatch.setenv("TORCH_NCCL_USE_COMM_NONBLOCKING", "0")
    assert create().options.config.blocking is None


@pytest.mark.parametrize("name", ["all_gather_single", "_allgather_base"])
def test_a_gather_needs_only_one_of_its_two_names(name):
    assert all_gather(SimpleNamespace(**{name: lambda *given: given}), 1, 2) == (1, 2)
