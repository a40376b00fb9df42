"""Turn torchrun's rendezvous flags, such as `--nnodes` and `--rdzv-conf`, into an `Endpoint`.

`--rdzv-conf on_signal` answers two questions about a launcher that gets the stop signal n:

    on_signal    who stops (`leaves_on_signal`)            exit code (`reports_unfinished`)
    leave        only this node                            128 + n
    stop         the whole job                             0
    not given    this node if the job has spares or        128 + n
                 several pods, and otherwise the whole job
"""

from __future__ import annotations

import os
from dataclasses import dataclass, replace

from msgspec import structs

import unbroken
from unbroken.cluster.leader.job_state import SCRIPT_ARGUMENT, NodeState
from unbroken.cluster.leader.rules import Rules
from unbroken.compat.torchrun import LaunchConfig
from unbroken.core.codec.digest import text_digest
from unbroken.core.host.hosts import (
    TLS_VARIABLE,
    Timeouts,
    is_loopback,
    node_name,
    own_addresses,
    require_job_size,
    require_open_files,
)
from unbroken.core.host.os import hostname
from unbroken.core.interpreter.build import build_id
from unbroken.core.ports import SystemNonces, environment
from unbroken.store.logs import etcd
from unbroken.store.logs.register import Register, TierRegister
from unbroken.store.tiers.choose import tier_at

JOIN_TIMEOUT_S = 600
CONNECT_TIMEOUT_S = 60
LAST_CALL_S = 30
DEFAULT_PORT = 29400
"""These four are torchrun's defaults for the c10d backend."""

LEASES = ".leaders"
"""The folder of the leases. It is hidden, so that a folder without a run still counts as empty."""


@dataclass(frozen=True, kw_only=True)
class Endpoint:
    """Where launchers meet first, and under which rules.

    Attributes:
        is_host: None if the first launcher to bind the port hosts.
        lease: Holds the leader's lease, if the user has named a place. See `LeaseFinder`.
        leaves_on_signal: A signal ends only this node's part in the job.
        given_name: The setting `health_node`.
        has_ranks: False for an attached command, whose launcher serves no store.
    """

    host: str
    port: int
    rules: Rules
    is_host: bool | None
    connect_timeout_s: float
    node: NodeState
    lease: Register | None = None
    leaves_on_signal: bool = False
    given_name: str | None = None
    has_ranks: bool = True

    def node_name(self, index: int | None) -> str:
        """Return this node's name.

        That is `given_name`, or else the host's name. Launchers that meet on loopback share a host,
        so each adds its index, as in `host-1`. A job with spares uses the pid instead, because a
        spare has no index.
        """
        label = os.getpid() if self.rules.has_spares else index
        return node_name(
            self.given_name, self.host, label or 0, 1 if label is None else self.rules.max_nodes
        )

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


