"""A fork server that has started early ends with a command that launches no workers."""

import subprocess
import sys

import pytest

from unbroken.core.host.os import is_alive

ENDS_AT_ONCE = """
from unbroken.worker import head_start

head_start.begin()
process, _ = head_start._waiting.server
print(process.pid)
"""


@pytest.mark.long
def test_the_server_does_not_outlive_a_command_that_ends_at_once(tmp_path):
    """The server has not asked the kernel yet to end it with its parent."""
    with open(path := tmp_path / "pid", "w") as output:
        subprocess.run([sys.executable, "-c", ENDS_AT_ONCE], stdout=output, check=True)
    assert not is_alive(int(path.read_text()))
