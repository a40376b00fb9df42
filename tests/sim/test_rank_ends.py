"""A failure names the rank that has failed first and its error, whatever its worker says."""

import json
import signal
from unittest import mock

import pytest

from tests.rigs.simulated_job import simulated, ticks
from unbroken.cluster.launcher.progress import Progress, ProgressMonitor
from unbroken.core.host.os import HANG_EXIT_CODE
from unbroken.diagnosis.causes import Cause
from unbroken.diagnosis.hangs import Late
from unbroken.worker.error_report import error_report
from unbroken.worker.link import Failing, RankExited, Staged

LOST = "[gloo/transport/tcp/pair.cc:544] Connection closed by peer [127.0.0.1]:1234"
KEY_ERROR = error_report(KeyError("label"), None)
CHILD = 7


def first_failure(folder, script, flags, names="a", progress=None):
    def first_attempt(worker):
        if worker.attempt == 0:
            return (yield from script(worker))

    with (
        mock.patch.object(ProgressMonitor, "progress", return_value=progress or Progress()),
        simulated(folder, first_attempt, flags, names) as job,
    ):
        assert job.finish().exit_code == 0
        return job.launchers["a"].launcher.history[0]


@pytest.mark.parametrize(
    ("flags", "names"), [("--nproc-per-node 3", "a"), ("--nnodes 3 --rdzv-endpoint a:1", "abc")]
)
@pytest.mark.parametrize("outcome", ["fatal", "caught", "withdrawn", "next loop"])
def test_a_rank_in_its_clean_up_is_blamed_for_the_peers_that_have_lost_it(
    tmp_path, flags, names, outcome
):
    def script(worker):
        take = worker.node.links.take
        if worker.rank == 1:
            take(worker.pid, Failing(1, KEY_ERROR, is_fatal=outcome != "caught"))
            later = {"withdrawn": Failing(1, ""), "next loop": Staged("loop")}
            if outcome in later:
                take(worker.pid, later[outcome])
        yield from ticks(2) if worker.rank == 0 else ticks()
        raise RuntimeError(LOST)

    failure = first_failure(tmp_path, script, flags, names)
    assert (failure.rank, failure.kind) == ((1, "script") if outcome == "fatal" else (0, "peer"))


@pytest.mark.parametrize(
    ("is_fatal", "verdict", "expected"),
    [
        (True, Late(kind="mismatch"), (1, "script")),
        (False, Late(kind="raised", rank=1), (1, "script")),
        (False, Late(kind="stuck", rank=2), (2, "hang")),
    ],
)
def test_a_hang_behind_an_exception_counts_as_that_exception(tmp_path, is_fatal, verdict, expected):
    def script(worker):
        if worker.rank == 1:
            worker.node.links.take(worker.pid, Failing(1, KEY_ERROR, is_fatal))
        yield
        return HANG_EXIT_CODE

    progress = Progress(generation=0, applied=4, hang="hang", hanging=verdict.rank, late=verdict)
    failure = first_failure(tmp_path, script, "--nproc-per-node 3", progress=progress)
    assert (failure.rank, failure.kind) == expected
    if failure.kind == "script":
        assert (failure.error, failure.codes) == ("exit code 1: KeyError: 'label'", ((1, 1),))


@pytest.mark.parametrize(
    ("end", "error"),
    [
        (Failing(2, KEY_ERROR), "exit code 1: KeyError: 'label'"),
        (RankExited(2, -signal.SIGKILL, CHILD), "SIGKILL"),
    ],
)
def test_a_rank_that_the_script_has_started_is_named_instead_of_its_parent(tmp_path, end, error):
    def script(worker):
        yield
        lost = error_report(RuntimeError(LOST), None)
        worker.node.links.take(CHILD + 1, Failing(0, lost, is_hearsay=True))
        worker.node.links.take(CHILD, end)
        raise RuntimeError("a child has failed")

    failure = first_failure(tmp_path, script, "--nproc-per-node 1")
    assert (failure.rank, failure.error) == (2, error)
    assert failure.is_from_outside == isinstance(end, RankExited)


def test_the_ranks_whole_report_counts(tmp_path):
    report = json.loads(KEY_ERROR)
    report["message"]["extraInfo"]["batch"] = "batch 3 of epoch 0"

    def script(worker):
        yield
        worker.node.links.take(CHILD, Failing(2, json.dumps(report)))
        return 1

    assert first_failure(tmp_path, script, "--nproc-per-node 1").batch == "batch 3 of epoch 0"


@pytest.mark.parametrize(("between", "when"), [((1,), "after step 8"), ((0,), "in step 9")])
def test_a_kill_between_two_steps_is_not_put_into_the_next(tmp_path, between, when):
    def script(worker):
        yield from ticks(1) if worker.rank == 1 else ticks()
        return -signal.SIGKILL

    progress = Progress(generation=0, applied=8, between_steps=between)
    failure = first_failure(tmp_path, script, "--nproc-per-node 2", progress=progress)
    assert when in Cause.of(failure, "").text
