"""Do what a printed refusal advises."""

import os
import re
from unittest import mock


def variables_in(refusal):
    """Return the last assignment of `UNBROKEN_IF_CHANGED` in a text."""
    found = dict(re.findall(r"(UNBROKEN_IF_CHANGED)=([a-z,]*[a-z])", str(refusal)))
    assert found, refusal
    return found


def lifted(refusal):
    """Set that variable for the launches in a `with` block."""
    return mock.patch.dict(os.environ, variables_in(refusal))
