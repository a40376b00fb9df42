"""Decide which RDMA ports must be up, and which are each other's peers. `ibstat` and sysfs give the same facts."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from unbroken.health.records import Device

MIN_ROCE_RAILS = 8
"""A node without InfiniBand trains over its Ethernet ports if it has this many of one model. Smaller sets often have unused ports."""


class Port(NamedTuple):
    """A port and its place in the network. `adapter` is the system image GUID, and `subnet` the LID of the subnet manager."""

    device: Device
    is_ethernet: bool
    is_disabled: bool
    adapter: str
    subnet: str


def classify(ports: Sequence[Port]) -> list[Device]:
    """Return the ports' devices, with `link_required` and their group of peers."""
    models = Counter(port.device.name for port in ports)
    functions = Counter(port.adapter for port in ports)
    has_infiniband = not all(port.is_ethernet for port in ports)
    for port in ports:
        is_rail = not has_infiniband and models[port.device.name] >= MIN_ROCE_RAILS
        port.device.put("link_required", is_rail if port.is_ethernet else not port.is_disabled)
        # One chip serves compute, storage (two ports) and NVSwitch management (four ports), each at its own rate.
        port.device.peer_group = f"{port.subnet} {functions[port.adapter] if port.adapter else 1}"
    return [port.device for port in ports]


def is_used_by_nccl(port: str, setting: str) -> bool:
    """Return True if the value of NCCL_IB_HCA selects the port ADAPTER:NUMBER. "^" excludes, and "=" asks for whole names."""
    adapter, _, number = port.partition(":")
    names = setting.removeprefix("^")
    is_exact = names.startswith("=")
    entries = [entry.strip().split(":") for entry in names.removeprefix("=").split(",") if entry.strip()]
    is_listed = any((adapter == name if is_exact else adapter.startswith(name)) and rest[:1] in ([], [number]) for name, *rest in entries)
    return not entries or is_listed != setting.startswith("^")
