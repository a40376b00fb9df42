"""The exit code of a launch."""

import signal

import pytest

from unbroken.cluster.attached.state import Verdict
from unbroken.cluster.exit_status import EndFacts, ExitStatus, exit_status

DONE = ExitStatus(0, "done")
GAVE_UP = ExitStatus(5, "gave up")
TERM = signal.SIGTERM
INSIDE = {"is_delegated": True}


@pytest.mark.parametrize(
    ("facts", "code", "end_signal"),
    [
        ({}, 0, None),
        ({"leader": GAVE_UP, "script_code": 1, "left_out": "x"}, 5, None),
        ({"script_code": 7, "left_out": "x"}, 7, None),
        ({"script_code": -9}, 137, None),
        ({"left_out": "x"}, 4, None),
        ({"end_signal": TERM, "left_out": "x"}, 0, "SIGTERM"),
        ({"end_signal": TERM, "stop_is_failure": True}, 143, "SIGTERM"),
        ({"end_signal": TERM, "leader": None}, 143, "SIGTERM"),
        ({"end_signal": TERM, "leader": GAVE_UP}, 5, "SIGTERM"),
        (INSIDE, 1, None),
        (INSIDE | {"script_code": -9}, 137, None),
        (INSIDE | {"inner": GAVE_UP}, 5, None),
        (INSIDE | {"inner": DONE, "script_code": 7}, 7, None),
        (INSIDE | {"inner": DONE, "end_signal": TERM}, 143, "SIGTERM"),
        (INSIDE | {"inner": ExitStatus(0, "", "SIGTERM"), "script_code": 143}, 0, "SIGTERM"),
        (INSIDE | {"inner": DONE, "left_out": "x"}, 4, None),
        (INSIDE | {"inner": DONE, "awaited": "x"}, 4, None),
    ],
)
def test_the_exit_code_follows_from_the_facts(facts, code, end_signal):
    facts = dict(facts)
    verdict = Verdict(
        **{name: facts.pop(name) for name in Verdict.__struct_fields__ & facts.keys()}
    )
    status = exit_status(EndFacts(**{"leader": DONE, "verdict": verdict} | facts))
    assert (status.code, status.end_signal) == (code, end_signal)


@pytest.mark.parametrize("has_run", [False, True])
def test_a_script_that_fails_after_it_has_skipped_a_training_is_told_so(has_run):
    verdict, skipped = Verdict(script_code=1), "the run in x was not opened"
    status = exit_status(EndFacts(leader=DONE, verdict=verdict, has_run=has_run, left_out=skipped))
    assert status == ExitStatus(1, f"the command ended with exit code 1, and {skipped}")
