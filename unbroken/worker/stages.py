"""Tell the launcher where a worker is while it is outside its training loop.

The worker reports each `Stage`, such as its set-up or its exit, and a thread sends samples of its
stack. The launcher can then tell a hung set-up from a slow one. Inside the loop, the agent's
watchdog takes over.
"""

from __future__ import annotations

import _thread
import contextlib
import os
import sys
import threading

from unbroken.core.host.mounts import guard_folders, mounts
from unbroken.core.ports import SystemClock
from unbroken.diagnosis.evidence import Sample, examine, take_sample
from unbroken.diagnosis.stacks import current_stack
from unbroken.worker import rank_errors
from unbroken.worker.link import Ask, Sampled, Stage, Staged, tell

SAMPLE_S = 5.0

_stage: Stage = "start"


def require_mounts() -> bool:
    """Exit while a file system that the job needs is not mounted.

    Returns False if no launcher answers.

    Call before anything uses the working directory. A forked worker inherits it, even from a file
    system that was detached since.
    """
    launch = tell(Ask())
    if launch is None:
        return False
    mounts.expect(launch.lost_mounts)
    try:
        mounts.require(launch.needed_mount)
        if launch.directory:
            os.chdir(launch.directory)
    except OSError as error:
        sys.exit(f"OSError: {error}")
    return True


def begin() -> None:
    """Call in the main thread before the script runs."""
    if not require_mounts():
        return
    guard_folders()
    with contextlib.suppress(RuntimeError):  # the job has used up its limit on threads
        # A script that joins all threads does not see this one.
        _thread.start_new_thread(_keep_sampling, (threading.get_ident(),))


def enter(staged: Staged) -> None:
    """Report the next stage."""
    global _stage
    _stage = staged.stage
    if _stage == "loop":
        rank_errors.entered_loop()
    tell(staged)


def _keep_sampling(main_thread: int) -> None:
    """Send samples, because only its stack tells a rank that spins in a collective from one that
    computes.
    """
    before = Sample()
    while True:
        SystemClock().sleep(SAMPLE_S)
        if _stage == "exit":
            return
        if _stage == "loop":
            continue
        with contextlib.suppress(Exception):  # without samples, any use of the CPU counts as work
            now = Sample(current_stack(main_thread))
            if now.stack == before.stack:  # the flight recorder takes longer to read
                now = take_sample(main_thread, has_accelerator=False)
                # An error that the script has caught matters only to ranks that are in their loop.
                found = rank_errors.with_error(now, main_thread)
                now = found if found.error is not None and found.error.is_fatal else now
            tell(Sampled(examine(before, now)))
            before = now
