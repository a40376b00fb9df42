"""What a resume compares before it trusts a snapshot's variables: the source, and the set-up's
numbers and loaders. Also names what is lost.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from unbroken.core.launch.trial import trial_in_force
from unbroken.core.log import logger
from unbroken.data.split import SplitChange
from unbroken.integrations.hooks import length_of
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.saving import Capture
from unbroken.integrations.loops.sites import SOURCES
from unbroken.worker.attach.wrapping import process_rank

MAX_NAMED = 50

CANNOT_BE_SAVED = (
    "{} cannot be saved, so a restart may change the result. UNBROKEN_VARIABLES=NAME saves all "
    "attributes of an object from before the loop, and UNBROKEN_VARIABLES=-NAME leaves a variable "
    "to the script. Otherwise create it at the start of each epoch"
)

_PER_PROCESS_NAME = re.compile(r"time|pid|port|rank|^t\d?$|^tic$")


class _SetupRecord(msgspec.Struct):
    sources: dict[str, str]
    numbers: dict[str, int]
    loaders: dict[str, dict[str, int]] = {}


class SetupCheck:
    """Digests of the loop's source, the set-up's integers, and the sizes of its loaders.

    A resume compares them to detect edits. Create it when the loop begins.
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

    def measure_loaders(self, loaders: Mapping[str, Any]) -> None:
        """Note the loaders' sizes. Call before the restore. It runs the program's `__len__`."""
        self._record.loaders = {path: _sizes_of(loader) for path, loader in loaders.items()}

    def state(self, now: Capture) -> dict[str, Any]:
        """A restart takes the numbers that have not changed in training from its own set-up, so
        those are stored.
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
        """Compare these loaders with those that the snapshot's set-up had built."""
        before = msgspec.msgpack.decode(rank_state["evidence"], type=_SetupRecord).loaders
        now = self._record.loaders
        common = (path for path in paths if path in before and path in now)
        return next(
            (SplitChange(before[path], now[path]) for path in common if before[path] != now[path]),
            None,
        )

    def compare(self, rank_state: Mapping[str, Any], step: int, *, is_resplit: bool) -> str:
        """Return why the resume may be inexact, or ""."""
        before = msgspec.msgpack.decode(rank_state["evidence"], type=_SetupRecord)
        # Another release may have found training loops in other files.
        named = ((os.path.basename(path), source) for path, source in SOURCES.items())
        present = {(name, source.digest) for name, source in named if name in before.sources}
        edited = [name for name, digest in before.sources.items() if (name, digest) not in present]
        changed = [
            name
            for name, value in before.numbers.items()
            if self._record.numbers.get(name, value) != value
        ]
        if is_resplit:  # they follow from the batch split
            changed = []
        problem = (
            f"{join_names([*edited, *changed])} has changed since step {step}"
            if edited or changed
            else ""
        )
        if problem and process_rank() == 0:
            logger.warning(f"WARNING: inexact resume: {problem}")
        return problem

    def report_lost(self, paths: Sequence[str], *, is_silent: bool = False) -> None:
        """Name, once, what cannot be saved."""
        new = [path for path in paths if path not in self._reported]
        self._reported.update(new)
        if new and (trial := trial_in_force()) is not None:
            with open(trial.unsaved_file, "a", encoding="utf-8") as file:
                file.write("".join(f"{path}\n" for path in new))
        if new and not is_silent and process_rank() == 0:
            logger.warning(f"WARNING: {CANNOT_BE_SAVED.format(join_names(new, limit=MAX_NAMED))}")


def _sizes_of(loader: Any) -> dict[str, int]:
    batch = loader.batch_size or getattr(loader.batch_sampler, "batch_size", None)
    return {
        "batch": batch if type(batch) is int else 0,
        "batches": length_of(loader),
        "num_samples": length_of(loader.dataset),
    }


def join_names(names: Sequence[str], limit: int = 4) -> str:
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more
