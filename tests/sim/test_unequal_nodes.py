"""Jobs whose nodes have different numbers of workers."""

import contextlib
from types import SimpleNamespace

from msgspec.structs import replace

from tests.rigs.simulated_job import simulated, ticks
from tests.rigs.virtual_job import VirtualJob
from unbroken.cluster.health import monitor
from unbroken.cluster.health.supervisor import _Locator
from unbroken.core.ports import SystemClock
from unbroken.health.network.prober import Prober
from unbroken.health.options import HealthOptions


def test_survivors_stay_when_a_node_arrives_that_the_job_cannot_use():
    job = VirtualJob("abc", stays=True, has_spares=True)
    job.run(3)
    job.add("d", workers=1, min_workers=1)
    job.exited.add("b")
    assert job.run(30).phase == "replacing"
    job.add("e")
    assert job.run(3).round == 1 and "".join(job.order) == "aec"
    assert [job.launchers[name].starts for name in "ac"] == [1, 1]


def test_the_monitor_probes_the_node_whose_snapshots_it_copies(tmp_path, monkeypatch):
    flags = "--nnodes 4 --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:1 --nproc-per-node"
    options, probed = HealthOptions(dir=str(tmp_path / "health"), record_mib=0), []
    with simulated(tmp_path, lambda worker: ticks(), f"{flags} 1", "abc") as job:
        job.flags[-1] = "4"
        job.add("d")
        job.run(5)
        node = job.launchers["d"]
        placement = _Locator(options, node.pool.setup.config, node.meeting, node.links)()
    assert (placement.index, placement.ranks) == (3, (3, 4, 5, 6))

    status = SimpleNamespace(facts={"copies_from": 1})
    monkeypatch.setattr(monitor, "ask_agent", lambda run: status)
    monkeypatch.setattr(Prober, "probe_next", lambda self, rates, source: probed.append(source))
    placement = replace(placement, master="127.0.0.1", link="")
    with contextlib.closing(
        monitor.NodeMonitor(options, placement, SystemClock(), tmp_path)
    ) as one:
        one.tick(placement)
    assert probed == [1]
