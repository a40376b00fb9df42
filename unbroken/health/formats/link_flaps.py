"""Find network links that keep going down and up in a kernel log.

One change is normal, as at boot or when a cable is moved. `kernel_log.py` gets an event for a port
that goes down three times within an hour.
"""

from __future__ import annotations

import re
from collections import deque

from unbroken.health.records import Event, pci_address
from unbroken.health.remedies import CABLE

MIN_DROPS = 3
WINDOW_S = 3600.0
MAX_PORTS = 1024

_ADDRESS = r"\b[0-9a-f]{4,8}:[0-9a-f]{2}:[0-9a-f]{2}\.\d"
_STATE = r"(?P<state>(?i:up|down|active))\b"
_CHANGES = (
    re.compile(rf"(?P<port>[\w.-]+: Port:? \d+) Link {_STATE}"),  # the RDMA core
    re.compile(rf"\(slave (?P<port>[\w.-]+)\): link status definitely {_STATE}"),
    # Bonding before Linux 5.3.
    re.compile(rf"link status definitely {_STATE} for interface (?P<port>[\w.-]+)"),
    re.compile(rf"\b(?P<port>(?!NIC)[a-z][\w.-]*):? (NIC (\w+ )?)?[Ll]ink (is )?{_STATE}"),
)
_NOT_A_CABLE = re.compile(r"SATA|pcie|PCIe|NVRM|[Nn][Vv][Ll]ink|\b(veth|docker|cali|tap|usb|wl)")


class LinkFlaps:
    """Follows the state of each port through one log."""

    def __init__(self) -> None:
        self._down: set[str] = set()
        self._drops_s: dict[str, deque[float]] = {}

    def parse_line(self, line: str, time_s: float) -> Event | None:
        """Return an event if this line makes a link count as flapping.

        In a log without times, all drops count.
        """
        match = next(filter(None, (pattern.search(line) for pattern in _CHANGES)), None)
        if match is None or _NOT_A_CABLE.search(line):
            return None
        port = match["port"]
        if match["state"].lower() != "down":
            self._down.discard(port)
            return None
        # The driver and the bond both report one drop.
        if port in self._down or len(self._drops_s) > MAX_PORTS:
            return None
        self._down.add(port)
        drops_s = self._drops_s.setdefault(port, deque(maxlen=MIN_DROPS))
        if drops_s and time_s < drops_s[-1]:  # the host has rebooted
            drops_s.clear()
        drops_s.append(time_s)
        if len(drops_s) < MIN_DROPS or time_s - drops_s[0] > WINDOW_S:
            return None
        address = re.search(_ADDRESS, line)
        device = pci_address(address[0]) if address else None
        return Event(
            "network",
            device or port.partition(":")[0],
            "suspect",
            "the link keeps going down",
            CABLE,
        )