def endpoint_of(
    config: LaunchConfig,
    program: list[str],
    timeouts: Timeouts,
    *,
    has_spares: bool,
    name: str | None = None,
    outage_s: float = 0,
    trains_on: bool = False,
) -> Endpoint | None:
    """Return the endpoint, or None for a single node and for the backends that are left to
    TorchElastic.

    Args:
        config: torchrun's parsed flags.
        program: The script and its arguments.
        timeouts: The job's timeouts.
        has_spares: `--nnodes` was given as MIN:MAX.
        name: The name that the user gave this node.
        outage_s: The setting `outage_timeout_s`. A `join_timeout` that the user has given takes
            precedence.
        trains_on: The recovery policy lets the survivors train while ranks are lost.

    Raises:
        ValueError: A flag is invalid.
        Refused: The job is too large.
    """
    least = config.min_nodes
    most = config.max_nodes
    is_static = config.rdzv_backend == "static"
    if most == 1:
        return None
    import torch
    from torch.distributed.elastic.rendezvous import RendezvousParameters
    from torch.distributed.elastic.rendezvous.utils import parse_rendezvous_endpoint

    conf = RendezvousParameters(
        config.rdzv_backend, config.rdzv_endpoint, config.run_id, least, most, **config.rdzv_configs
    )
    if config.rdzv_backend not in ("static", "c10d") or conf.get("store_type", "tcp") != "tcp":
        return None
    require_job_size(least * config.nproc_per_node, least)
    require_open_files(least * config.nproc_per_node, least)
    host, port = parse_rendezvous_endpoint(config.rdzv_endpoint, DEFAULT_PORT)
    index = conf.get_as_int("rank") if is_static else None
    if index is not None and (index < 0 or (index >= most and not has_spares)):
        raise ValueError(f"--node-rank {index}: must be from 0 to {most - 1} with --nnodes {most}")
    # Node rank 0 is torchrun's default, which all nodes have unless --node-rank is given. In a job
    # with spares, it therefore asks for no particular index.
    if has_spares and index == 0:
        index = None
    # A pod that exits with 0 counts as completed, and is not replaced. So by default a signalled
    # pod leaves the job, and exits with 128 + n.
    is_pod = bool(environment("KUBERNETES_SERVICE_HOST"))
    # Older PyTorchJob operators give the master this name, and the other pods its address.
    if is_pod and index == 0 and host == "localhost":
        host = next((one for one in own_addresses(hostname()) if not is_loopback(one)), host)
    # The leader admits only launchers that agree on these values (`admission.py`).
    same = {
        "unbroken version": unbroken.__version__,
        "unbroken build": build_id(),
        "--rdzv-id": config.run_id,
    }
    same |= {
        "--nnodes": f"{least}:{most}" if has_spares else str(most),
        "node_timeout_s": f"{timeouts.node_s:g}",
    }
    same[TLS_VARIABLE] = "set" if environment(TLS_VARIABLE) else "unset"
    if conf.get_as_bool("check_args", True):  # they must also run the same program
        same |= {"script": os.path.basename(program[0]), "torch version": str(torch.__version__)}
        same |= {
            f"{SCRIPT_ARGUMENT} {number}": text_digest(ascii(word))[:8]
            for number, word in enumerate(program[1:], 1)
        }
    join_s = (
        conf.get_as_int("join_timeout")
        or (conf.get_as_int("timeout") if is_static else None)
        or JOIN_TIMEOUT_S
    )
    last_call_s = min(conf.get_as_int("last_call_timeout", LAST_CALL_S) or 0, join_s / 2)
    node = structs.replace(_node(config), address=config.local_addr or "", index=index, config=same)
    rules = Rules(
        min_nodes=least,
        max_nodes=most,
        has_spares=has_spares,
        join_timeout_s=join_s,
        last_call_s=last_call_s,
        outage_timeout_s=0 if conf.get("join_timeout") else outage_s,
        trains_on=trains_on,
        timeouts=timeouts,
    )
    usual_connect_s = join_s if is_static else min(join_s, CONNECT_TIMEOUT_S)
    location = conf.get("lease")
    endpoint = Endpoint(
        host=host,
        port=port,
        rules=rules,
        is_host=conf.get_as_bool("is_host") if index is None else index == 0,
        connect_timeout_s=conf.get_as_int("read_timeout") or usual_connect_s,
        node=node,
        given_name=name,
        lease=lease_at(location, f"{config.run_id}@{host}:{port}", timeouts) if location else None,
        leaves_on_signal=leaves_on_signal(config, default=has_spares or is_pod),
    )
    return replace(endpoint, node=structs.replace(node, host=endpoint.node_name(index)))


def own_endpoint(
    config: LaunchConfig, timeouts: Timeouts, name: str | None, *, has_ranks: bool = True
) -> Endpoint:
    """Return the endpoint of a launcher that is its own leader.

    The workers of a single node meet on loopback.
    """
    host = "127.0.0.1" if config.max_nodes == 1 else config.local_addr or hostname()
    node = structs.replace(_node(config), host=node_name(name, host, 0, 1), address=host)
    rules = Rules(min_nodes=1, max_nodes=1, timeouts=timeouts)
    return Endpoint(
        host=host,
        port=0,
        rules=rules,
        is_host=True,
        connect_timeout_s=0,
        node=node,
        given_name=name,
        has_ranks=has_ranks,
    )


def _node(config: LaunchConfig) -> NodeState:
    return NodeState(
        id=SystemNonces().nonce(), host="", workers=config.nproc_per_node, role=config.role
    )


def leaves_on_signal(config: LaunchConfig, *, default: bool) -> bool:
    """Return True if a signalled launcher leaves the job, instead of stopping it on all nodes.

    `default` is the answer if `on_signal` is not given. Raises ValueError for a bad value.
    """
    on_signal: str = config.rdzv_configs.get("on_signal", "leave" if default else "stop")
    if on_signal not in ("leave", "stop"):
        raise ValueError(
            f"--rdzv-conf on_signal={on_signal}: give stop to end the job, or leave to let it "
            "continue without this node"
        )
    return on_signal == "leave"


def reports_unfinished(config: LaunchConfig) -> bool:
    """Return True if a job that signal n has stopped exits with 128 + n instead of 0.

    Nothing then takes the job for complete. Only an explicit `on_signal=stop` gives False.
    """
    return bool(config.rdzv_configs.get("on_signal") != "stop")


def lease_at(location: str, job: str, timeouts: Timeouts) -> Register:
    """Return the register for a job's lease in a folder, a bucket or etcd.

    Sends no request. Raises ValueError for a bad location.
    """
    key = f"{LEASES}/{text_digest(job)[:16]}"
    try:
        if "://" in location and location.partition("://")[0] in etcd.SCHEMES:
            return etcd.EtcdRegister(location, key, timeouts.renew_s)
        return TierRegister(tier_at(location, retry_s=0, timeout_s=timeouts.suspect_s), key)
    except ValueError as error:
        raise ValueError(f"--rdzv-conf lease: {error}") from None
