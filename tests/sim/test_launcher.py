"""The launcher's loop on one node and on several: restarts, budgets, stop signals, evictions and
replacements.
"""

import errno
import signal
from collections import Counter

import pytest

from tests.rigs.simulated_job import simulated, ticks
from unbroken.cluster.launcher.progress import Progress
from unbroken.core.errors import Refused
from unbroken.core.limits import STAY_S
from unbroken.core.restarts.restart_policy import RELEASE_S
from unbroken.worker.link import Ask, Opened, tell

pytestmark = pytest.mark.usefixtures("runtime")

KILLED = -signal.SIGKILL
ONE, TWO = ("--nproc-per-node 4", "a"), ("--nnodes 2 --nproc-per-node 2", "ab")
both_sizes = pytest.mark.parametrize(("flags", "names"), [ONE, TWO], ids=["one node", "two nodes"])


def starts(job):
    """How many processes each rank has had."""
    return [count for _, count in sorted(Counter(worker.rank for worker in job.workers).items())]


def said(job, name="a"):
    return "\n".join(job.launchers[name].said)


def until_signalled(worker):
    worker.handles_signals = True
    while not worker.signals:
        yield


def test_uneven_nodes_count_their_ranks_within_each_role(tmp_path):
    with simulated(tmp_path, lambda worker: ticks(4), "--nnodes 3 --nproc-per-node 2", "a") as job:
        job.launchers["a"].set(role="trainer")
        for name, role, workers in (("b", "reader", 1), ("c", "trainer", 3)):
            job.add(name)
            job.launchers[name].set(role=role, workers=workers)
        assert job.finish().exit_code == 0
    names = ("ROLE_RANK", "ROLE_WORLD_SIZE", "LOCAL_WORLD_SIZE", "WORLD_SIZE")
    assert ["".join(one.env[name] for name in names) for one in job.started(0)] == [
        "0526",
        "1526",
        "0116",
        "2536",
        "3536",
        "4536",
    ]


@both_sizes
def test_a_death_restarts_all_workers_on_a_new_store(tmp_path, flags, names):
    def script(worker):
        yield from ticks(12 if worker.rank == 3 or worker.attempt else 1000)
        return KILLED if worker.attempt == 0 else 0

    with simulated(tmp_path, script, flags, names) as job:
        assert job.finish().exit_code == 0
    assert starts(job) == [2] * 4
    assert [
        len({worker.env["MASTER_PORT"] for worker in some})
        for some in (job.started(0), job.started(1), job.workers)
    ] == [1, 1, 2]
    assert [(one.env["RANK"], one.env["WORLD_SIZE"]) for one in job.started(1)] == [
        (rank, "4") for rank in "0123"
    ]
    for node in job.launchers.values():
        assert [(failure.rank, failure.error) for failure in node.launcher.history] == [
            (3, "SIGKILL")
        ]
    assert ("node 1 (host-b): rank 3" in said(job)) == (names == "ab")
    assert ("UNBROKEN_ROUND" in job.workers[0].env) == (names == "ab")


@both_sizes
def test_workers_learn_when_training_stopped_although_a_restart_has_failed_too(
    tmp_path, flags, names
):
    told = []

    def script(worker):
        if worker.rank == 0:
            told.append(tell(Ask()).failed_s)
        yield from ticks(12 if worker.rank == 3 or worker.attempt == 2 else 1000)
        return KILLED if worker.attempt < 2 else 0

    with simulated(tmp_path, script, flags, names) as job:
        assert job.finish().exit_code == 0
    assert told[0] is None and told[1] == told[2] is not None


@both_sizes
def test_the_budget_belongs_to_the_job_not_to_a_rank(tmp_path, flags, names):
    def script(worker):
        yield from ticks(12 if worker.rank == worker.attempt else 1000)
        return 7

    with simulated(tmp_path, script, f"{flags} --max-restarts 3", names) as job:
        end = job.finish()
    assert (end.exit_code, starts(job)) == (5, [4] * 4) and "3 restarts in" in end.reason


@both_sizes
def test_a_rank_that_ends_early_is_no_failure(tmp_path, flags, names):
    with simulated(tmp_path, lambda worker: ticks(20 * worker.rank), flags, names) as job:
        assert job.finish().exit_code == 0
    assert [worker.code for worker in job.workers] == [0] * 4


@both_sizes
@pytest.mark.parametrize("code", [3, 4])
def test_a_final_exit_code_is_kept_and_not_tried_again(tmp_path, flags, names, code):
    def script(worker):
        yield from ticks(12 if worker.rank == 2 else 1000)
        return code

    with simulated(tmp_path, script, flags, names) as job:
        assert (job.finish().exit_code, starts(job)) == (code, [1] * 4)


