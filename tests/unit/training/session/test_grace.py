"""The warning that a final commit would not fit in the grace period."""

import re

import pytest
import torch

from unbroken.core.messages import Committed
from unbroken.state.flatten import flatten
from unbroken.training.session.grace import GraceCheck
from unbroken.training.timing import Timings

WEIGHTS = flatten(torch.zeros(10_000), "/w", kind="parameter")
FROZEN = flatten(torch.zeros(1_000_000), "/f", kind="frozen")


def review(items, *, step, seconds):
    """Train with steps of 2 s, and an optimizer that will triple the trained state."""
    check, timings = GraceCheck(), Timings()
    check.expect(items, 2 * WEIGHTS)
    timings.stalls_s.append(0.5)
    for end_s in (60, 62, 64, 66, 68, 70):
        timings.ends_s.append(end_s)
        check.review(
            Committed(step=step, generation=0, milestone=False, state_root="", seconds=seconds),
            timings,
        )


@pytest.mark.parametrize(
    ("items", "step", "seconds", "warnings"),
    [
        (WEIGHTS, 0, 7.0, 0),
        (WEIGHTS, 0, 8.0, 1),
        (WEIGHTS, 9, 8.0, 0),
        (WEIGHTS, 9, 23.0, 1),
        (WEIGHTS + FROZEN, 0, 60.0, 0),
    ],
)
def test_the_first_write_is_scaled_to_a_later_checkpoint(capsys, items, step, seconds, warnings):
    review(items, step=step, seconds=seconds)
    assert capsys.readouterr().err.count("the grace period is 25 s") == warnings


def test_the_remedy_ends_the_warning(capsys, monkeypatch):
    review(WEIGHTS, step=0, seconds=20.0)
    monkeypatch.setenv(*re.search(r"Set (\w+)=(\d+)", capsys.readouterr().err).groups())
    review(WEIGHTS, step=0, seconds=20.0)
    assert capsys.readouterr().err == ""
