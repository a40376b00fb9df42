"""Keep a process running beside the launcher, such as the health monitor or the dashboard.

Its failure never affects training (I17).
"""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Callable

from unbroken.core.log import logger
from unbroken.core.ports import whole_environment

MAX_FAILURES = 5


def start_sidecar(
    module: str, *arguments: str, stdin: int = subprocess.DEVNULL
) -> subprocess.Popen[bytes]:
    """Run `python -m module` in a session of its own, so that signals for the launcher's process
    group do not reach it.
    """
    environment = whole_environment() | {"OMP_NUM_THREADS": "1"}
    # This variable marks the processes that are killed with the workers.
    environment.pop("UNBROKEN_LAUNCH_FILE", None)
    command = [sys.executable, "-m", module, *arguments]
    return subprocess.Popen(
        command, stdin=stdin, stdout=subprocess.DEVNULL, env=environment, start_new_session=True
    )


def supervise(
    name: str,
    run: Callable[[], int | None],
    closing: threading.Event,
    delay_s: float,
    given_up: str,
) -> None:
    """Call `run` again and again, until `closing` is set or it has failed `MAX_FAILURES` times.

    Args:
        name: The sidecar's name in warnings.
        run: Starts the process and waits for it. Returns its exit code, or None if it did not fail.
        closing: Set when the launcher ends.
        delay_s: The wait before each call. It doubles with each failure.
        given_up: The end of the last warning.
    """
    failures = 0
    while failures < MAX_FAILURES and not closing.wait(delay_s * 2**failures):
        try:
            code = run()
            cause = None if code is None else f"exit code {code}"
        except OSError as error:
            cause = str(error)
        if cause is not None and not closing.is_set():
            failures += 1
            outlook = "it will be restarted" if failures < MAX_FAILURES else given_up
            logger.warning("The %s stopped (%s). Training continues, and %s.", name, cause, outlook)
