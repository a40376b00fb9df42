"""`--standby hot`: an unchanged script's next workers form their process group on all nodes while
it trains.
"""

import contextlib
import os
import signal
import sqlite3

import psutil
import pytest

from tests.rigs.attached import Job
from tests.rigs.host_limits import MemoryGroup
from tests.rigs.hosts import inner_pid
from tests.rigs.launched import WARM
from tests.rigs.nodes import Cluster, start_in_order
from tests.rigs.paths import SCRIPTS

pytestmark = [pytest.mark.timeout(900), pytest.mark.long]

SCRIPT = (SCRIPTS / "unmodified/set_up_with_files.py").read_text()


def cluster_in(folder, mode="", **options):
    (folder / "train.py").write_text(SCRIPT)
    return Cluster(
        folder, [folder / "train.py", folder, mode], env={"UNBROKEN_HANG_TIMEOUT": "10m"}, **options
    )


def flags(folder):
    return [*WARM, "--attach", str(folder / "run"), "--loops", "--standby", "hot"]


def logs(folder):
    return [(folder / f"log-{rank}.txt").read_text() for rank in range(3)]


def titled(nodes, text):
    own = {process.pid for node in nodes for process in node.processes()}
    return {
        one.pid
        for one in psutil.process_iter(["cmdline"])
        if one.pid in own and text in " ".join(one.info["cmdline"] or ())
    }


def waiting(cluster, nodes, count, where="hot standby with"):
    cluster.until(lambda: len(titled(nodes, where)) == count, "the standbys wait")
    return titled(nodes, "hot standby")


def assert_finished_by(standbys, folder):
    for rank in range(3):
        pid, *priority = map(int, (folder / f"last-{rank}").read_text().split())
        assert pid in standbys and priority == [os.nice(0), os.sched_getscheduler(0)]


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    with cluster_in(
        folder := tmp_path_factory.mktemp("plain"), workers=3, torchrun=True, loopback=True
    ) as cluster:
        assert cluster.start(0, "--standalone", "--local-addr", "127.0.0.1", nodes=1).wait() == 0
    return logs(folder)


def test_I19_standbys_on_three_nodes_follow_a_kill_and_with_the_spare_the_loss_of_node_0(
    tmp_path, plain
):
    for step in (4, 8):
        (tmp_path / f"hold-{step}").touch()
    with cluster_in(tmp_path, workers=1) as cluster:
        nodes = start_in_order(cluster, 4, "3:3", *flags(tmp_path))
        first = waiting(cluster, nodes, 12)
        os.kill(*titled(nodes, "(rank 1)"), signal.SIGKILL)
        cluster.until(lambda: len(titled(nodes, "(rank ") & first) == 3, "the promotion")
        (tmp_path / "hold-4").unlink()
        second = set(map(inner_pid, waiting(cluster, nodes, 12)))
        nodes[0].kill()
        (tmp_path / "hold-8").unlink()
        assert [node.wait() for node in nodes[1:]] == [0, 0, 0]
    assert_finished_by(second, tmp_path)
    assert logs(tmp_path) == plain


def test_the_other_standbys_stay_out_of_a_collective_while_rank_0_waits_before_its_tracker(
    tmp_path, plain
):
    (tmp_path / "hold-4").touch()
    with cluster_in(tmp_path, "tracker", workers=3, loopback=True) as cluster:
        node = cluster.start(0, *flags(tmp_path), nodes=1)
        # By then the barrier would have timed out.
        standbys = waiting(cluster, [node], 2, "for the other standbys")
        assert len(list(tmp_path.glob("tracker-*"))) == 1 and "train.py:21" in node.stderr
        priorities = {os.getpriority(os.PRIO_PROCESS, pid) for pid in (0, *standbys)}
        assert len(priorities) == 1, "with a lower one, a busy job would starve them"
        os.kill(*titled([node], "(rank 2)"), signal.SIGKILL)
        (tmp_path / "hold-4").unlink()
        assert node.wait() == 0
    assert_finished_by(standbys, tmp_path)
    assert logs(tmp_path) == plain
    assert node.stderr.count(", with a checkpoint") == 1, "a restart does not repeat the banner"


@pytest.mark.skipif(not os.access("/sys/fs/cgroup/memory", os.W_OK), reason="needs cgroups v1")
def test_I23_standbys_give_way_when_memory_runs_short_and_return_afterwards(tmp_path, plain):
    (tmp_path / "hold-4").touch()
    (tmp_path / "train.py").write_text(SCRIPT)
    with MemoryGroup() as memory:  # a warm launcher would be outside it
        job = Job(
            tmp_path,
            ["train.py", ".", "together"],
            attach=[*WARM, "--nproc-per-node=3", "--loops", "--standby=hot"],
            env={"UNBROKEN_HANG_TIMEOUT": "10m"},
        )
        job.wait_for(lambda: job.errors.count("a hot standby for") == 3, "the standbys wait")
        with memory.limited(300 << 20):
            job.wait_for(lambda: not job.standbys(), "the standbys give way")
        job.wait_for(job.standbys, "the standbys return")
        (tmp_path / "hold-4").unlink()
        assert job.finish().outcome["restarts"] == 0
    assert logs(tmp_path) == plain


@pytest.mark.parametrize("if_changed", ["", "continue"])
def test_I26_an_edit_after_the_standby_of_a_single_process_has_started_is_named_or_taken(
    tmp_path, if_changed
):
    script = SCRIPT.replace('("gloo")', '("gloo", store=dist.HashStore(), rank=0, world_size=1)')
    (tmp_path / "train.py").write_text(script)
    (tmp_path / "hold-4").touch()
    env = {"UNBROKEN_HANG_TIMEOUT": "10m", "UNBROKEN_IF_CHANGED": if_changed or None}
    job = Job(
        tmp_path,
        ["python", "train.py", ".", "alone"],
        attach=[*WARM, "--loops", "--standby", "hot"],
        env=env,
    )
    job.wait_for(lambda: "a hot standby for" in job.errors, "the standby waits")
    (tmp_path / "train.py").write_text(f"{script}print('edited')\n")
    titles = {one: " ".join(one.cmdline()) for one in psutil.Process(job.process.pid).children()}
    next(one for one, title in titles.items() if "train.py . alone" in title).kill()
    (tmp_path / "hold-4").unlink()
    assert ("edited" in job.finish().output) == bool(
        if_changed
    ) and "train.py has changed" in job.errors
    (standby,) = (one.pid for one, title in titles.items() if "hot standby" in title)
    assert (int((tmp_path / "last-0").read_text().split()[0]) == standby) == (not if_changed)


def test_I27_standbys_of_three_ranks_clear_a_table_only_as_workers(tmp_path, plain):
    (tmp_path / "hold-4").touch()
    with cluster_in(tmp_path, "table", workers=3) as cluster:
        nodes = [
            cluster.start(0, "--standalone", "--local-addr", "127.0.0.1", *flags(tmp_path), nodes=1)
        ]
        standbys = set(map(inner_pid, waiting(cluster, nodes, 3, "hot standby before it changes")))
        (worker,) = titled(nodes, "(rank 1)")
        assert owner_of_table(tmp_path) == inner_pid(worker)
        os.kill(worker, signal.SIGKILL)
        (tmp_path / "hold-4").unlink()
        assert nodes[0].wait() == 0
    assert_finished_by(standbys, tmp_path)
    assert logs(tmp_path) == plain


def owner_of_table(folder):
    with contextlib.closing(sqlite3.connect(folder / "1.db")) as base:
        return base.execute("select * from owner").fetchone()[0]
