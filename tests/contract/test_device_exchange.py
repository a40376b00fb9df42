"""unbroken's own collectives between threads on the stand-in, whose process group can have several
ranks in one process.
"""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

from tests.rigs.device_kinds import STANDIN
from unbroken.core.tensors.boxes import Box
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.routing import route
from unbroken.training.run_loop.step.clipping import integer_norm
from unbroken.training.run_loop.step.gather import ShardGatherer, ShardSpec

pytestmark = pytest.mark.long


@pytest.mark.parametrize("kind", STANDIN)
def test_gradients_that_are_offloaded_to_the_host_are_clipped_through_the_devices(kind):
    store, whole = dist.HashStore(), torch.arange(6.0)

    def norms(rank):
        exchange, part = (
            Exchange.among(torch.device(kind, rank), 60, store, rank, 2),
            whole[3 * rank : 3 * rank + 3],
        )
        exchange.connect("offload")
        gatherer = ShardGatherer(exchange, [ShardSpec((6,), whole.dtype, Box((3 * rank,), (3,)))])
        (gathered,) = gatherer.ask(
            [part], lambda tensor: (tensor.device.type, tensor.tolist()), tuple[str, list[float]]
        )
        norm = integer_norm([part], exchange.all_reduce)
        exchange.abandon()
        return gathered, norm.item()

    with ThreadPoolExecutor(2) as pool:
        assert (
            list(pool.map(norms, range(2)))
            == [(("cpu", whole.tolist()), integer_norm([whole]).item())] * 2
        )


@pytest.mark.parametrize("kind", STANDIN)
def test_replicas_pass_host_buffers_through_temporary_groups(kind, monkeypatch):
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    monkeypatch.setattr("unbroken.training.collectives.exchange.BROADCAST_BYTES", 1000)
    monkeypatch.setattr("unbroken.training.collectives.exchange.STAGING_BYTES", 1000)
    store = dist.HashStore()

    def received(rank):
        exchange, found = Exchange.among(torch.device(kind, rank), 60, store, rank, 3), []
        exchange.connect("requeue")
        for attempt in range(2):
            with exchange.temporary_part([0, 2] if rank != 1 else [1]) as group:
                assert group.device.type == "cpu"
                data = bytearray([rank + attempt] * 2500)
                group.broadcast_bytes(memoryview(data), group.world_size - 1)
                found.append(set(exchange.share(list(data), list[int])[rank]))
        exchange.abandon()
        return found

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(received, range(3))) == [[{2}, {3}], [{1}, {2}], [{2}, {3}]]


@pytest.mark.parametrize("kind", STANDIN)
def test_the_log_entry_of_a_checkpoint_passes_through_the_devices(kind, monkeypatch):
    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    store = dist.HashStore()

    def received(rank):
        exchange = Exchange.among(torch.device(kind, rank), 60, store, rank, 3)
        exchange.connect("restore")
        exchange.broadcast_bytes(memoryview(data := bytearray([rank + 1] * 5)), 0)
        exchange.share(None, None)
        exchange.abandon()
        return set(data)

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(received, range(3))) == [{1}] * 3


@pytest.mark.parametrize("kind", STANDIN)
def test_the_parts_and_routes_of_a_light_exchange_of_18_ranks_add_no_communicator(
    kind, monkeypatch
):
    from standin.collectives import log

    monkeypatch.setenv("MASTER_ADDR", "127.0.0.1")
    # The threads would not restore it in order.
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0")
    store, size = dist.HashStore(), 18
    log.clear()

    def received(rank):
        exchange = Exchange(torch.device(kind, 0), 120, is_light=True)
        exchange._root_store, exchange.rank, exchange.world_size = store, rank, size
        exchange.connect("light")
        found = (
            route(exchange, {(rank + 7) % size: rank}, int),
            exchange.part(list(range(rank % 9, size, 9))).share(rank, int),
        )
        exchange.share(None, None)
        exchange.abandon()
        return found

    with ThreadPoolExecutor(size) as pool:
        assert list(pool.map(received, range(size)))[8] == ({1: 1}, [8, 17])
    assert len({group for group, _, _ in log}) == size
    assert "all-to-all" not in {kind for _, kind, _ in log}
