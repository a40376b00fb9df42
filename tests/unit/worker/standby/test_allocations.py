"""A standby waits before it fills a device. The meta device stands in for one."""

import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
import torch

from tests.rigs.standing_by import standing_by
from unbroken.worker.standby.allocations import BUDGET_BYTES, AllocationLimit, reservation


def as_default_device():
    with torch.device("meta"):
        torch.nn.Linear(4096, 4096)


def in_a_pool():
    with ThreadPoolExecutor(1) as pool:
        pool.submit(torch.empty(BUDGET_BYTES).to, "meta").result()


def as_torch_load_does():
    with pytest.raises(AssertionError, match="META"):  # only a real device takes a storage
        torch.UntypedStorage(2 * BUDGET_BYTES).to(device=torch.device("meta"))


ALLOCATIONS = {
    "storage": as_torch_load_does,
    "inference mode": torch.inference_mode()(lambda: torch.empty(BUDGET_BYTES).to("meta")),
    "to": lambda: torch.empty(BUDGET_BYTES).to("meta"),
    "factory": lambda: torch.zeros(BUDGET_BYTES, device="meta"),
    "many small": lambda: [torch.empty(1 << 18, device="meta") for _ in range(33)],
    "a result": lambda: torch.ones(4096, 1, device="meta").repeat(1, 4096),
    "default device": as_default_device,
    "thread pool": in_a_pool,
}


@pytest.mark.parametrize("how", ALLOCATIONS)
def test_a_standby_waits_at_its_first_large_allocation_and_then_runs_without_the_mode(how):
    with standing_by() as standby:
        AllocationLimit(standby, "meta")
        torch.empty(BUDGET_BYTES)
        torch.ones(8, device="meta").add_(1).expand(BUDGET_BYTES, 8)
        assert not standby.waited
        ALLOCATIONS[how]()
        assert len(standby.waited) == 1 and "allocation on meta" in standby.waited[0]
        torch.ones(1)
        assert torch._C._len_torch_dispatch_stack() == 0 and sys.getprofile() is None


def test_a_standby_whose_first_allocation_is_large_does_not_report_an_empty_device(monkeypatch):
    with standing_by() as standby:
        shares = []
        monkeypatch.setattr(standby, "wait", lambda *_: shares.append(standby.free_device_share()))
        AllocationLimit(standby, "meta")
        ALLOCATIONS["factory"]()
    assert shares == [0.0]


@pytest.mark.parametrize(
    ("reserved", "free_and_total", "expected"),
    [(130, (5, 140), 130), (199, (5, 140), 135), (130, None, 130)],
    ids=["plain", "sleeping vLLM", "no mem_get_info"],
)
def test_a_restart_waits_for_no_more_memory_than_was_in_use(
    monkeypatch, reserved, free_and_total, expected
):
    module = SimpleNamespace(
        get_device_properties=lambda _: SimpleNamespace(uuid="a1"),
        memory_reserved=lambda _: reserved,
    )
    if free_and_total:
        module.mem_get_info = lambda _: free_and_total
    monkeypatch.setattr(torch, "get_device_module", lambda _: module)
    assert reservation(torch.device("meta")) == ("a1", expected)
