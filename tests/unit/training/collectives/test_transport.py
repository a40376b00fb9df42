"""What unbroken reads from the script's process groups, and how long it waits because of that."""

from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

import unbroken
from tests.rigs.agent_end import HandClock
from unbroken.core.host.nccl import Rdma
from unbroken.core.restarts.silence import Transport
from unbroken.training.collectives.rounds import agree
from unbroken.training.collectives.transport import own_transport


@pytest.fixture
def init_groups(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")

    def init(world_s, *others_s):
        timeout = timedelta(seconds=world_s)
        dist.init_process_group(store=dist.HashStore(), rank=0, world_size=1, timeout=timeout)
        for seconds in others_s:
            dist.new_group(backend="gloo", timeout=timedelta(seconds=seconds))

    yield init
    dist.destroy_process_group()


@pytest.mark.parametrize(
    ("groups_s", "given", "ours_s"),
    [
        ([60], None, 600),
        ([1800], None, 1800),
        ([600, 7200], None, 7200),
        ([180_000_000], None, 86400),
        ([1800], "10m", 600),
    ],
)
def test_our_collectives_wait_as_long_as_the_scripts(
    directory, init_groups, groups_s, given, ours_s
):
    init_groups(*groups_s)
    model = torch.nn.Linear(2, 1)
    with unbroken.Run(
        directory,
        model=model,
        optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
        data=unbroken.Batches(torch.zeros(8, 2), global_batch=4),
        **{"collective_timeout": given} if given else {},
    ) as run:
        assert run._session.exchange.timeout_s == ours_s


def test_a_rank_waits_as_long_for_rank_0_to_open_the_run(monkeypatch):
    clock = HandClock()
    monkeypatch.setattr("unbroken.training.collectives.rounds.SystemClock", lambda: clock)
    answers = iter([False, True])
    store = mock.Mock(check=lambda keys: next(answers))
    store.get = lambda key: clock.sleep(700) or b"name"
    assert agree(store, 1, 2, 1800) == "name"


@pytest.mark.parametrize(("chosen", "retry_s"), [("cpu:gloo", 0), ("cpu:gloo,cuda:nccl", 180)])
def test_rdma_is_awaited_if_torch_has_chosen_nccl(init_groups, monkeypatch, chosen, retry_s):
    monkeypatch.setattr("unbroken.core.host.nccl.rdma", lambda: Rdma(120, has_failover=False))
    init_groups(600)
    assert dist.get_backend() == "undefined"
    c10d._world.pg_backend_config[dist.group.WORLD] = chosen
    assert own_transport() == Transport(600, retry_s)
