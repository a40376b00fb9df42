"""The ledger of a folder that records only checkpoints, whose generations open with their first
save.
"""

from array import array

import pytest

from unbroken.core.journal.records import EventRecord, Generation
from unbroken.reporting.attempt import Attempt
from unbroken.reporting.ledger import account


def saves(number, base, times_s):
    generation = Generation(
        number=number, parent=number - 1 if number else None, base_step=base, nonce="", world_size=2
    )
    return Attempt(
        generation,
        min(times_s.values()),
        steps=array("q", times_s),
        ends_s=array("d", times_s.values()),
    )


@pytest.mark.parametrize(
    ("events", "cause"),
    [({"recovery": EventRecord(name="recovery", step=200)}, "restart"), ({}, "queueing")],
)
@pytest.mark.parametrize(
    "later", [{300: 1230}, {300: 1230, 400: 1330}], ids=["one save", "two saves"]
)
def test_the_steps_before_the_first_save_after_a_restart_are_productive(events, cause, later):
    after = saves(1, 200, later)
    after.events = events
    ledger = account([saves(0, 0, {100: 1000, 200: 1100}), after], per_step=False)
    assert {name: seconds for name, seconds in ledger.lost_s.items() if seconds} == {cause: 30}
    assert ledger.productive_s == ledger.wall_s - 30
