"""What the processes of a job need in order to reach each other across nodes.

That is this node's name, addresses and network interfaces, the timeouts after which another node
counts as lost, the limits on a job's size, and related variables such as the dashboard's token.
"""

from __future__ import annotations

import contextlib
import fcntl
import ipaddress
import resource
import socket
import struct
from dataclasses import dataclass

from unbroken.core.errors import Refused
from unbroken.core.host.interfaces import named_interface
from unbroken.core.host.os import hostname
from unbroken.core.limits import MAX_NODES, MAX_RANKS
from unbroken.core.log import logger
from unbroken.core.ports import environment

NODE_TIMEOUT_S = 30.0
"""The least silence after which a node is lost. One whose connections close is noticed sooner."""

MIN_NODE_TIMEOUT_S, MAX_NODE_TIMEOUT_S = 4.0, 3600.0
NODE_TIMEOUT_VARIABLE = "UNBROKEN_NODE_TIMEOUT_S"

TLS_VARIABLE = "UNBROKEN_PEER_TLS"
"""Names the folder with the certificates for transfers between nodes."""

LOCAL_DISK_VARIABLE = "UNBROKEN_LOCAL_DISK"
"""Names the folder for snapshots on a node's own disk."""

DASHBOARD_TOKEN_VARIABLE = "UNBROKEN_DASHBOARD_TOKEN"
MIN_TOKEN_CHARS, GOOD_TOKEN_CHARS = 8, 16

NODE_NAME_VARIABLE = "UNBROKEN_NODE_NAME"
"""Tells a launcher's processes the name that it has chosen for their node."""

ROUND_VARIABLE = "UNBROKEN_ROUND"
"""Tells the workers of a job with several nodes which start they belong to, as "JOB/TERM/ROUND".

TERM counts the job's earlier leaders, and ROUND its earlier starts. Both are zero-padded, so later
starts sort higher.
"""

SPARE_FILES = 256
"""What a launcher has open besides its connections to other nodes."""

_SIOCGIFADDR = 0x8915


@dataclass(frozen=True)
class Timeouts:
    """The timeouts between launchers.

    All derive from `node_s`, the setting `node_timeout_s`, so their order cannot be wrong (I12).
    `is_given` means that the user has set it. It is then also the longest wait for a silent node,
    whereas a job may wait longer than the default (`cluster/leader/silent_nodes.py`).
    """

    node_s: float = NODE_TIMEOUT_S
    is_given: bool = False

    @property
    def renew_s(self) -> float:
        """The interval at which a lease is renewed."""
        return self.node_s / 10

    @property
    def suspect_s(self) -> float:
        """The silence after which a node is suspect. It spans at least three heartbeats.

        A suspect node counts as lost if workers have failed too, or a replacement has arrived.
        """
        return max(1.5, self.node_s / 6)

    @property
    def missed_s(self) -> float:
        """The silence after which launchers look for each other in the storage.

        They then know by `suspect_s` who is alive.
        """
        return self.suspect_s / 2

    @property
    def lease_s(self) -> float:
        """The time after which a lease that is not renewed expires."""
        return self.node_s / 2


def node_timeout_s() -> float:
    """Return the setting as the launcher exports it to workers and agents, or the default."""
    try:
        return max(
            MIN_NODE_TIMEOUT_S, min(MAX_NODE_TIMEOUT_S, float(environment(NODE_TIMEOUT_VARIABLE)))
        )
    except ValueError:
        return NODE_TIMEOUT_S


def is_first_round() -> bool:
    """Return False in a process that a job of several nodes has started after a restart."""
    return not environment(ROUND_VARIABLE).rpartition("/")[2].strip("0")


def require_job_size(num_ranks: int, num_nodes: int = 1) -> None:
    """Raise Refused if a job is too large."""
    for what, num, limit in (("ranks", num_ranks, MAX_RANKS), ("nodes", num_nodes, MAX_NODES)):
        if num > limit:
            raise Refused(
                f"the job has {num:,} {what}, but at most {limit:,} are supported: start it on "
                "fewer nodes"
            )


def require_open_files(num_ranks: int, num_nodes: int) -> None:
    """Raise Refused if this process could not host the stores of a job: one connection per rank,
    and two per node.
    """
    needed = num_ranks + 2 * num_nodes + SPARE_FILES
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if 0 <= limit < needed:
        raise Refused(
            f"a job of {num_ranks:,} ranks needs {needed:,} open files on a node, but the hard "
            f"limit here is {limit:,}. Raise it with `ulimit -Hn`, limits.conf or the container "
            "runtime's nofile setting"
        )


def node_name(given: str | None, master: str, label: int, num_nodes: int) -> str:
    """Return this node's name.

    Nodes that meet on loopback share a host, so `label` tells them apart.
    """
    host = environment("SLURMD_NODENAME") or hostname()
    return given or (f"{host}-{label}" if num_nodes > 1 and is_loopback(master) else host)


