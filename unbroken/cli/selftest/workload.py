"""What the self-test's scripts share: their settings, their device, and the lines from which they
are measured.
"""

from __future__ import annotations

import hashlib
import os
import sys
import time
from typing import Any

import msgspec
import torch
from msgspec import Struct

from unbroken.worker.standby.allocations import reservation

MARK = b"selftest: "
MAX_SAMPLED = 128
CPU_BYTES = 64 << 20
"""Stands for the memory of a device, on CPUs."""


class Workload(Struct, frozen=True, kw_only=True):
    """A script's only argument, as JSON.

    Attributes:
        pretrained: A folder that all launches share.
        fill: The percentage of each device that the state of the job "full" takes.
    """

    job: str
    device: str
    pretrained: str
    steps: int
    width: int
    depth: int
    context: int
    batch: int
    pause_ms: int
    fill: int


class Report(Struct, frozen=True, kw_only=True):
    """A rank's line after a step. Its last line has the digest of its `weights` instead.

    Attributes:
        device_bytes: All memory in use on its device, as the driver counts it. That includes NCCL's
            buffers and torch's cache.
        sample: Some of the final weights.
        stage: Instead of a step, the stage of a restart that has ended.
        device, reserved_bytes: As in `Occupied`.
    """

    rank: int
    pid: int
    time_s: float
    step: int = 0
    device_bytes: int | None = None
    weights: str = ""
    sample: list[float] = []
    stage: str = ""
    device: str = ""
    reserved_bytes: int = 0


def set_up(*, is_deterministic: bool = True) -> tuple[Workload, torch.device]:
    """Read the settings, select this rank's device, and make its kernels deterministic where torch
    can.
    """
    workload = msgspec.json.decode(sys.argv[1], type=Workload)
    torch.use_deterministic_algorithms(is_deterministic)
    torch.manual_seed(0)
    if workload.device == "cpu":
        return workload, torch.device("cpu")
    index = int(os.environ["LOCAL_RANK"])
    torch.accelerator.set_device_index(index)
    return workload, torch.device(workload.device, index)


def slow_down(model: torch.nn.Module, workload: Workload) -> None:
    """Make each forward pass sleep for the workload's pause."""
    model.register_forward_pre_hook(lambda *_: time.sleep(workload.pause_ms / 1000))


def report_step(step: int, device: torch.device) -> None:
    """Print that a step has ended."""
    module = torch.get_device_module(device)
    if not hasattr(module, "mem_get_info"):
        _print(step=step)
        return
    free_bytes, total_bytes = module.mem_get_info(device)
    uuid, reserved_bytes = reservation(device)
    _print(
        step=step, device_bytes=total_bytes - free_bytes, device=uuid, reserved_bytes=reserved_bytes
    )


def report_stage(stage: str) -> None:
    """Print that a stage of the start has ended. Only a process's first such line counts."""
    _print(stage=stage)


def memory_bytes(device: torch.device) -> int:
    """Return the size of a device, without creating a context on it."""
    if device.type == "cpu":
        return CPU_BYTES
    return int(torch.get_device_module(device).get_device_properties(device).total_memory)


def report_weights(model: torch.nn.Module) -> None:
    """Print a digest of this rank's weights or shards. It uses none of the code under test."""
    digest = hashlib.sha256()
    sample: list[float] = []
    for parameter in model.parameters():
        shard = (
            parameter.to_local()
            if hasattr(parameter, "to_local")
            else getattr(parameter, "ds_tensor", parameter)
        )
        digest.update(shard.data.cpu().reshape(-1).view(torch.uint8).numpy().tobytes())
        sample += shard.data.reshape(-1)[:4].tolist()
    _print(weights=digest.hexdigest(), sample=sample[:MAX_SAMPLED])


def _print(**fields: Any) -> None:
    report = Report(
        rank=int(os.environ["RANK"]), pid=os.getpid(), time_s=time.monotonic(), **fields
    )
    # One write, so that the ranks' lines do not mix.
    os.write(1, MARK + msgspec.json.encode(report) + b"\n")
