"""Decide which RDMA ports must be up, and which ports should have the same rate.

A port that is down matters only if training uses it, and nodes often have unused ports. The ports
that carry training traffic are called *rails*, and are recognized as a large set of equal adapters.
The readers of `ibstat` and of sysfs both call `classify`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from statistics import median_high
from typing import NamedTuple

from unbroken.health.records import Device

MIN_ROCE_RAILS = 8
"""A node without InfiniBand trains over its Ethernet ports if it has this many of one model.

Smaller sets often have unused ports.
"""
MIN_INFINIBAND_RAILS = 4
"""A node with this many equal InfiniBand adapters trains over all of them."""
MAX_PORTS_PER_ADAPTER = 4


class Port(NamedTuple):
    """A port and its place in the network.

    `adapter` identifies the network card by its system image GUID, and `subnet` the network by the
    address (LID) of its subnet manager.
    """

    device: Device
    is_ethernet: bool
    is_disabled: bool
    adapter: str
    subnet: str


def classify(ports: Sequence[Port]) -> list[Device]:
    """Return the ports' devices, with `link_required` and their group of peers."""
    models = Counter(port.device.name for port in ports)
    num_ports = Counter(port.adapter for port in ports)
    has_infiniband = not all(port.is_ethernet for port in ports)
    disabled_rails = _disabled_rails([port for port in ports if not port.is_ethernet])
    for port in ports:
        is_rail = not has_infiniband and models[port.device.name] >= MIN_ROCE_RAILS
        is_in_use = not port.is_disabled or port.device.id in disabled_rails
        port.device.put("link_required", is_rail if port.is_ethernet else is_in_use)
        # One chip serves compute, storage (two ports) and NVSwitch management (four ports), each at
        # its own rate.
        port.device.peer_group = f"{port.subnet} {num_ports[port.adapter] if port.adapter else 1}"
    return [port.device for port in ports]


def _disabled_rails(ports: Sequence[Port]) -> set[str]:
    """Return the ports of the adapters that have none enabled, or fewer than most equal adapters.

    Only sets of at least `MIN_INFINIBAND_RAILS` equal adapters are examined. A second port that is
    disabled on most of them is only unused, and is not returned.
    """
    num_ports = Counter(port.adapter for port in ports)
    adapters: dict[str, list[Port]] = {}
    for port in ports:
        has_own_guid = port.adapter and num_ports[port.adapter] <= MAX_PORTS_PER_ADAPTER
        adapters.setdefault(port.adapter if has_own_guid else port.device.id, []).append(port)
    equals: dict[tuple[str | None, int], list[list[Port]]] = {}
    for adapter in adapters.values():
        equals.setdefault((adapter[0].device.name, len(adapter)), []).append(adapter)
    found = set()
    for group in equals.values():
        if len(group) < MIN_INFINIBAND_RAILS:
            continue
        enabled = [sum(not port.is_disabled for port in adapter) for adapter in group]
        expected = max(1, median_high(enabled))
        for adapter, count in zip(group, enabled, strict=True):
            if count < expected:
                found |= {port.device.id for port in adapter}
    return found


def is_used_by_nccl(port: str, setting: str) -> bool:
    """Return True if the value of NCCL_IB_HCA selects the port ADAPTER:NUMBER.

    "^" excludes, and "=" asks for whole names.
    """
    adapter, _, number = port.partition(":")
    names = setting.removeprefix("^")
    is_exact = names.startswith("=")
    entries = [
        entry.strip().split(":") for entry in names.removeprefix("=").split(",") if entry.strip()
    ]
    is_listed = any(
        (adapter == name if is_exact else adapter.startswith(name)) and rest[:1] in ([], [number])
        for name, *rest in entries
    )
    return not entries or is_listed != setting.startswith("^")
