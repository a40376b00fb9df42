"""A generation that began while training went on belongs to the attempt before it."""

from unbroken.reporting.attempt import Attempt
from unbroken.reporting.timeline import _extend


def test_its_spikes_and_outages_are_kept():
    first = Attempt(None, recurring=["early"], links_down={3: "first"})
    first.steps.append(5)
    _extend(first, Attempt(None, recurring=["late"], links_down={9: "second"}))
    assert (first.recurring, first.links_down) == (["early", "late"], {3: "first", 9: "second"})
