"""The worker of `unbroken preflight`: test this rank's device and this node's links, and compare them with the other nodes'."""

from __future__ import annotations

import time
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import torch
from msgspec.structs import replace
from torch.distributed.rendezvous import rendezvous

from unbroken.cluster.flags.settings import LAUNCH
from unbroken.core.errors import describe
from unbroken.core.hosts import node_name
from unbroken.core.many_keys import get_many
from unbroken.core.ports import environment
from unbroken.core.settings import find_file, gather, read_file
from unbroken.health.files import write_json
from unbroken.health.job.diagnosis import good_rates
from unbroken.health.job.preflight import RESULT_VARIABLE, DeviceResult, judge_preflight
from unbroken.health.job.reports import NodeReport
from unbroken.health.network.links import WINDOW
from unbroken.health.network.prober import Prober, neighbours

TIMEOUT = timedelta(seconds=180)
REPEATS = 5

T = TypeVar("T")


def check_device(node: str, rank: int, device: torch.device) -> DeviceResult:
    """Run a matrix product and a memory test. An error of the device is a result too."""
    result, is_cpu = DeviceResult(node, rank, str(device)), device.type == "cpu"
    try:
        _check_memory(device, 32 << 20 if is_cpu else 1 << 30)
        return replace(result, flops=_check_product(device, 512 if is_cpu else 4096))
    except (ArithmeticError, RuntimeError) as error:
        return replace(result, error=describe(error))


def _check_memory(device: torch.device, size_bytes: int) -> None:
    words = torch.empty(size_bytes // 8, dtype=torch.int64, device=device)
    for pattern in (0x5555555555555555, ~0x5555555555555555):
        if wrong := int(torch.count_nonzero(words.fill_(pattern) != pattern)):
            raise ArithmeticError(f"{wrong} words of memory did not keep their value")


def _check_product(device: torch.device, size: int) -> float:
    """Return the best rate. Products of small integers are exact in any order, so the row sums can be verified on the host."""
    left, right = torch.randint(-4, 5, (2, size, size), generator=torch.Generator().manual_seed(0), dtype=torch.float32)
    expected = left.double() @ right.double().sum(1)
    left, right, seconds = left.to(device), right.to(device), []
    clock = time.thread_time if device.type == "cpu" else time.monotonic  # CPU time does not depend on other processes
    for _ in range(REPEATS):
        began_s = clock()
        sums = torch.matmul(left, right).sum(1).cpu()
        seconds.append(clock() - began_s)
        if not torch.equal(sums.double(), expected):
            raise ArithmeticError("a matrix product gave a wrong result")
    return 2 * size**3 / max(min(seconds), 1e-6)


def _gather(store: Any, name: str, count: int, kind: type[T]) -> list[T]:
    return [msgspec.json.decode(raw, type=kind) for raw in get_many(store, [f"{name}/{index}" for index in range(count)])]


def _check_links(store: Any, report: NodeReport, num_nodes: int) -> list[NodeReport]:
    prober = Prober(environment("MASTER_ADDR"), report.ranks[0])

    def exchange(name: str) -> list[NodeReport]:
        store.set(f"{name}/{report.index}", msgspec.json.encode(replace(report, contact=prober.contact, links=prober.links)))
        return _gather(store, name, num_nodes, NodeReport)

    reports = exchange("contacts")
    prober.set_peers({index: contact for index in neighbours(report.index, num_nodes) if (contact := reports[index].contact)})
    for turn in range(WINDOW):
        rates = good_rates(reports)
        for link in prober.links:
            prober.probe(link, rates)
        reports = exchange(f"links{turn}")
    prober.close()
    return reports


def main() -> None:
    """Run the tests. The first worker of each node writes the whole job's result."""
    store, rank, world_size = next(rendezvous("env://", timeout=TIMEOUT))
    local, index, num_nodes = (int(environment(name)) for name in ("LOCAL_RANK", "GROUP_RANK", "GROUP_WORLD_SIZE"))
    node = node_name(gather(LAUNCH, {}, read_file(find_file()))["health_node"].value, environment("MASTER_ADDR"), index, num_nodes)
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    torch.set_num_threads(1)
    result = check_device(node, rank, torch.device(accelerator.type, local) if accelerator else torch.device("cpu"))
    store.set(f"devices/{rank}", msgspec.json.encode(result))
    if local == 0:
        devices = _gather(store, "devices", world_size, DeviceResult)
        reports = _check_links(store, NodeReport(node, index, (rank,)), num_nodes) if num_nodes > 1 else []
        write_json(Path(environment(RESULT_VARIABLE)), judge_preflight(devices, reports))


if __name__ == "__main__":
    main()
