"""The kinds of device for which the tests of `tests/contract` are parametrized.

Without an accelerator, `test_a_foreign_device_does_all_of_this` runs them on the stand-in.
"""

import pytest
import torch

from tests.rigs.device import accelerators

ACCELERATORS = accelerators()


def or_skipped(kinds, missing):
    """Return the kinds, or one case that is skipped with the name of what is missing."""
    return kinds or [pytest.param(None, marks=pytest.mark.skip(reason=f"needs {missing}"))]


ANY_ACCELERATOR = or_skipped(ACCELERATORS, "an accelerator")
SEVERAL_DEVICES = or_skipped(
    ACCELERATORS if torch.accelerator.device_count() > 1 else [], "two devices of an accelerator"
)
STANDIN = or_skipped(["standin"] if "standin" in ACCELERATORS else [], "TEST_DEVICE=standin")
