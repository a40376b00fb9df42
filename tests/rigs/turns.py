"""Let a test have the machine to itself, among all pytest processes of one checkout."""

import contextlib
import fcntl
from os import environ

HAS_TURN = "TEST_HAS_TURN"
"""Set for a pytest that a test starts. It would wait for the test that waits for it."""


@contextlib.contextmanager
def taking_turns(folder, *, is_alone):
    """Wait until no test runs alone, or with `is_alone` until none runs at all."""
    if environ.get(HAS_TURN):
        yield
        return
    folder.mkdir(parents=True, exist_ok=True)
    with open(folder / "queue", "a") as queue, open(folder / "machine", "a") as machine:
        # flock prefers readers. The queue keeps new tests from passing one that waits to be alone.
        fcntl.flock(queue, fcntl.LOCK_EX)
        fcntl.flock(machine, fcntl.LOCK_EX if is_alone else fcntl.LOCK_SH)
        fcntl.flock(queue, fcntl.LOCK_UN)
        environ[HAS_TURN] = "1"
        try:
            yield
        finally:
            environ.pop(HAS_TURN, None)
            fcntl.flock(machine, fcntl.LOCK_UN)  # a forked process may outlive the test
