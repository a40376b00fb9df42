"""Find out if a restarted script or its set-up differs from the one that took the snapshot.

A snapshot stores only what training has changed, and takes the rest from the restarted script's
set-up. So the resume is exact only if that set-up is the same. This module stores and compares the
cheap signs of a difference: the source of the loops, the integer variables and the loaders' sizes.
It also reports the variables that cannot be saved.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from unbroken.core.journal.inexact import Finding
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.readable.amounts import abbreviate
from unbroken.data.batch_size import length_of
from unbroken.data.split import SplitChange
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.saving import Capture
from unbroken.integrations.loops.sites import SOURCES
from unbroken.training.session.decision import warn_of
from unbroken.worker.attach.wrapping import process_rank

MAX_NAMED = 50
"""The most variables that one warning lists."""

HOW_TO_SAVE = (
    "UNBROKEN_VARIABLES=NAME saves all attributes of an object from before the loop, and "
    "UNBROKEN_VARIABLES=-NAME leaves a variable to the script. Otherwise create it at the start of "
    "each epoch, or create or import it before the loop"
)

_PER_PROCESS_NAME = re.compile(r"time|pid|port|rank|^t\d?$|^tic$")
"""Names of integers that are expected to differ between two starts."""


class _SetupRecord(msgspec.Struct):
    """What a snapshot stores about the set-up. The field names are stored too.

    Attributes:
        sources: The digest of each file with a training loop, by its base name.
        numbers: The integer variables, by name.
        loaders: The sizes of each loader, by path.
    """

    sources: dict[str, str]
    numbers: dict[str, int]
    loaders: dict[str, dict[str, int]] = {}


class SetupCheck:
    """Records this process's set-up, and compares it with a snapshot's.

    Create it when the outermost loop is entered, before any variable is restored.

    Attributes:
        warned: The paths of the lost data that a message has named.
    """

    def __init__(self, graph: LoopGraph) -> None:
        with_loops = (
            source
            for source in SOURCES.values()
            if any(site.may_train_now() for site in source.sites.values())
        )
        sources = {os.path.basename(source.path): source.digest for source in with_loops}
        numbers = {
            name: value
            for name, value in graph.variables.items()
            if type(value) is int and abs(value) < 1 << 63
        }
        self._record = _SetupRecord(
            sources,
            {name: value for name, value in numbers.items() if not _PER_PROCESS_NAME.search(name)},
        )
        self._reported: set[str] = set()
        self.warned: set[str] = set()

    def measure_loaders(self, loaders: Mapping[str, Any]) -> None:
        """Record the loaders' sizes. Call before the restore. It runs the script's `__len__`."""
        self._record.loaders = {path: _sizes_of(loader) for path, loader in loaders.items()}

    def state(self, now: Capture) -> dict[str, Any]:
        """Return the record as an entry for the rank's saved state.

        It has only the integers that training has not changed, as `now` shows. A restart takes
        those from its own set-up, whereas it restores the others.
        """
        numbers = {
            name: value
            for name, value in self._record.numbers.items()
            if now.data["frames"][0].get(name) == ["same"]
        }
        return {
            "evidence": msgspec.msgpack.encode(
                msgspec.structs.replace(self._record, numbers=numbers)
            )
        }

    def loader_change(
        self, rank_state: Mapping[str, Any], paths: Iterable[str]
    ) -> SplitChange | None:
        """Return the first change in size among the loaders at these paths, or None."""
        before = msgspec.msgpack.decode(rank_state["evidence"], type=_SetupRecord).loaders
        now = self._record.loaders
        common = (path for path in paths if path in before and path in now)
        return next(
            (SplitChange(before[path], now[path]) for path in common if before[path] != now[path]),
            None,
        )

    def compare(
        self, rank_state: Mapping[str, Any], step: int, *, is_resplit: bool
    ) -> Finding | None:
        """Return a finding that names the edited files and changed integers, or None without any.

        The finding is only a suspicion, because such a change may not affect the training.

        `rank_state` is from the snapshot at `step`. `is_resplit` says that the number of ranks or
        the batch size has changed.
        """
        before = msgspec.msgpack.decode(rank_state["evidence"], type=_SetupRecord)
        # Another release may have found training loops in other files.
        named = ((os.path.basename(path), source) for path, source in SOURCES.items())
        present = {(name, source.digest) for name, source in named if name in before.sources}
        edited = [name for name, digest in before.sources.items() if (name, digest) not in present]
        # With other ranks or another batch size, integers such as the steps per epoch may change.
        changed = [
            name
            for name, value in before.numbers.items()
            if not is_resplit and self._record.numbers.get(name, value) != value
        ]
        if not edited and not changed:
            return None
        return Finding.suspected(f"{abbreviate([*edited, *changed])} has changed since step {step}")

    def note_lost(self, paths: Iterable[str]) -> list[str]:
        """Note objects that cannot be saved, and return those that are new.

        Under `unbroken check`, the paths are also written to a file for its report.
        """
        new = [path for path in paths if path not in self._reported]
        self._reported.update(new)
        if new and (trial := trial_in_force()) is not None:
            with open(trial.unsaved_file, "a", encoding="utf-8") as file:
                file.write("".join(f"{path}\n" for path in new))
        return new

    def warn_of_lost(self, paths: Iterable[str]) -> None:
        """Warn of data that the training has changed and that cannot be saved, once for each."""
        new = [path for path in paths if path not in self.warned]
        self.warned.update(new)
        self.note_lost(new)
        if new and process_rank() == 0:
            reason = f"{abbreviate(new, MAX_NAMED)} cannot be saved, so a restart would stop"
            warn_of(Finding.lost(reason, HOW_TO_SAVE))


def _sizes_of(loader: Any) -> dict[str, int]:
    """Return a loader's batch size (0 if unknown), and its numbers of batches and samples."""
    batch = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
    return {
        "batch": batch if type(batch) is int else 0,
        "batches": length_of(loader),
        "num_samples": length_of(loader.dataset),
    }
