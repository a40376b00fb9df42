"""The stand-in catches each mistake that it claims to catch.

tests/contract/test_device.py runs this file with the device installed.
"""

from __future__ import annotations

import datetime
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from standin.collectives import GARBAGE, Collectives

DEVICE = torch.device("standin", 0)


def side_stream() -> torch.Stream:
    stream = torch.Stream(DEVICE)
    stream.wait_stream(torch.accelerator.current_stream(DEVICE))
    return stream


def test_streams_must_wait_for_each_other() -> None:
    value = torch.ones(8, device=DEVICE)
    with torch.Stream(DEVICE), pytest.raises(RuntimeError, match="race"):
        value.sum()
    with side_stream() as side:
        value[:4].sum()
    value[4:].zero_()
    with pytest.raises(RuntimeError, match="race"):
        value.zero_()
    torch.accelerator.current_stream(DEVICE).wait_stream(side)
    value.zero_()


def test_memory_that_another_stream_uses_needs_record_stream() -> None:
    recorded, forgotten = torch.ones(8, device=DEVICE), torch.ones(8, device=DEVICE)
    with side_stream() as side:
        recorded.add_(forgotten)
    recorded.record_stream(side)
    del recorded
    torch.ones(1, device=DEVICE)
    del forgotten
    with pytest.raises(RuntimeError, match="record_stream"):
        torch.ones(1, device=DEVICE)


def test_a_copy_to_registered_memory_arrives_when_the_host_waits() -> None:
    host, value, runtime = torch.zeros(8), torch.ones(8, device=DEVICE), torch.standin.cudart()
    assert [runtime.cudaHostRegister(host.data_ptr(), host.nbytes, 1) for _ in range(2)] == [0, 712]
    before = torch.standin.counters()
    with side_stream() as side:
        host.copy_(value, non_blocking=True)
    torch.accelerator.current_stream(DEVICE).wait_stream(side)
    assert host.sum() == 0
    with pytest.raises(RuntimeError, match="unpinned during a copy"):
        runtime.cudaHostUnregister(host.data_ptr())
    side.synchronize()
    assert host.sum() == 8
    assert [runtime.cudaHostUnregister(host.data_ptr()) for _ in range(2)] == [0, 713]
    host.copy_(value, non_blocking=True)
    after = torch.standin.counters()
    assert [after[name] - before[name] for name in ("waits", "pinned_bytes", "unpinned_bytes")] == [
        2,
        32,
        32,
    ]


def test_the_source_of_an_asynchronous_copy_must_not_change() -> None:
    host = torch.zeros(8, pin_memory=True)
    host.to(DEVICE, non_blocking=True)
    host.fill_(1)
    with pytest.raises(RuntimeError, match="pinned memory changed"):
        torch.accelerator.synchronize(DEVICE)


def test_kernels_refuse_host_tensors_and_depend_on_alignment() -> None:
    value = torch.ones(16, device=DEVICE)
    with pytest.raises(RuntimeError, match="same device"):
        value.add_(torch.ones(16))
    first, aligned, unaligned = (
        norm.item() for norm in torch._foreach_norm([value[:4], value[4:8], value[3:7]])
    )
    assert first == aligned != unaligned


def test_collectives_need_a_wait_and_an_abort_is_silent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0")
    store, outs = dist.HashStore(), torch.zeros(2, 2, dtype=torch.uint8, device=DEVICE)
    part = torch.ones(1, dtype=torch.uint8, device=DEVICE)
    with ThreadPoolExecutor(2) as pool:
        groups = list(
            pool.map(
                lambda rank: Collectives(store, rank, 2, datetime.timedelta(seconds=0.2)), range(2)
            )
        )
        with pytest.raises(ValueError, match="on the device"):
            groups[0]._allgather_base(torch.zeros(2), torch.zeros(1))
        groups[1].abort()
        pending = pool.submit(groups[0]._allgather_base, outs[0], part)
        while groups[0].get_error().name != "TIMEOUT":
            assert not pending.done()
        groups[0].abort()
        work = pending.result()
    with pytest.raises(RuntimeError, match="does not wait for a collective"):
        outs.tolist()
    work.wait()
    assert outs[0].tolist() == [GARBAGE] * 2


def test_other_threads_get_no_memory_and_no_stream_beside_a_hung_kernel() -> None:
    value, default = torch.ones(8, device=DEVICE), torch.accelerator.current_stream(DEVICE)
    torch.ops.standin.set_hung(True)
    try:
        with ThreadPoolExecutor(1) as pool:
            for work in (value.clone, value.sum, lambda: torch.Stream(DEVICE)):
                with pytest.raises(RuntimeError, match="beside a hung kernel"):
                    pool.submit(work).result()
            assert not any(pool.submit(default.query).result() for _ in range(3))
    finally:
        torch.ops.standin.set_hung(False)


def test_a_reduce_scatter_averages_each_ranks_part() -> None:
    store, options = dist.HashStore(), dist.ReduceScatterOptions()
    options.reduceOp = dist.ReduceOp.AVG

    def part(rank: int) -> list[float]:
        group, out = (
            Collectives(store, rank, 2, datetime.timedelta(seconds=60)),
            torch.empty(2, device=DEVICE),
        )
        group.reduce_scatter_single(
            out, torch.arange(4.0).to(DEVICE) * (1 + 2 * rank), options
        ).wait()
        return out.tolist()

    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(part, range(2))) == [[0, 2], [4, 6]]
