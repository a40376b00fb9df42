"""The warning that a final commit would not fit in the grace period."""

import re

import pytest

from unbroken.core.protocol.messages import Committed
from unbroken.training.session.grace import GraceCheck
from unbroken.training.timing import Timings


def review(seconds):
    """Train with steps of 2 s."""
    check, timings = GraceCheck(), Timings()
    timings.stalls_s.append(0.5)
    for end_s in (60, 62, 64, 66, 68, 70):
        timings.ends_s.append(end_s)
        check.review(
            Committed(step=9, generation=0, milestone=False, state_root="", seconds=seconds),
            timings,
        )


@pytest.mark.parametrize(("seconds", "warnings"), [(22.0, 0), (23.0, 1)])
def test_the_step_the_snapshot_and_the_write_must_fit(capsys, seconds, warnings):
    review(seconds)
    assert capsys.readouterr().err.count("the grace period is 25 s") == warnings


def test_the_remedy_ends_the_warning(capsys, monkeypatch):
    review(60.0)
    monkeypatch.setenv(*re.search(r"Set (\w+)=(\d+)", capsys.readouterr().err).groups())
    review(60.0)
    assert capsys.readouterr().err == ""
