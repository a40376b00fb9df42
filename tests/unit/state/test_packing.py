"""Plain data comes back from its byte string."""

import numpy as np
import pytest

from unbroken.state import packing


@pytest.mark.parametrize(
    "value", [np.str_(""), np.bytes_(b""), np.str_("a"), np.zeros((0, 3)), np.array(["", "ab"])]
)
def test_numpy_values_come_back(value):
    assert repr(packing.decode(packing.encode(value))) == repr(value)