@pytest.mark.parametrize(
    ("errors", "code", "attempts"),
    [
        ([ValueError, ValueError], 1, 1),
        ([ValueError, None], 5, 3),
        ([ValueError, OSError], 5, 3),
        ([RuntimeError, RuntimeError], 5, 3),
        ([Refused, None], 4, 1),
    ],
)
def test_only_a_mistake_that_every_rank_makes_is_not_tried_again(tmp_path, errors, code, attempts):
    def script(worker):
        yield from ticks(1 + 4 * worker.rank if errors[worker.rank] else 1000)
        raise errors[worker.rank]("x")

    with simulated(tmp_path, script, "--nproc-per-node 2") as job:
        assert (job.finish().exit_code, starts(job)) == (code, [attempts] * 2)


def test_a_mistake_may_not_recur_if_the_progress_of_an_open_run_is_unknown(tmp_path):
    def script(worker):
        yield
        tell(Opened(str(tmp_path / "no agent"), "main", 0, worker.attempt))
        if worker.attempt == 0:
            raise ValueError("x")

    with simulated(tmp_path, script, "--nproc-per-node 2") as job:
        assert (job.finish().exit_code, starts(job)) == (0, [2, 2])


@pytest.mark.parametrize(
    ("sent", "got"), [("SIGTERM", "SIGTERM"), ("SIGUSR1", "SIGUSR1"), ("SIGINT", "SIGTERM")]
)
def test_a_stop_request_reaches_every_worker_and_is_a_success_if_they_finish(tmp_path, sent, got):
    with simulated(tmp_path, until_signalled, "--nproc-per-node 3") as job:
        job.launchers["a"].signal(signal.Signals[sent])
        assert job.finish(2).exit_code == 0
    assert [worker.signals for worker in job.workers] == [[signal.Signals[got]]] * 3


@pytest.mark.parametrize(("second", "ends_early"), [(signal.SIGTERM, False), (signal.SIGINT, True)])
def test_workers_that_do_not_end_are_killed_after_the_grace_or_a_second_interrupt(
    tmp_path, second, ends_early
):
    def script(worker):
        worker.handles_signals = True
        yield from ticks()

    with simulated(tmp_path, script, "--nproc-per-node 2") as job:
        job.launchers["a"].signal(second)
        job.run(5)
        job.launchers["a"].signal(second)
        job.run(19)
        assert (job.launchers["a"].end is not None) == ends_early
        assert job.finish(3).exit_code == 128 + second
    assert [worker.code for worker in job.workers] == [KILLED] * 2


def test_a_worker_that_dies_of_sigterm_stops_the_job_on_request(tmp_path):
    with simulated(
        tmp_path,
        lambda worker: until_signalled(worker) if worker.rank else ticks(),
        "--nproc-per-node 2 --rdzv-conf on_signal=stop",
    ) as job:
        job.workers[0].send(signal.SIGTERM)
        assert job.finish(2).exit_code == 128 + signal.SIGTERM
    assert [worker.code for worker in job.workers] == [-signal.SIGTERM, 0]


def fails_on(node, device):
    def script(worker):
        is_faulty = (worker.node.name, worker.device) == (node, device)
        yield from ticks(12 if is_faulty else 24)
        return KILLED if is_faulty else 0

    return script


@pytest.mark.parametrize(
    ("flags", "names", "devices", "after"),
    [
        ("--nproc-per-node 3", "a", "w,x,y,z", "wzy"),
        ("--nproc-per-node 1:3", "a", "w,x,y", "wy"),
        ("--nnodes 2 --nproc-per-node 2", "ab", "w,x,y", "wxwy"),
        ("--nnodes 3 --nproc-per-node 1:2", "abc", "w,x", "wxwxw"),
    ],
)
def test_a_device_that_fails_twice_is_left_out_on_its_own_node(
    tmp_path, flags, names, devices, after
):
    with simulated(
        tmp_path,
        fails_on(names[-1], "x"),
        f"{flags} --max-restarts 1",
        names,
        {"CUDA_VISIBLE_DEVICES": devices},
    ) as job:
        assert job.finish().exit_code == 0
    last = job.started(2)
    assert "".join(worker.device for worker in last) == after
    assert [(worker.rank, worker.env["WORLD_SIZE"]) for worker in last] == [
        (rank, str(len(after))) for rank in range(len(after))
    ]
    for node in job.launchers.values():
        assert [str(failure.move.part) for failure in node.launcher.history if failure.evicted] == [
            f"device x of host-{names[-1]}"
        ]


