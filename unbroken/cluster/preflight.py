"""The worker of `unbroken preflight`: test this rank's device and this node's links, and compare
them with the other nodes'.
"""

from __future__ import annotations

from datetime import timedelta
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import torch
from msgspec.structs import replace
from torch.distributed.rendezvous import rendezvous

from unbroken.cluster.device_check import check_own_device
from unbroken.core.host.hosts import node_name
from unbroken.core.options.settings import in_force
from unbroken.core.ports import environment
from unbroken.core.protocol.many_keys import get_many
from unbroken.health.files import write_json
from unbroken.health.job.diagnosis import good_rates
from unbroken.health.job.preflight import RESULT_VARIABLE, DeviceResult, judge_preflight
from unbroken.health.job.reports import NodeReport
from unbroken.health.network.links import WINDOW
from unbroken.health.network.prober import Prober, neighbours
from unbroken.launch_options import LAUNCH

TIMEOUT = timedelta(seconds=180)

T = TypeVar("T")


def _gather(store: Any, name: str, count: int, kind: type[T]) -> list[T]:
    return [
        msgspec.json.decode(raw, type=kind)
        for raw in get_many(store, [f"{name}/{index}" for index in range(count)])
    ]


def _check_links(store: Any, report: NodeReport, num_nodes: int) -> list[NodeReport]:
    prober = Prober(environment("MASTER_ADDR"), report.ranks[0])

    def exchange(name: str) -> list[NodeReport]:
        store.set(
            f"{name}/{report.index}",
            msgspec.json.encode(replace(report, contact=prober.contact, links=prober.links)),
        )
        return _gather(store, name, num_nodes, NodeReport)

    reports = exchange("contacts")
    prober.set_peers(
        {
            index: contact
            for index in neighbours(report.index, num_nodes)
            if (contact := reports[index].contact)
        }
    )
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
    local, index, num_nodes = (
        int(environment(name)) for name in ("LOCAL_RANK", "GROUP_RANK", "GROUP_WORLD_SIZE")
    )
    node = node_name(
        in_force(LAUNCH)["health_node"].value,
        environment("MASTER_ADDR"),
        index,
        num_nodes,
    )
    torch.set_num_threads(1)
    result = check_own_device(node, rank, local)
    store.set(f"devices/{rank}", msgspec.json.encode(result))
    if local == 0:
        devices = _gather(store, "devices", world_size, DeviceResult)
        reports = (
            _check_links(store, NodeReport(node, index, (rank,)), num_nodes)
            if num_nodes > 1
            else []
        )
        write_json(Path(environment(RESULT_VARIABLE)), judge_preflight(devices, reports))


if __name__ == "__main__":
    main()
