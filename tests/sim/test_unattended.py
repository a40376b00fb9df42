"""What would need a person: hangs outside the loop, a signal to one worker, a lost mount, a full
log folder and a lack of memory.
"""

import errno
import inspect
import signal

import pytest
from torch.distributed import utils
from torch.distributed.elastic.multiprocessing.api import DefaultLogsSpecs
from torch.nn.parallel import DistributedDataParallel

from tests.rigs.simulated_job import simulated, ticks
from unbroken.cluster.launcher import idle_workers
from unbroken.cluster.launcher.progress import Progress, ProgressMonitor
from unbroken.core.errors import NoCheckpoint, Transient
from unbroken.core.host import mounts
from unbroken.core.restarts.step_down import StepDown, Suspect
from unbroken.diagnosis.evidence import Evidence, Sample, examine
from unbroken.diagnosis.stacks import Frame
from unbroken.store.tiers.disk import DiskTier
from unbroken.training.collectives.connection import new_group
from unbroken.worker.link import Blamed, Sampled, Staged, Suspected, tell
from unbroken.worker.stepped_down import step_downs

pytestmark = pytest.mark.usefixtures("runtime")

TWO = ("--nnodes 2 --nproc-per-node 2", "ab")
both_sizes = pytest.mark.parametrize(
    ("flags", "names"), [("--nproc-per-node 4", "a"), TWO], ids=["one node", "two nodes"]
)


@pytest.fixture
def cpu_s(monkeypatch):
    used = {}
    monkeypatch.setattr(idle_workers, "cpu_seconds", lambda pid: used.get(pid, 0.0))
    return used


def report(worker, message):
    worker.node.links.take(worker.pid, message)


def history(job):
    return [(failure.kind, failure.rank) for failure in job.launchers["a"].launcher.history]


def slow_restart(cpu_s, *, is_working=False, hang_timeout=0.0):
    """After a kill, rank 3 takes 200 s to start, while the others spin in a barrier."""

    def script(worker):
        until_s = worker.node.world.now_s + 200
        while worker.attempt == 1 and worker.node.world.now_s < until_s:
            if worker.rank != 3 or is_working:
                cpu_s[worker.pid] = worker.node.world.now_s
            report(
                worker,
                Sampled(
                    Evidence("stuck", "train.py:7")
                    if worker.rank == 3
                    else Evidence("waiting", waits_in="barrier")
                ),
            )
            yield
        report(worker, Staged("loop", hang_timeout))
        yield from ticks(12 if worker.attempt or worker.rank == 0 else 1000)
        return 0 if worker.attempt else -signal.SIGKILL

    return script


@both_sizes
def test_a_restart_that_hangs_is_shown_and_then_repeated(tmp_path, cpu_s, flags, names):
    with simulated(tmp_path, slow_restart(cpu_s), flags, names) as job:
        job.run(70)
        assert str(job.launchers["a"].meeting.peek().standstill.waiting).startswith(
            "waiting for rank 3 to start"
        )
        assert job.finish(70).exit_code == 0
    assert history(job) == [("unknown", 0), ("hang", 3)]
    assert job.launchers["a"].launcher.history[-1].line == "train.py:7"


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    "why", [{"is_working": True}, {"hang_timeout": None}, {"hang_timeout": 300.0}], ids=str
)
def test_I23_a_slow_restart_is_left_alone(tmp_path, cpu_s, why):
    with simulated(tmp_path, slow_restart(cpu_s, **why), *TWO) as job:
        assert job.finish(300).exit_code == 0
    assert history(job) == [("unknown", 0)]


def spinning_start(cpu_s, functions, starts_s):
    """Each rank uses a whole core in its function, for each attempt's time. The first is killed."""

    def script(worker):
        code = inspect.unwrap(functions[worker.rank]).__code__
        sample = Sample((Frame(code.co_filename, 1, code.co_name), Frame("train.py", 7, "main")))
        until_s = worker.node.world.now_s + starts_s[worker.attempt]
        while worker.node.world.now_s < until_s:
            cpu_s[worker.pid] = worker.node.world.now_s
            report(worker, Sampled(examine(sample, sample)))
            yield
        report(worker, Staged("loop"))
        yield from ticks(12 if worker.attempt or worker.rank == 0 else 1000)
        return 0 if worker.attempt else -signal.SIGKILL

    return script


CONNECTING = [
    utils._verify_param_shape_across_processes,
    utils._sync_params_and_buffers,
    DistributedDataParallel._distributed_broadcast_coalesced,
    new_group,
]


def test_a_restart_that_spins_while_it_connects_is_repeated(tmp_path, cpu_s):
    with simulated(tmp_path, spinning_start(cpu_s, CONNECTING, [0, 200, 0]), *TWO) as job:
        assert job.finish(300).exit_code == 0
    assert history(job) == [("unknown", 0), ("hang", -1)]


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize(
    ("functions", "starts_s"),
    [([*CONNECTING[:3], DistributedDataParallel.__init__], [0, 200]), (CONNECTING, [120, 200])],
    ids=["one rank computes", "connecting is always slow"],
)
def test_I23_a_healthy_set_up_that_spins_is_left_alone(tmp_path, cpu_s, functions, starts_s):
    with simulated(tmp_path, spinning_start(cpu_s, functions, starts_s), *TWO) as job:
        assert job.finish(400).exit_code == 0
    assert history(job) == [("unknown", 0)]


