"""Find the network interface that the job has named for its collectives.

Bulk transfers between nodes use it too.
"""

from __future__ import annotations

import ipaddress
import socket
from typing import NamedTuple

import psutil

from unbroken.core.ports import environment

NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"
GLOO_VARIABLE = "GLOO_SOCKET_IFNAME"
FAMILY_VARIABLE = "NCCL_SOCKET_FAMILY"
SELECTORS = (NCCL_VARIABLE, GLOO_VARIABLE, FAMILY_VARIABLE)

DEFAULT_GLOO_VARIABLE = "UNBROKEN_DEFAULT_GLOO_IFNAME"
"""Holds the value that the launcher has given to GLOO_SOCKET_IFNAME, which is then not the user's
choice.
"""


class Interface(NamedTuple):
    """An interface, its address, and the variable that has selected it."""

    name: str
    address: str
    variable: str


def requested_interfaces() -> dict[str, str]:
    """Return the variables that the user has set.

    NCCL's comes first, because Gloo often gets the management network.
    """
    values = {name: environment(name) for name in (NCCL_VARIABLE, GLOO_VARIABLE)}
    if values[GLOO_VARIABLE] == environment(DEFAULT_GLOO_VARIABLE):
        del values[GLOO_VARIABLE]
    return {name: value for name, value in values.items() if value}


def named_interface() -> Interface | None:
    """Return the first interface that those variables select and that other hosts can reach, or
    None.
    """
    for variable, value in requested_interfaces().items():
        if variable == NCCL_VARIABLE:
            addresses = _addresses(environment(FAMILY_VARIABLE))
            names = [name for name in addresses if _matches_nccl(name, value)]
        else:
            addresses = _addresses()
            names = [name for name in value.split(",") if name in addresses]
        if names:
            return Interface(names[0], addresses[names[0]], variable)
    return None


def _matches_nccl(name: str, value: str) -> bool:
    """NCCL takes a list of prefixes.

    A leading "^" excludes them, and a leading "=" makes them whole names.
    """
    listed = value.removeprefix("^")
    words = tuple(word.partition(":")[0] for word in listed.removeprefix("=").split(",") if word)
    is_listed = name in words if listed.startswith("=") else name.startswith(words)
    return is_listed != value.startswith("^")


def _addresses(only_family: str = "") -> dict[str, str]:
    """Return a routable address of each running interface, in the kernel's order and with IPv4
    first, as NCCL lists them.
    """
    families = [socket.AF_INET, socket.AF_INET6]
    families = [family for family in families if family.name == only_family] or families
    try:
        running = {name for name, stats in psutil.net_if_stats().items() if stats.isup}
        entries = [
            (name, entry)
            for name, own in psutil.net_if_addrs().items()
            if name in running
            for entry in own
        ]
    except OSError:  # a sandbox may refuse these queries
        return {}
    found: dict[str, str] = {}
    for family in families:
        for name, entry in entries:
            if entry.family == family and _is_routable(entry.address):
                found.setdefault(name, entry.address)
    return found


def _is_routable(text: str) -> bool:
    address = ipaddress.ip_address(text)
    return not (address.is_loopback or address.is_link_local)
