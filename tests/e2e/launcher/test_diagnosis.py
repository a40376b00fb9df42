"""Hangs and errors of real ranks are named alike wherever a user looks."""

import json
import shlex
import sys

import pytest

import unbroken
from tests.rigs import diagnosis
from tests.rigs.commands import run_command
from tests.rigs.journals import events
from tests.rigs.launched import TRAINING_SCRIPT, WARM, launched
from tests.rigs.waiting import wait_until
from unbroken.core.ports import SystemClock
from unbroken.web.concerns import concerns_of
from unbroken.web.watcher import Options, Watcher

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    "job",
    [
        diagnosis.Job("ddp", 3, 1, [("forward", 1), ("larger collective", 1), ("logging", 1)]),
        diagnosis.Job(
            "fsdp2",
            4,
            2,
            [("backward", 3), ("extra collective", 2), ("frozen", 0), ("exception", 3)],
        ),
        diagnosis.Job("trainer", 3, 1, [("loader", 2), ("logging", 1), ("missing collective", 0)]),
        diagnosis.Job("loops", 3, 1, [("exception", 1)]),
    ],
    ids=lambda job: job.stack,
)
@pytest.mark.deadline
def test_I20_the_rank_and_line_are_named_and_no_device_is_evicted(tmp_path, job):
    outcome = job.run(tmp_path)
    assert (outcome["exit_code"], outcome["evicted"]) == (0, []), outcome
    assert job.misnamed(tmp_path, outcome["failures"]) == []
    assert unbroken.open(tmp_path / "run").certify().certified


@pytest.mark.deadline
def test_a_script_whose_loop_is_not_found_has_its_error_and_its_hang_named(tmp_path):
    job = diagnosis.Job("not found", 3, 1, [("exception", 1), ("forward", 2)])
    outcome = job.run(tmp_path)
    assert (outcome["exit_code"], outcome["evicted"]) == (0, []), outcome
    assert job.misnamed(tmp_path, outcome["failures"]) == []
    assert "this loop has no trainer to attach to" in (tmp_path / "err0").read_text()


def shown_everywhere(job, folder):
    """Return the cause that the launcher has given up on, after checking that all views agree."""
    wait_until(lambda: "gave up" in run_command("report", folder).stdout, "the journal's last line")
    view = Watcher(str(folder), Options(), SystemClock()).update()
    gave_up = view.status.gave_up
    words = f"{gave_up.cause.text} {gave_up.remedy}"
    (concern,) = concerns_of(view, [], view.read_s)
    assert words in f"{concern.text} {concern.remedy}"
    assert words in job.stderr
    assert words in run_command("report", folder).stdout
    assert words in json.loads((job.folder / "alert").read_text())["text"]
    assert len(view.history.ledger.failures) == 3
    return gave_up.cause


def alerts_to(folder):
    return {
        "UNBROKEN_HEALTH_NOTIFY": shlex.join(
            [sys.executable, "-c", f"open({str(folder / 'alert')!r}, 'w').write(input())"]
        )
    }


def test_an_error_that_repeats_is_printed_once_and_shown_everywhere(tmp_path):
    fail = "def fail(step):\n    if (step, RANK) == (13, 1): {}['dog']\n"
    with launched(
        tmp_path, fail + TRAINING_SCRIPT, *WARM, "--nproc-per-node", "3", env=alerts_to(tmp_path)
    ) as job:
        assert job.wait(180) == 5, job.stderr
        cause = shown_everywhere(job, tmp_path / "run")
        assert (cause.kind, cause.rank, cause.step, cause.error) == (
            "script",
            1,
            13,
            "KeyError: 'dog'",
        )
        assert cause.node and cause.batch and cause.line.endswith("(fail)")
        assert job.stderr.count("Traceback") == 1
    assert cause.text in run_command("status", tmp_path / "run").stdout
    assert [event.facts["cause"]["line"] for event in events(tmp_path / "run", "recovery")] == [
        cause.line
    ] * 2
    assert unbroken.open(str(tmp_path / "run")).verify().ok


@pytest.mark.deadline
def test_a_script_that_only_uses_the_launcher_has_its_hang_named_at_the_timeout(tmp_path):
    script = """
import datetime, torch.distributed as dist
dist.init_process_group("gloo")
group = dist.new_group(timeout=datetime.timedelta(seconds=3))
def fetch_shard():
    time.sleep(600 * (RANK == 1))
fetch_shard()
dist.barrier(group)
"""
    flags = (*WARM, "--nproc-per-node", "3", "--log-dir", str(tmp_path / "logs"))
    with launched(tmp_path, script, *flags, env=alerts_to(tmp_path)) as job:
        assert job.wait(180) == 5, job.stderr
        cause = shown_everywhere(job, tmp_path / "logs")
    assert (cause.kind, cause.rank) == ("hang", 1)
    assert cause.text.endswith("(fetch_shard). Ranks 0 and 2 wait for it in barrier.")


@pytest.mark.deadline
def test_status_says_who_is_late_while_the_job_runs(tmp_path):
    fail = (
        "def fail(step):\n    if (step, RANK) == (1, 1): wait_for(lambda: os.path.exists(FOLDER + "
        "'/go'), 120)\n"
    )
    folder = tmp_path / "run"
    with launched(
        tmp_path,
        fail + TRAINING_SCRIPT,
        *WARM,
        "--nproc-per-node",
        "3",
        env={"UNBROKEN_HANG_TIMEOUT": "3s"},
    ) as job:
        wait_until(
            lambda: "Ranks 0 and 2 wait for it" in run_command("status", folder).stdout,
            "the late rank",
            90,
            every_s=0.5,
        )
        (tmp_path / "go").touch()
        assert job.wait(180) == 0, job.stderr
        assert job.outcome()["restarts"] == 0
    assert "last step " in run_command("status", folder).stdout
