"""A stream cut into stripes is the same at any number of ranks, from any step on."""

from __future__ import annotations

from itertools import islice

import pytest

from tests.rigs.stripes import UNITS, lives, stripes
from unbroken.core.errors import LayoutMismatch
from unbroken.core.order.ledger import check_same
from unbroken.training.run_loop.data.loader import as_source
from unbroken.training.run_loop.data.stripes import Stripes


@pytest.mark.long
def test_I7_a_stream_goes_on_at_any_number_of_ranks() -> None:
    whole = lives((1, 30))
    assert [(step, unit) for step, unit, _ in whole] == [
        (step, unit) for step in range(1, 31) for unit in range(UNITS)
    ]
    assert lives((3, 30)) == lives((2, 30), repeated=12) == whole
    assert lives((3, 5), (2, 6), (5, 16), (1, 17), (3, 30), repeated=6) == whole


def test_each_stripe_is_read_once_in_each_of_its_passes() -> None:
    for unit in range(UNITS):
        own = [
            int(found[0]) - 100 * unit
            for step, number, found in lives((3, 8), (2, 30))
            if number == unit
        ]
        length = 5 + unit
        assert all(
            sorted(own[start : start + length]) == list(range(length))
            for start in range(0, 3 * length, length)
        )


def test_another_number_of_stripes_is_refused() -> None:
    with pytest.raises(LayoutMismatch, match="stripes: the run was created with 4, now it is 8"):
        check_same(
            as_source(stripes()).facts(),
            as_source(Stripes(lambda unit, units: None, units=8)).facts(),
        )
    with pytest.raises(
        ValueError, match="cut into 4 stripes, one per unit: leave units= of the Run out"
    ):
        as_source(stripes(), units=8)
    with pytest.raises(ValueError, match="units must be an integer from 1"):
        Stripes(lambda unit, units: None, units=0)


def test_a_stripe_without_a_position_is_refused() -> None:
    source = as_source(Stripes(lambda unit, units: islice([1], 1), units=1))
    with pytest.raises(
        TypeError,
        match="stripe 0 is a islice without state_dict: its position could not be restored",
    ):
        source.bind(units=1, block=range(1), rank=0, world_size=1)
