"""The fixture that gives a test its own emulated devices."""

import tempfile

import pytest

from tests.rigs import cuda


@pytest.fixture
def gpus():
    """Return a function that takes the emulator's settings, and gives a command's variables."""
    # A restart would back up the devices' open file if it were anywhere else.
    with tempfile.TemporaryDirectory(prefix="gpus", dir="/dev/shm") as folder:
        yield lambda **settings: cuda.environment(folder, **settings)
