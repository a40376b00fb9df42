"""Only a lead that explains a mismatch counts as ranks that have parted."""

import pytest

from unbroken.integrations.loops.rank_drift import LoaderPosition, explains_mismatch


@pytest.mark.parametrize(
    ("places", "explains"),
    [
        pytest.param([(1999, 1000), (2000, 1000), (1999, 1000)], True, id="a loader has ended"),
        pytest.param([(1950, 1000), (1951, 1000)], True, id="it has ended in the lost steps"),
        pytest.param([(2000, 1000), (2001, 1000)], True, id="one rank is in the next epoch"),
        pytest.param([(1999, 1000), (1999, 1000)], False, id="the same batch"),
        pytest.param([(1500, 1000), (1501, 1000)], False, id="far from the end"),
        pytest.param([(1960, 1000), (2000, 1000)], False, id="a habit of filtering"),
        pytest.param([(999, 1000), (1000, 1001)], False, id="uneven inputs"),
        pytest.param([(999, 1000), None], False, id="a pipeline stage without a loader"),
    ],
)
def test_a_lead_explains_a_mismatch_only_at_the_end_of_equal_loaders(places, explains):
    assert (
        explains_mismatch([place and LoaderPosition(*place) for place in places], 130) == explains
    )
