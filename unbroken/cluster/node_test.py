"""The worker of a node test: check this rank's host and device, then run a collective with the
other node of its pair. The leader orders such tests to find a bad node (`leader/node_tests.py`).

It writes its progress to the file that its argument names, so that the launcher can tell where it
has failed, hung or died.
"""

from __future__ import annotations

import sys
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist

from unbroken.cluster.device_check import check_device, own_device
from unbroken.cluster.launcher.node_tester import NAME_VARIABLE, Report
from unbroken.core.errors import describe
from unbroken.core.ports import environment
from unbroken.health.doctor import checks, probes
from unbroken.health.files import write_json

TIMEOUT = timedelta(seconds=30)
MESSAGE_BYTES = 4 << 20
"""Large enough that NCCL uses its ordinary transports, and not only those for short messages."""


def check_host() -> str:
    """Run those of `unbroken doctor`'s checks without which no worker can train.

    Returns the first problem, or "".
    """
    findings = [
        checks.memory_files(probes.try_memory_file()),
        checks.loopback(["127.0.0.1"], probes.try_loopback()),
    ]
    return next(
        (f"{finding.name}: {finding.seen}" for finding in findings if finding.status == "problem"),
        "",
    )


def check_collective(device: torch.device) -> None:
    """Sum a tensor over the ranks of the pair. Raises if that fails or gives a wrong result."""
    rank, size = int(environment("RANK")), int(environment("WORLD_SIZE"))
    store = dist.TCPStore(  # type: ignore[attr-defined]
        environment("MASTER_ADDR"), int(environment("MASTER_PORT")), timeout=TIMEOUT
    )
    own_keys = dist.PrefixStore(environment(NAME_VARIABLE), store)  # type: ignore[attr-defined]
    dist.init_process_group(
        dist.get_default_backend_for_device(device),
        store=own_keys,
        rank=rank,
        world_size=size,
        timeout=TIMEOUT,
    )
    values = torch.full((MESSAGE_BYTES // 4,), rank + 1.0, device=device)
    dist.all_reduce(values)
    if not bool((values == size * (size + 1) / 2).all()):
        raise ArithmeticError("an all-reduce gave a wrong result")
    dist.barrier()  # a rank that exits early would break the connection of one that still receives


def main(path: Path) -> None:
    """Run the checks in order, up to the first that fails."""
    report = Report("host")
    try:
        write_json(path, report)
        if not (error := check_host()):
            write_json(path, report := Report("device"))
            device = own_device(int(environment("LOCAL_RANK")))
            error = check_device("", 0, device, is_quick=True).error or ""
        if not error:
            write_json(path, report := Report("collective"))
            check_collective(device)
    except Exception as raised:  # noqa: BLE001  any error is the test's result
        error = describe(raised)
    write_json(path, Report(report.stage, error) if error else Report("passed"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
