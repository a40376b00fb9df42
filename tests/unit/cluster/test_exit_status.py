"""The exit code of a launch, and which programs of a script start again."""

import signal

import pytest

from unbroken.cluster.exit_status import EndFacts, ExitStatus, exit_status
from unbroken.cluster.pool.placeholders import Placeholder, is_restarted
from unbroken.worker.attached_link import Exited, Starting

DONE = ExitStatus(0, "done")
GAVE_UP = ExitStatus(5, "gave up")
TERM = signal.SIGTERM
INSIDE = {"has_inner_launcher": True}


@pytest.mark.parametrize(
    ("facts", "code", "end_signal"),
    [
        ({}, 0, None),
        ({"leader": GAVE_UP, "script_code": 1, "skipped": "x"}, 5, None),
        ({"script_code": 7, "skipped": "x"}, 7, None),
        ({"script_code": -9}, 137, None),
        ({"skipped": "x"}, 4, None),
        ({"cut_short": "x"}, 4, None),
        ({"end_signal": TERM, "skipped": "x"}, 0, "SIGTERM"),
        ({"end_signal": TERM, "stop_is_failure": True}, 143, "SIGTERM"),
        ({"end_signal": TERM, "leader": None}, 143, "SIGTERM"),
        ({"end_signal": TERM, "leader": GAVE_UP}, 5, "SIGTERM"),
        (INSIDE, 1, None),
        (INSIDE | {"script_code": -9}, 137, None),
        (INSIDE | {"inner": GAVE_UP}, 5, None),
        (INSIDE | {"inner": DONE, "script_code": 7}, 7, None),
        (INSIDE | {"inner": DONE, "end_signal": TERM}, 143, "SIGTERM"),
        (INSIDE | {"inner": ExitStatus(0, "", "SIGTERM"), "script_code": 143}, 0, "SIGTERM"),
        (INSIDE | {"inner": DONE, "skipped": "x"}, 4, None),
    ],
)
def test_the_exit_code_follows_from_the_facts(facts, code, end_signal):
    status = exit_status(EndFacts(**{"leader": DONE} | facts))
    assert (status.code, status.end_signal) == (code, end_signal)


@pytest.mark.parametrize(
    ("program", "has_trained", "code", "restarts"),
    [
        ({}, False, -9, False),
        ({}, False, 1, False),
        ({"is_expected": True}, False, -9, True),
        ({"is_expected": True}, False, 1, False),
        ({"is_expected": True, "codes": [-9, -9]}, False, -9, False),
        ({"is_expected": True, "has_stepped": True, "codes": [-9, -9]}, False, -9, True),
        ({"is_training": True}, True, 1, True),
        ({}, True, -9, True),
        ({}, True, 2, False),
    ],
)
def test_only_a_training_program_starts_again(program, has_trained, code, restarts):
    placeholder = Placeholder(Starting(["x.py"], {}), **program)
    facts = {"has_trained": has_trained, "has_error": False, "is_helper": False}
    assert is_restarted(placeholder, Exited(code), **facts) == restarts