def test_each_node_has_its_own_spare_devices(tmp_path):
    def script(worker):
        return fails_on("a" if worker.attempt < 2 else "b", "x")(worker)

    with simulated(tmp_path, script, TWO[0], "ab", {"CUDA_VISIBLE_DEVICES": "w,x,y"}) as job:
        assert job.finish().exit_code == 0
    assert "".join(worker.device for worker in job.started(4)) == "wywy"


@both_sizes
def test_a_device_that_nothing_can_replace_is_named_when_the_job_stops(tmp_path, flags, names):
    def script(worker):
        yield from ticks(12)
        if (worker.node.name, worker.device) == ("a", "x"):
            raise RuntimeError("words that nobody knows")
        yield from ticks(24)

    devices = {"CUDA_VISIBLE_DEVICES": "w,x" if names == "ab" else "w,x,y,z"}
    with simulated(tmp_path, script, flags, names, devices) as job:
        end = job.finish()
    assert (
        end.exit_code == 5
        and "device x of host-a is at fault" in end.reason
        and "nothing can take its place" in end.reason
    )
    assert [worker.env["LOCAL_RANK"] for worker in job.started(2)] == [
        worker.env["LOCAL_RANK"] for worker in job.started(0)
    ]


@both_sizes
def test_a_bug_that_one_rank_always_meets_first_is_no_parts_fault(tmp_path, flags, names):
    def script(worker):
        yield from ticks(12 if (worker.node.name, worker.device) == ("a", "x") else 15)
        raise RuntimeError("wrong shape")

    with simulated(tmp_path, script, flags, names, {"CUDA_VISIBLE_DEVICES": "w,x,y,z,v"}) as job:
        assert "failed 3 times before any step" in job.finish().reason
    assert [worker.device for worker in job.started(2)] == [
        worker.device for worker in job.started(0)
    ]


@both_sizes
def test_a_script_without_a_run_outlasts_an_outage(tmp_path, flags, names):
    def script(worker):
        yield from ticks(4)
        if worker.rank == 1 and worker.node.world.now_s < 100:
            raise OSError(errno.ESTALE, "Stale file handle", "/data/shard")
        yield from ticks(8)

    with simulated(tmp_path, script, f"{flags} --max-restarts 1", names) as job:
        job.run(50)
        assert (
            job.launchers["a"].launcher._around.launches.launch.board.waiting.subject == "storage"
        )
        assert job.finish().exit_code == 0
    assert 10 < starts(job)[0] < 25


def survivor(worker, answer_after=1):
    """Answer notices as `Run` does, and finish once the test says so."""
    yield from ticks(4 if worker.env["UNBROKEN_REPLACED"] else 0)
    worker.report("stays")
    while not getattr(worker.node.world, "is_done", False):
        if worker.notices:
            notice, worker.notices = worker.notices[-1], []
            yield from ticks(answer_after)
            worker.report("stays", notice.attempt)
        yield


def finish(job):
    job.run(5)
    job.is_done = True
    return job.finish().exit_code


@both_sizes
def test_only_the_dead_rank_gets_a_new_process(tmp_path, flags, names):
    with simulated(tmp_path, survivor, f"{flags} --survivors stay", names) as job:
        for rank in (3, 0):
            job.run(5)
            job.started(0)[rank].kill()
        assert finish(job) == 0
    assert starts(job) == [2, 1, 1, 2]
    assert "rank 3 started again" in said(job) and "rank 0 started again" in said(job)


@both_sizes
def test_all_restart_if_one_survivor_cannot_stay(tmp_path, flags, names):
    with simulated(tmp_path, survivor, f"{flags} --survivors stay", names) as job:
        job.run(3)
        job.started(0)[1].report("leaves")
        job.started(0)[3].kill()
        assert finish(job) == 0
    assert starts(job) == [2] * 4


def test_I11_a_survivor_that_does_not_notice_is_not_waited_for_without_end(tmp_path):
    with simulated(
        tmp_path,
        lambda worker: survivor(worker, 1000 if worker.rank == 1 else 1),
        f"{ONE[0]} --survivors stay",
    ) as job:
        job.workers[3].kill()
        job.run(STAY_S)
        assert starts(job) == [1, 1, 1, 2]
        assert finish(job) == 0
    assert starts(job) == [2, 2, 2, 3] and "local ranks 1 did not rejoin" in said(job)
    assert len(job.launchers["a"].launcher.history) == 1, "the second restart is no failure"


