"""Read the host's load, network ports and kernel log for the health checks (`sampler.py`).

A reading is passed on as text, which is either a file's contents or the reason why it cannot be
read. `Device.put` stores a number as a value, and other text as the reason for a missing value.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

import psutil

from unbroken.core.ports import Clock, environment
from unbroken.health.collectors.recent import RecentEvents
from unbroken.health.formats import kernel_log
from unbroken.health.ports import Port, classify, is_used_by_nccl
from unbroken.health.records import Device, Sample

ETHERNET_FILES = {
    "link_flaps": "carrier_down_count",
    "rx_errors": "statistics/rx_errors",
    "tx_errors": "statistics/tx_errors",
    "tx_discards": "statistics/tx_dropped",
    "crc_errors": "statistics/rx_crc_errors",
}
INFINIBAND_FILES = {
    "link_rate_gbps": "rate",
    "link_flaps": "counters/link_downed",
    "rx_errors": "counters/port_rcv_errors",
    "tx_discards": "counters/port_xmit_discards",
    "symbol_errors": "counters/symbol_error",
    "link_recoveries": "counters/link_error_recovery",
}
MAX_RECORDS_PER_SAMPLE = 200_000
PAGE_BYTES = 4096


def read_host(root: Path) -> Sample:
    """Read load, memory, pressure stalls and memory errors. `root` contains `proc` and `sys`."""
    host = Device("host", "host", "host")  # the id, the kind and the source
    host.put("load_per_cpu", psutil.getloadavg()[0] / (os.cpu_count() or 1))
    host.put("mem_available_pct", 100 - psutil.virtual_memory().percent)
    host.put("disk_free_pct", 100 - psutil.disk_usage(".").percent)
    for resource in ("cpu", "memory", "io"):
        text = _read(root, f"proc/pressure/{resource}")
        stalled = re.search(r"avg60=(\S+)", text)
        host.put(f"{resource}_pressure_pct", stalled[1] if stalled else text)
    for indicator, name in (("edac_corrected", "ce_count"), ("edac_uncorrected", "ue_count")):
        host.put_sum(
            indicator,
            [
                _read(path.parent, name)
                for path in root.glob(f"sys/devices/system/edac/mc/mc*/{name}")
            ]
            or ["no EDAC driver"],
        )
    return Sample([host])


def read_ports(root: Path) -> Sample:
    """Read the InfiniBand and Ethernet ports.

    Virtual interfaces come and go with containers and are left out.
    """
    rdma_ports = []
    for port in sorted(root.glob("sys/class/infiniband/*/ports/*")):
        adapter = port.parents[1]
        if (adapter / "device/physfn").exists():  # an SR-IOV virtual function
            continue
        model = _read(adapter, "hca_type") if (adapter / "hca_type").exists() else None
        device = Device(f"{adapter.name}:{port.name}", "infiniband", "sysfs", model)
        state = _read(port, "state")
        # A state looks like "4: ACTIVE". Text without the leading digit is a read error.
        device.put("link_up", "ACTIVE" in state if state[:1].isdigit() else state)
        for indicator, name in INFINIBAND_FILES.items():
            device.put(indicator, _read(port, name))
        if not is_used_by_nccl(device.id, environment("NCCL_IB_HCA") or ""):
            device.put("link_required", False)
        is_ethernet = _read(port, "link_layer") != "InfiniBand"
        is_disabled = "Disabled" in _read(port, "phys_state")
        rdma_ports.append(
            Port(
                device,
                is_ethernet,
                is_disabled,
                _read(adapter, "sys_image_guid"),
                _read(port, "sm_lid"),
            )
        )
    # `classify` decides which links must be up, and which ports are compared with each other.
    sample = Sample(classify(rdma_ports))
    for port in sorted(root.glob("sys/class/net/*")):
        if (
            not (port / "device").exists()
            or (port / "device/physfn").exists()
            or _read(port, "type") != "1"  # 1 is ARPHRD_ETHER, that is, Ethernet
        ):
            continue
        device = Device(port.name, "ethernet", "sysfs")
        device.put(
            "link_up", False if _read(port, "operstate") == "down" else _read(port, "carrier")
        )
        speed = _read(port, "speed")  # in Mbit/s, so it is scaled by 1e-3
        device.put("link_rate_gbps", "unknown" if speed == "-1" else speed, 1e-3)
        for indicator, name in ETHERNET_FILES.items():
            device.put(indicator, _read(port, name))
        sample.devices.append(device)
    return sample


def _read(directory: Path, name: str) -> str:
    """Return the contents of a file, or the reason why it cannot be read.

    A sample reads about 100 files, so this avoids pathlib's overhead.
    """
    try:
        with open(f"{directory}/{name}", "rb", buffering=0) as file:
            return file.read(PAGE_BYTES).decode(errors="replace").strip()
    except OSError as error:
        return f"{os.path.basename(name)}: {error.strerror}"


class KernelLogReader:
    """Follows /dev/kmsg and reports the errors that last occurred within `since_s` seconds."""

    def __init__(self, path: Path, since_s: float, clock: Clock) -> None:
        self._path = path
        self._since_s = since_s
        self._clock = clock
        self._fd: int | None = None
        self._parser = kernel_log.LogParser()
        self._recent = RecentEvents(since_s)

    def is_readable(self) -> bool:
        """Return False if this process may not read the log, as in an unprivileged container."""
        try:
            os.close(os.open(self._path, os.O_RDONLY | os.O_NONBLOCK))
        except OSError:
            return False
        return True

    def __call__(self) -> Sample:
        if self._fd is None:
            self._fd = os.open(self._path, os.O_RDONLY | os.O_NONBLOCK)
        # Both this clock and the log count from boot.
        oldest = self._clock.monotonic() - self._since_s
        with open(self._fd, "rb", buffering=1 << 14, closefd=False) as log:
            for _ in range(MAX_RECORDS_PER_SAMPLE):
                try:
                    line = log.readline().decode(errors="replace")
                except BrokenPipeError:  # the ring buffer overwrote unread records
                    continue
                if not line:
                    break
                time = kernel_log.seconds_since_boot(line)
                if time is not None and time >= oldest and (event := self._parser.parse_line(line)):
                    self._recent.add(time, event)
        return Sample(events=self._recent.at(self._clock.monotonic()), covers={"kernel log"})
