"""Let an attached job train without unbroken if a bug of ours prevents its run from being created
(I23).

Nothing has been restored then, so the job is as it would have been without us. An error in a
restore still ends the job. `Adapter.open` calls `try_to_open`.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from datetime import timedelta

import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.core.interpreter.optional_part import OptionalPart, warn_of
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.restarts.failures import FINAL_EXIT_CODES
from unbroken.integrations.existing_run import start_record
from unbroken.training.collectives.turned_off import STORE_WAIT_S
from unbroken.training.config import Options, configure
from unbroken.training.internal_faults import is_own_fault
from unbroken.worker.attach.trainings import has_run, has_trained, may_train_plain
from unbroken.worker.attach.unprotected import train_without_run
from unbroken.worker.exits import uncatchable


def try_to_open(directory: str | os.PathLike[str], open_run: Callable[[], None]) -> bool:
    """Call `open_run` on all ranks.

    Returns False on all of them if the training must go on without a run.
    """
    with uncatchable(has_trained()):
        is_open = _open_unless_faulty(os.fspath(directory), open_run)
    is_first_rank = not dist.is_initialized() or dist.get_rank() == 0
    if is_open and is_first_rank and trial_in_force() is None and has_run(os.fspath(directory)):
        start_record(os.fspath(directory))
    return is_open


def _open_unless_faulty(directory: str, open_run: Callable[[], None]) -> bool:
    is_optional = may_train_plain(directory) and not has_run(directory)
    if not is_optional:
        open_run()
        return True
    notice = f"unbroken/not opened/{directory}"
    is_first = False

    def counts(error: Exception) -> bool:
        """Return True if the job trains on without a run after this error."""
        nonlocal is_first
        if configure(None, None, Options()).if_unprotected == "stop":
            return False
        if is_own_fault(error):
            is_first = not dist.is_initialized() or c10d._get_default_store().add(notice, 1) == 1
            return True
        # If the bug struck another rank, this one sees only that a peer has dropped out. It looks
        # for that rank's notice in torch's key-value store.
        return getattr(error, "exit_code", 1) not in FINAL_EXIT_CODES and _is_posted(notice)

    def warn(reason: str) -> None:
        train_without_run(directory, reason)
        if is_first:
            warn_of(f"{reason}, so the job has no snapshots")

    part = OptionalPart("unbroken", is_own=counts, on_off=warn)
    part.call(open_run)
    return not part.is_off


def _is_posted(notice: str) -> bool:
    if dist.is_initialized():
        with contextlib.suppress(RuntimeError):
            c10d._get_default_store().wait([notice], timedelta(seconds=STORE_WAIT_S))
            return True
    return False
