"""Take one sample of this node from all its sources, such as NVML, smartctl and the kernel log.

`unbroken health` and the launcher's monitor call `node_collectors` once, and `collect` for each
sample. The collectors run concurrently, so one that hangs or crashes loses only its own readings.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from unbroken.core.ports import Clock
from unbroken.health.collectors import host, nvml, tools
from unbroken.health.formats import dcgm, npu_smi, rocm_smi, smartctl
from unbroken.health.records import Event, Sample, device_lost, merge

ROCM_SMI = ("rocm-smi", "--showallinfo", "--showmeminfo", "vram", "--json")
TOOL_PERIOD_S = 60
SMART_PERIOD_S = 600
KILL_GRACE_S = 0.5


class Collector:
    """Reads one source on a daemon thread, and notices when its devices vanish.

    Args:
        name: The source's name in reports.
        read: Returns the current readings.
        period_s: Reuse readings that are younger than this.
        required: Make the node suspect if the source is absent. A source that has answered once is
            always required.
    """

    def __init__(
        self, name: str, read: Callable[[], Sample], *, period_s: float = 0, required: bool = False
    ) -> None:
        self._name = name
        self._read = read
        self._period_s = period_s
        self._required = required
        self._thread = threading.Thread()
        self._started = -math.inf
        self._sample = Sample()
        self._seen: dict[str, str] = {}

    def start(self, now: float) -> None:
        """Begin a read if one is due and the previous one has returned."""
        if not self._thread.is_alive() and now - self._started >= self._period_s:
            self._started = now
            self._thread = threading.Thread(
                target=self._run, name=f"health {self._name}", daemon=True
            )
            self._thread.start()

    def result(self, now: float, timeout_s: float) -> Sample:
        """Return the readings, waiting until the read is `timeout_s` old at most."""
        self._thread.join(max(0, self._started + timeout_s + KILL_GRACE_S - now))
        return (
            self._failure(TimeoutError(f"no answer within {timeout_s:g} s"))
            if self._thread.is_alive()
            else self._sample
        )

    def _run(self) -> None:
        try:
            sample = self._read()
        except Exception as error:  # noqa: BLE001
            # The sample reports the error, and the other sources are still read.
            self._sample = self._failure(error)
            return
        present = {device.key: device.id for device in sample.devices}
        for key, name in self._seen.items():
            if key not in present:
                # When gpu2 vanishes, the next GPU may take its name. The event must not blame that
                # GPU.
                is_renumbered = name in present.values()
                sample.events.append(
                    device_lost(key if is_renumbered else name, f"{key} vanished from {self._name}")
                )
        self._seen |= present
        self._sample = sample
        self._required = True

    def _failure(self, error: Exception) -> Sample:
        sample = Sample(unavailable={self._name: str(error)})
        is_absent = isinstance(error, FileNotFoundError | PermissionError | ValueError)
        if self._required or not is_absent:
            remedy = "Query the source by hand, and check the kernel log for driver errors."
            sample.events.append(
                Event("collector", "host", "suspect", f"cannot read {self._name}: {error}", remedy)
            )
        return sample


def node_collectors(
    clock: Clock,
    *,
    timeout_s: float,
    since_s: float,
    dcgm_url: str | None = None,
    checks: Sequence[str] = (),
    root: Path = Path("/"),
) -> list[Collector]:
    """Create the collectors for this node.

    Args:
        clock: Dates the kernel log.
        timeout_s: Time limit for each tool.
        since_s: Ignore older kernel messages.
        dcgm_url: Address of a DCGM exporter. Without it, no connection is opened.
        checks: Command lines of the user's own checks.
        root: The directory that contains `dev`, `proc` and `sys`.

    Raises:
        ValueError: The address or a check is invalid.
    """
    tool = partial(tools.read_tool, timeout_s=timeout_s)
    kernel_log = host.KernelLogReader(root / "dev/kmsg", since_s, clock)
    # The kernel log is preferred: it has each Xid's details, and those from before this process
    # started.
    xids = None if kernel_log.is_readable() else nvml.XidListener(since_s, clock)
    collectors = [
        Collector(nvml.SOURCE, nvml.NvmlReader(xids)),
        Collector(rocm_smi.SOURCE, partial(tool, ROCM_SMI, rocm_smi.parse), period_s=TOOL_PERIOD_S),
        Collector(
            npu_smi.SOURCE,
            partial(tool, ("npu-smi", "info"), npu_smi.parse),
            period_s=TOOL_PERIOD_S,
        ),
        Collector("host", partial(host.read_host, root)),
        Collector("sysfs", partial(host.read_ports, root)),
        Collector("kernel log", kernel_log),
        Collector(smartctl.SOURCE, partial(_read_drives, root, timeout_s), period_s=SMART_PERIOD_S),
    ]
    if dcgm_url is not None:
        collectors.append(
            Collector(
                dcgm.SOURCE,
                partial(tools.read_exporter, tools.exporter_url(dcgm_url), timeout_s),
                required=True,
            )
        )
    for command in map(tools.check_command, checks):
        collectors.append(
            Collector(
                tools.check_name(command),
                partial(tools.read_check, command, timeout_s),
                required=True,
            )
        )
    return collectors


def collect(collectors: Sequence[Collector], clock: Clock, timeout_s: float) -> Sample:
    """Read all sources at once. Returns shortly after `timeout_s` whatever they do."""
    for collector in collectors:
        collector.start(clock.monotonic())
    return merge(collector.result(clock.monotonic(), timeout_s) for collector in collectors)


def _read_drives(root: Path, timeout_s: float) -> Sample:
    drives = sorted([*root.glob("sys/class/nvme/nvme*"), *root.glob("sys/block/sd*")])
    return merge(
        tools.read_tool(
            ("smartctl", "-j", "-i", "-H", "-A", str(root / "dev" / drive.name)),
            smartctl.parse,
            timeout_s,
        )
        for drive in drives
    )