def test_the_join_has_no_deadline_but_does_not_wait_for_survivors_that_have_finished(tmp_path):
    def script(worker):
        return ticks() if worker.env["UNBROKEN_REPLACED"] else survivor(worker)

    with simulated(tmp_path, script, f"{ONE[0]} --survivors stay") as job:
        job.workers[3].kill()
        job.run(2 * STAY_S)
        assert starts(job) == [1, 1, 1, 2]
        assert finish(job) == 0
    assert starts(job) == [
        2,
        2,
        2,
        3,
    ] and "a worker has finished before the replacement could join" in said(job)


@pytest.mark.parametrize(
    ("policy", "state", "expected"),
    [
        ("barrier", None, [2, 2, 2, 3]),
        ("barrier", "joining", [2, 2, 2, 3]),
        ("async", "joining", [2, 2, 2, 3]),
        ("async", None, [1, 1, 2, 3]),
        ("shadow", "stays", [1, 1, 2, 3]),
    ],
)
def test_a_further_loss_overtakes_a_replacement_only_if_the_survivors_train_on(
    tmp_path, policy, state, expected
):
    with simulated(tmp_path, survivor, f"{ONE[0]} --survivors stay --policy {policy}") as job:
        job.workers[3].kill()
        job.run(job.tick_s)
        if state:
            job.workers[0].report(state, 1)
        job.workers[2].kill()
        assert finish(job) == 0
    assert starts(job) == expected
    assert [failure.rank for failure in job.launchers["a"].launcher.history] == [3, 2]


def test_a_survivor_that_reports_the_failed_collective_late_does_not_cancel_the_replacement(
    tmp_path,
):
    with simulated(tmp_path, survivor, f"{ONE[0]} --policy async") as job:
        job.workers[3].kill()
        job.run(job.tick_s)
        job.workers[0].report("stalled", 1)
        assert finish(job) == 0
    assert starts(job) == [1, 1, 1, 2]


def test_a_request_to_stop_during_a_replacement_ends_at_once_because_nobody_has_a_step_to_finish(
    tmp_path,
):
    with simulated(tmp_path, survivor, f"{ONE[0]} --survivors stay") as job:
        for worker in job.workers:
            worker.handles_signals = True
        job.workers[3].kill()
        job.run(job.tick_s)
        job.launchers["a"].signal(signal.SIGTERM)
        assert job.finish(2).exit_code == 128 + signal.SIGTERM


@pytest.mark.parametrize(("survivors", "expected"), [("restart", [2] * 4), ("stay", [1, 1, 2, 2])])
def test_a_spare_gets_the_ranks_of_a_lost_node(tmp_path, survivors, expected):
    def script(worker):
        return survivor(worker) if survivors == "stay" else ticks(40)

    with simulated(
        tmp_path, script, f"--nnodes 2:2 --nproc-per-node 2 --survivors {survivors}", "abc"
    ) as job:
        job.run(3)
        job.exited.add("b")
        assert finish(job) == 0
    assert starts(job) == expected
    assert [worker.rank for worker in job.workers if worker.node.name == "c"] == [2, 3]


@pytest.mark.parametrize("lost", "ab")
def test_I20_a_spare_is_not_charged_with_the_loss_of_the_node_whose_ranks_it_got(tmp_path, lost):
    with simulated(
        tmp_path,
        lambda worker: ticks(40 if worker.attempt > 1 else 10_000),
        "--nnodes 2:2 --nproc-per-node 1",
        "abc",
    ) as job:
        job.run(3)
        job.exited.add(lost)
        job.run(60)
        next(worker for worker in job.started(1) if worker.node.name == "c").kill()
        assert finish(job) == 0
    assert [failure.is_node_lost for failure in job.launchers["c"].launcher.history] == [False]


def test_a_node_whose_workers_outlive_the_watchdog_and_sigkill_is_evicted(tmp_path):
    with simulated(
        tmp_path,
        lambda worker: ticks(40 if worker.attempt else 10_000),
        "--nnodes 2:2 --nproc-per-node 1",
        "abc",
    ) as job:
        job.run(3)
        node = job.launchers["b"]
        node.monitor.progress = lambda: Progress(
            generation=0, applied=7, hang="Rank 1 is stuck.", hanging=1
        )
        node.pool.leftovers.processes = lambda: [1]
        assert job.finish(RELEASE_S + 120).exit_code == 0
    assert [worker.node.name for worker in job.started(1)] == [
        "a",
        "c",
    ] and "host-b is evicted" in said(job)
