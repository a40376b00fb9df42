"""Real launchers under network faults, skewed clocks and strangers at their ports.

Each run must end in the bits of one process.
"""

import contextlib
import os
import random
import signal
import socket
import time

import psutil
import pytest

import unbroken
from tests.rigs.certificates import tls_folder
from tests.rigs.etcd_server import etcd  # noqa: F401
from tests.rigs.launch import fault
from tests.rigs.nodes import Cluster, frozen, lost_packets, start_in_order, unplugged
from tests.rigs.paths import ROOT
from tests.rigs.torture_nodes import (
    assert_exact,
    cut_off_the_leader,
    event_records,
    start_sources,
    torture_cluster,
    wait_for_halt,
    whole,  # noqa: F401
)
from tests.rigs.torture_runs import SCRIPT, reference
from tests.rigs.warm import search_path
from unbroken.cluster.leader.endpoint import lease_at
from unbroken.core.host.hosts import Timeouts

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def skewed(folder, days):
    """Return the variables that shift the package's wall clock."""
    folder.mkdir()
    now = f"lambda zone: datetime.now(zone) + timedelta({days})"
    imports = "from datetime import datetime, timedelta\nfrom unbroken.core import ports"
    (folder / "sitecustomize.py").write_text(
        f"{imports}\nports.datetime = type('Skewed', (datetime,), {{'now': {now}}})\n"
    )
    return {"PYTHONPATH": f"{folder}:{search_path()}"}


@pytest.mark.slow
def test_twenty_short_outages_restart_nothing(tmp_path):
    run, dice = tmp_path / "run", random.Random(0)

    def committed():
        time.sleep(0.1)
        return (
            max((one.step for one in unbroken.open(run).steps()), default=0)
            if (run / "run.json").exists()
            else 0
        )

    with Cluster(
        tmp_path, [ROOT / SCRIPT, run, 10**6], workers=1, env={"TORTURE_SLEEP": "0.1"}
    ) as job:
        nodes = [job.start(0), job.start(1)]
        job.until(committed, "a checkpoint")
        for number in range(20):
            node = dice.randrange(2)
            outages = [
                unplugged(job.server.network, nodes[node]),
                lost_packets(nodes, [(0, 1), (1, 0)]),
                lost_packets(nodes, [(node, 1 - node)]),
            ]
            with outages[number % 3]:
                time.sleep(0.5 + 4.5 * number / 19)
                before = committed()
            job.until(
                lambda before=before: committed() > before + 3, f"training after outage {number}"
            )
        nodes[0].process.send_signal(signal.SIGTERM)
        assert [node.wait() for node in nodes] == [143, 143]
    assert start_sources(tmp_path) == [("fresh", 2)] and not any(
        "started again" in node.stderr for node in nodes
    )
    reference(tmp_path / "whole", committed())
    assert unbroken.open(run).certify(tmp_path / "whole").grade == "exact"


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["partition", "leader unheard", "leader deaf", "frozen"])
def test_I16_a_leader_that_is_cut_off_is_replaced_although_the_clocks_disagree(
    tmp_path,
    whole,  # noqa: F811
    kind,
):
    """The old leader keeps its access to the run folder.

    The wall clocks are days apart, and the monotonic clocks hours.
    """
    clocks = [skewed(tmp_path / f"clock{index}", days) for index, days in enumerate((3, -3, 0))]
    outgoing, incoming = [(0, 1), (0, 2)], [(1, 0), (2, 0)]
    pairs = {"partition": outgoing + incoming, "leader unheard": outgoing, "leader deaf": incoming}
    outage = frozen if kind == "frozen" else lambda nodes: lost_packets(nodes, pairs[kind])
    cut_off_the_leader(tmp_path, whole, outage, clocks)


def test_I16_with_the_lease_in_etcd_and_tls_a_spare_replaces_the_leader(tmp_path, whole, etcd):  # noqa: F811
    location = f"etcd://{etcd}/jobs"
    env = {"UNBROKEN_PEER_TLS": os.path.relpath(tls_folder(tmp_path / "tls"), ROOT)}
    with torture_cluster(
        tmp_path, fault("stop", 1, 5, 0), workers=1, env=env, loopback=True
    ) as cluster:
        nodes = start_in_order(cluster, 3, "2:2", f"--rdzv-conf=lease={location}")
        wait_for_halt(cluster, tmp_path, 1)
        lease = lease_at(location, f"none@127.0.0.1:{cluster.port}", Timeouts(300))
        assert lease.read().value
        nodes[0].kill()
        assert [node.wait() for node in nodes[1:]] == [0, 0]
    assert "now leads the job" in nodes[1].stderr + nodes[2].stderr
    assert not lease.read().value and not (tmp_path / "run/.leaders").exists()
    assert event_records(tmp_path, "restored")[-1]["facts"]["peer_bytes"]
    assert_exact(tmp_path, whole)


BAD_REQUESTS = (
    b"",
    random.Random(0).randbytes(10_000),
    b"\xff" * (32 << 20),
    b"GET / HTTP/1.1\r\n\r\n",
    b"POST / HTTP/1.1\r\nContent-Length: 1\r\nX-Checksum: 0\r\nX-Signature: wrong\r\n\r\n0",
)
MAX_GREETING_BYTES = 200


def answer_to(address, request):
    """Return what a listener sends until it closes the connection or stays silent."""
    answer = b""
    with socket.create_connection(address, timeout=60) as client, contextlib.suppress(OSError):
        client.settimeout(0.2)
        client.sendall(request)
        while len(answer) <= MAX_GREETING_BYTES and (more := client.recv(4096)):
            answer += more
    return answer


def test_the_ports_of_launchers_agents_and_monitors_give_strangers_nothing_and_training_continues(
    tmp_path,
    whole,  # noqa: F811
):
    with torture_cluster(
        tmp_path,
        fault("stop", 0, 5, 0),
        workers=1,
        env={"UNBROKEN_HANG_TIMEOUT": "1h", "UNBROKEN_HEALTH": "true"},
        loopback=True,
    ) as cluster:
        nodes = [cluster.start(0), cluster.start(1)]
        worker = wait_for_halt(cluster, tmp_path, 1)

        def ports():
            """Those of the workers belong to Gloo."""
            addresses = set()
            for process in (one for node in nodes for one in node.processes()):
                with contextlib.suppress(psutil.NoSuchProcess):  # it has exited since it was listed
                    is_launcher = process.pid in (node.process.pid for node in nodes)
                    if is_launcher or SCRIPT not in str(process.cmdline()):
                        addresses |= {
                            found.laddr
                            for found in process.net_connections("tcp")
                            if found.status == psutil.CONN_LISTEN
                        }
            return addresses

        cluster.until(
            lambda: len(ports()) >= 11,
            "2 stores, 1 coordinator, and on each node a launcher, a monitor and 2 of the agent",
        )
        addresses = ports()
        assert [address.ip for address in addresses] == ["127.0.0.1"] * 11, (
            "SECURITY.md lists every port"
        )
        for address in addresses:
            for request in BAD_REQUESTS:
                assert (
                    len(answer := answer_to(address, request)) <= MAX_GREETING_BYTES
                    and b" 200 " not in answer
                ), (address, answer)
        worker.resume()
        assert [node.wait() for node in nodes] == [0, 0]
    assert start_sources(tmp_path) == [("fresh", 2)]
    assert_exact(tmp_path, whole)