def own_node_name() -> str:
    """Return the name of this node in messages, incidents and verdicts.

    Unlike a host name, it need not resolve.
    """
    return environment(NODE_NAME_VARIABLE) or environment("SLURMD_NODENAME") or hostname()


def listening_address(host: str) -> str:
    """Return the address that other nodes reach as `host`, or "" if this node cannot tell.

    It cannot if the name is a load balancer's, is not in DNS yet, or is mapped to loopback here, as
    Debian does with a host's own name.
    """
    if is_loopback(host):
        return host
    return next((one for one in own_addresses(host) if not is_loopback(one)), "")


def listen(address: str, port: int) -> socket.socket:
    """Listen at a `listening_address`, or on all interfaces for "".

    Raises OSError if the port is taken.
    """
    if address:
        return socket.create_server(
            (address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET
        )
    both = socket.has_dualstack_ipv6()
    return socket.create_server(
        ("", port), family=socket.AF_INET6 if both else socket.AF_INET, dualstack_ipv6=both
    )


def is_loopback(host: str) -> bool:
    """Return True for "localhost" and literal loopback addresses.

    Other names may resolve differently on other hosts.
    """
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def dashboard_token() -> str:
    """Return the token that the user has given for dashboards, or "".

    Raises ValueError if it is easy to guess.
    """
    token = environment(DASHBOARD_TOKEN_VARIABLE)
    if 0 < len(token) < GOOD_TOKEN_CHARS:
        problem = (
            f"{DASHBOARD_TOKEN_VARIABLE} is short enough to guess: set it to the output of "
            "`openssl rand -hex 24`"
        )
        if len(token) < MIN_TOKEN_CHARS:
            raise ValueError(problem)
        logger.warning("%s", problem)
    return token


def own_addresses(host: str) -> list[str]:
    """Return the addresses of `host` that belong to this machine or network namespace."""
    found = []
    with contextlib.suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.bind(address)
                found.append(str(address[0]))
    return found


def address_towards(host: str) -> str:
    """Return the address under which the nodes that know `host` can reach this machine.

    Sends no packet.
    """
    return host if is_loopback(host) or own_addresses(host) else source_address(host)


def source_address(host: str) -> str:
    """Return the local address from which `host` is reached, or this host's name if there is no
    route. Sends no packet.
    """
    with contextlib.suppress(OSError, UnicodeError):
        for family, kind, _, _, address in socket.getaddrinfo(host, 1, type=socket.SOCK_DGRAM):
            with contextlib.suppress(OSError), socket.socket(family, kind) as probe:
                probe.connect(address)
                return str(probe.getsockname()[0])
    return socket.gethostname()


def gloo_interface(first: str, peer: str) -> str | None:
    """Return the interface that the workers' Gloo must use, or None if its own choice will do.

    The launcher exports it to its workers. Gloo listens on the first address of the host name,
    which Debian and Ubuntu often map to 127.0.1.1.

    Args:
        first: The address of node 0. On that node, it may be the very name that resolves to
            loopback.
        peer: The address of a node on another host, or "".
    """
    # Gloo's choice will do if the nodes meet over the network, and the host name's first address
    # exists and is not loopback.
    if not is_loopback(first) and not all(map(is_loopback, own_addresses(hostname())[:1])):
        return None
    name = interface_towards(first)
    if name == "lo" and peer and not is_loopback(first):
        return interface_towards(peer) or name
    return name


def own_ipv4(towards: str) -> int:
    """Return the address that is used to reach a host, as a number.

    It is 0 for loopback, or if there is none. Sends no packet.
    """
    with (
        contextlib.suppress(OSError, UnicodeError),
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe,
    ):
        probe.connect((towards, 1))
        address = ipaddress.IPv4Address(probe.getsockname()[0])
        return 0 if address.is_loopback else int(address)
    return 0


def interface_between_hosts(master: str, peer: int) -> str | None:
    """Return the interface for a Gloo group beside an accelerator's backend, or None to leave the
    choice to Gloo.

    Unlike `gloo_interface`, this runs in a worker and applies only to unbroken's own groups. It
    prefers an interface that the user has named, for example for NCCL.

    Args:
        master: MASTER_ADDR. On that node, the name may resolve to loopback.
        peer: The highest `own_ipv4` of all ranks. Ranks that reach `master` over loopback report
            0, so for them this is the address of another host, if the job has one.
    """
    if not master:
        return None
    if not is_loopback(master) and (named := named_interface()) is not None:
        return named.name
    if not own_ipv4(master) and 0 < peer < 1 << 32:
        return interface_towards(str(ipaddress.IPv4Address(peer)))
    return interface_towards(master)


def interface_towards(host: str) -> str | None:
    """Return the name of the interface whose IPv4 address is used to reach `host`.

    Sends no packet.
    """
    with contextlib.suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect((host, 1))
        for _, name in socket.if_nameindex():
            with contextlib.suppress(OSError):
                request = fcntl.ioctl(probe, _SIOCGIFADDR, struct.pack("256s", name.encode()))
                if socket.inet_ntoa(request[20:24]) == probe.getsockname()[0]:
                    return name
    return None
