"""The log of a restart says what to do, if the restart alone may not be enough."""

import pytest

from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.restart_policy import Options, decide
from unbroken.diagnosis.causes import Cause, GiveUpReport, restart_line


def line(error, kind, *, is_first=True, expired=""):
    failure = Failure(at_s=0, codes=((1, 1),), rank=1, error=error, kind=kind, expired=expired)
    return restart_line(f"{failure.what}; restarting", failure, is_first=is_first)


def test_a_kill_needs_no_advice():
    assert line("SIGKILL", "unknown") == "rank 1 ended with SIGKILL; restarting"


def test_a_hang_has_its_remedy_and_not_the_watchdogs_exit_code():
    text = line("exit code 43: hang: Rank 1 is stuck", "hang", expired="hang_timeout")
    assert text.startswith("hang: Rank 1 is stuck; restarting") and "UNBROKEN_HANG_TIMEOUT" in text


def test_a_full_disk_asks_for_space_once_while_the_job_waits():
    assert "free space there" in line("No space left on device", "storage")
    assert "free space there" not in line("No space left on device", "storage", is_first=False)


def test_an_error_before_any_step_has_succeeded_is_not_blamed_on_a_sample():
    def remedy(kind, step):
        return Cause(kind=kind, step=step, error="ValueError", follows_data=True).remedy

    assert "that sample" in remedy("data", 90) and "SKIP_BAD_STEPS" in remedy("data", 90)
    assert "every batch" in remedy("data", 1) and "that sample" not in remedy("data", 1)
    assert "SKIP_BAD_STEPS" not in remedy("data", 1) + remedy("script", 1)


def last_words(steps, moment, **options):
    error = {"error": "exit code 1: OutOfMemoryError", "kind": "device_memory", "line": "a.py:9"}
    history = [
        Failure(at_s=0, codes=((0, 1),), rank=0, step=step, moment=moment, **error)
        for step in steps
    ]
    verdict = decide(0, history, Options(**options))
    assert verdict.decision == "stop"
    gave_up = GiveUpReport.of(verdict.reason, verdict.applied_to(history[-1]), "n1")
    return f"{gave_up.text} {gave_up.remedy}"


def test_an_error_between_steps_is_not_blamed_on_the_next_one():
    text = last_words([13] * 3, "between_steps")
    assert "the code after step 12 failed 3 times" in text and "a.py:9 after step 12" in text
    assert "step 13" not in text and "in the evaluation" in text


@pytest.mark.parametrize(
    ("steps", "moment", "options", "is_advised"),
    [
        ([13] * 3, "computing", {}, True),
        ([13] * 3, "after_update", {}, False),
        ([13] * 3, "between_steps", {}, False),
        ([13] * 3, "", {}, False),
        ([13, 17, 15], "computing", {"max_restarts": 2}, False),
    ],
)
def test_I22_skipping_is_advised_only_for_an_error_that_follows_the_data(
    steps, moment, options, is_advised
):
    assert ("SKIP_BAD_STEPS" in last_words(steps, moment, **options)) == is_advised