@both_sizes
def test_a_worker_that_cannot_exit_is_killed_and_keeps_its_exit_code(tmp_path, flags, names):
    def script(worker):
        report(worker, Staged("loop"))
        yield from ticks(12)
        report(worker, Staged("exit"))
        if worker.rank == 3:
            yield from ticks()

    with simulated(tmp_path, script, flags, names) as job:
        job.launchers["a"].monitor.send = (to_agent := []).append
        assert job.finish(130).exit_code == 0
    assert not to_agent, "the agent would tell `status` that the finished job still waits"
    assert len(job.workers) == 4
    assert "Rank 3 has reached the end of the script" in job.launchers[names[-1]].said[-1]


@both_sizes
@pytest.mark.parametrize(("env", "num_workers"), [({}, 8), ({"UNBROKEN_ON_SIGNAL": "stop"}, 4)])
def test_a_signal_to_one_worker_stops_the_job_only_on_request(
    tmp_path, flags, names, env, num_workers
):
    with simulated(tmp_path, lambda worker: ticks(100), flags, names, env) as job:
        job.run(5)
        job.started(0)[3].send(signal.SIGTERM)
        job.run(120)
    assert len(job.workers) == num_workers
    assert ("rank 3 got SIGTERM, so the job stops" in "".join(job.launchers[names[-1]].said)) == (
        bool(env)
    )


@pytest.fixture
def mounted(tmp_path, monkeypatch):
    """The kernel's table, with one file system."""
    points = {str(tmp_path / "shared")}
    monkeypatch.setattr(mounts, "_mounted", points.copy)
    monkeypatch.setattr(mounts.mounts, "_seen", frozenset(points))
    return points


def test_nothing_is_read_or_written_below_a_bare_mount_point(tmp_path, mounted):
    (tmp_path / "shared").mkdir()
    tier = DiskTier(str(tmp_path / "shared" / "run"))
    point = mounted.pop()
    for call in (
        lambda: tier.create("a/b", [b"x"]),
        lambda: tier.read("run.json"),
        lambda: tier.list(""),
    ):
        with pytest.raises(Transient, match="no longer mounted"):
            call()
    assert not list((tmp_path / "shared").iterdir())
    mounted.add(point)
    assert tier.create("a/b", [b"x"]) == 1


@pytest.mark.parametrize("kind", [FileNotFoundError, ValueError, NoCheckpoint])
def test_an_error_about_a_lost_mount_is_waited_out(tmp_path, mounted, kind):
    def script(worker):
        yield from ticks(8)
        if not mounted:
            raise kind(f"nothing at '{tmp_path}/shared/data'")

    with simulated(tmp_path, script, "") as job:
        point = mounted.pop()
        job.run(30)
        node = job.launchers["a"]
        assert (
            node.meeting.peek().waiting.error == f"the file system at {point} is no longer mounted"
        )
        assert node.links.launch.needed_mount == point
        mounted.add(point)
        assert job.finish().exit_code == 0


def test_an_error_of_a_restore_is_not_blamed_on_another_mount(tmp_path, mounted, monkeypatch):
    part = StepDown("value", "the callback Tally")
    opened_once = Progress(run="run", generation=0)
    monkeypatch.setattr(ProgressMonitor, "progress", lambda monitor: opened_once)

    def script(worker):
        if worker.attempt and part not in step_downs():
            tell(Suspected(Suspect(part=part), "no such count", ""))
            raise KeyError("no such count")
        yield from ticks(8)
        if not worker.attempt:
            raise RuntimeError("once")

    with simulated(tmp_path, script, "") as job:
        mounted.pop()
        assert job.finish().exit_code == 0
    assert [kind for kind, _ in history(job)] == 3 * ["script"]


def test_a_full_log_folder_neither_ends_the_launcher_nor_hides_errors(tmp_path, monkeypatch):
    reify = DefaultLogsSpecs.reify

    def refuse(specs, envs):
        if specs.root_log_dir.startswith(str(tmp_path)):
            raise OSError(errno.ENOSPC, "No space left on device")
        return reify(specs, envs)

    def script(worker):
        yield
        if not worker.attempt:
            raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(DefaultLogsSpecs, "reify", refuse)
    with simulated(tmp_path, script, "") as job:
        assert job.finish().exit_code == 0
    assert history(job) == [("storage", 0)]


def test_all_nodes_give_their_memory_back_after_one_has_run_out(tmp_path):
    def script(worker):
        yield from ticks(12 if worker.rank == 3 else 40)
        if not worker.node.links.launch.lacks_memory:
            raise MemoryError

    with simulated(tmp_path, script, *TWO) as job:
        assert job.finish().exit_code == 0
    assert history(job) == [("host_memory", 3)]


@pytest.mark.parametrize(("follows", "exit_code"), [("device", 0), ("data", 5)])
def test_a_nan_is_repeated_and_then_tried_on_another_device(tmp_path, follows, exit_code):
    def script(worker):
        is_hit = worker.device == "1" if follows == "device" else worker.rank == 1
        yield from ticks(8 if is_hit else 100)
        if is_hit:
            report(worker, Blamed(16))
            raise FloatingPointError("step 16: the loss is nan on rank 1")

    with simulated(
        tmp_path, script, "--nproc-per-node 3", env={"CUDA_VISIBLE_DEVICES": "0,1,2,3"}
    ) as job:
        assert job.finish().exit_code == exit_code
    assert [worker.device for worker in job.workers if worker.rank == 1] == ["1", "1", "3"]
    assert {failure.step for failure in job.launchers["a"].launcher.history} == {16}
