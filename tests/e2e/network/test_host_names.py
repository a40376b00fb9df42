"""Hosts whose own names resolve to 127.0.1.1, as on stock Debian and Ubuntu."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.rigs.hosts import Network, require
from tests.rigs.torture_nodes import (
    STEPS,
    assert_exact,
    start_sources,
    whole,  # noqa: F401
)
from tests.rigs.torture_runs import SCRIPT

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

COMMAND = (
    "unbroken run --nnodes 2 --nproc-per-node 1 --rdzv-backend c10d --rdzv-endpoint node0:29400 "
    "--max-restarts 0"
)


def two_hosts(network, tmp_path):
    hosts = [network.add("node0"), network.add("node1")]
    for host, other in zip(hosts, reversed(hosts), strict=True):
        (tmp_path / host.name).write_text(
            f"127.0.0.1 localhost\n127.0.1.1 {host.name}\n{other.address} {other.name}\n"
        )
        host.run("mount", "--bind", tmp_path / host.name, "/etc/hosts")
        assert host.run("hostname", "-i") == "127.0.1.1"
    return hosts


# Of two Gloo peers, the order of their addresses decides which one connects. These subnets are on
# either side of 127.0.0.1.
@pytest.mark.parametrize("subnet", ["10.78.0", "192.168.78"])
def test_I13_two_such_hosts_train_with_the_manuals_command(tmp_path, whole, subnet):  # noqa: F811
    require()
    with Network(tmp_path, {}, subnet) as network, ThreadPoolExecutor() as pool:
        hosts = two_hosts(network, tmp_path)
        list(
            pool.map(
                lambda host: host.run(*COMMAND.split(), SCRIPT, tmp_path / "run", str(STEPS)), hosts
            )
        )
    assert start_sources(tmp_path) == [("fresh", 2)]
    assert_exact(tmp_path, whole)


HOST_GROUP = """
import sys, torch, torch.distributed as dist
from unbroken.core.host.hosts import interface_between_hosts, own_ipv4
from unbroken.training.collectives.connection import new_host_group

rank, store = int(sys.argv[1]), dist.FileStore(sys.argv[2])
store.set(str(rank), str(own_ipv4("node0")))
interface = interface_between_hosts("node0", max(int(store.get(key)) for key in "01"))
group = new_host_group(interface, store, rank, 2, 60)
group.allreduce([total := torch.ones(1)]).wait()
print(interface, total.item())
"""


def test_the_gloo_groups_of_a_job_on_accelerators_connect_them_without_our_launcher(tmp_path):
    require()
    with Network(tmp_path, {}) as network, ThreadPoolExecutor() as pool:
        hosts = two_hosts(network, tmp_path)
        found = pool.map(
            lambda rank: hosts[rank].run("python", "-c", HOST_GROUP, str(rank), tmp_path / "store"),
            range(2),
        )
        assert list(found) == ["eth0 2.0"] * 2
