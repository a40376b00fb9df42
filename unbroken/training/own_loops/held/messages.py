"""Tell the user which of a script's unregistered values are not saved, or were not restored."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import torch

from unbroken.core.errors import describe
from unbroken.core.journal.inexact import Finding
from unbroken.core.readable.amounts import abbreviate
from unbroken.state.discovery.sizes import LargeVariables
from unbroken.training.own_loops.held.record import top_object_of
from unbroken.training.session.decision import warn_of

MAX_NAMES_IN_WARNING = 4
MAX_NAMES_IN_NOTE = 12


class SaveReporter:
    """Reports on the content of snapshots, and says each thing only once."""

    def __init__(self) -> None:
        self._reported_lost: set[str] = set()
        self._large = LargeVariables()

    def resume(self, lost: Iterable[str]) -> None:
        """Continue after an earlier process, which has reported these paths as lost."""
        self._reported_lost = set(lost)

    def report(self, lost: Sequence[str], stored: Mapping[str, Sequence[torch.Tensor]]) -> None:
        """Report what is new in a snapshot.

        Args:
            lost: The paths that have changed and cannot be saved.
            stored: The snapshot's tensors, by path.
        """
        newly_lost = [path for path in lost if path not in self._reported_lost]
        self._reported_lost.update(newly_lost)
        if newly_lost and _is_rank_zero():
            names = abbreviate(newly_lost, MAX_NAMES_IN_WARNING)
            advice = (
                "Create it before training begins, or set UNBROKEN_VARIABLES=-NAME if the training "
                "does not depend on it"
            )
            warn_of(Finding.lost(f"{names} has changed and cannot be saved", advice))
        self._large.report(
            (top_object_of(path), tensor) for path, tensors in stored.items() for tensor in tensors
        )


def overwritten(paths: Iterable[str]) -> Finding:
    """Return the finding about restored tensors whose hashes have changed before the first step."""
    return Finding.differed(
        f"the script has overwritten {_listed_objects(paths)} after the restore",
        "Set it up before the run is opened.",
    )


def lost(paths: Iterable[str]) -> Finding:
    """Return the finding about training state that is known not to be restored."""
    return Finding.lost(
        f"{_listed_objects(paths)} could not be restored",
        "If the training does not depend on it, set UNBROKEN_VARIABLES=-NAME.",
    )


def not_restored(paths: Iterable[str], *, is_seen: bool) -> Finding:
    """Return the finding about values that differ from the earlier process's, and may be unused."""
    return Finding.suspected(
        f"{_listed_objects(paths)} could not be given its earlier values",
        "If the training depends on it, seed it, or name it in UNBROKEN_VARIABLES.",
        is_seen=is_seen,
    )


def left_to_script(paths: Sequence[str]) -> Finding:
    """Return the finding about values that snapshots leave out on purpose, such as a cache."""
    return Finding.suspected(
        f"these are left to the script, and not restored: {abbreviate(paths, MAX_NAMES_IN_NOTE)}",
        "If the training depends on one of them, name it in UNBROKEN_VARIABLES.",
    )


def report_failed_scan(error: Exception) -> None:
    """Warn that the search for changes has ended on this rank, because of `error`."""
    reason = "the state beside the model is no longer saved, so a restart would stop"
    warn_of(Finding.lost(f"{reason}: {describe(error)}"))


def _is_rank_zero() -> bool:
    """Return True on rank 0, and in a job without a process group."""
    return not (torch.distributed.is_initialized() and torch.distributed.get_rank())


def _listed_objects(paths: Iterable[str]) -> str:
    """List the objects that these paths lie in, such as "trainer.ref_model" for its weights."""
    return abbreviate(sorted(set(map(top_object_of, paths))), MAX_NAMES_IN_WARNING)
