"""Find a printed refusal, and do what it advises."""

import os
import re
from unittest import mock


def only_refusal(errors):
    """Return the line of the refusal, which must be printed once."""
    (line,) = re.findall(r"^unbroken: ERROR: .*", errors, re.MULTILINE)
    return line


def variables_in(refusal):
    """Return the last assignment of `UNBROKEN_IF_CHANGED` in a text."""
    found = dict(re.findall(r"(UNBROKEN_IF_CHANGED)=([a-z,]*[a-z])", str(refusal)))
    assert found, refusal
    return found


def lifted(refusal):
    """Set that variable for the launches in a `with` block."""
    return mock.patch.dict(os.environ, variables_in(refusal))
