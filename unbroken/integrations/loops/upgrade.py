"""What `--loops` does for the runs of earlier releases.

A run of 0.3.0 has saved Megatron-Core's globals, such as its random generators, like the script's
own. Nothing else could restore them, so that run keeps its search.

A resume stops if its release has not saved a loader's position as today's does:

    Up to   The snapshot lacks
    0.1.0   the position of a loader with `state_dict`, or of an endless pass that a loader keeps
    0.2.0   the attribute in which an idle loader keeps such a pass
    0.5.0   the position of an `iter(loader)` that a function of the set-up has made

For the first and the last, it has only a count of items, from which the loader's order and random
numbers cannot be derived. A run without such loaders resumes like any other.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from unbroken.integrations.loops import megatron_core, project
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.position import Position
from unbroken.integrations.loops.sites import SOURCES
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at
from unbroken.training.own_loops.upgrade import is_before_0_6, too_old
from unbroken.worker.attach.trainings import has_run

_SET_UP_ITERATOR = (
    "The run is from unbroken 0.5.0 or earlier, which did not save the position of every iterator "
    "that the set-up makes. If that is the cause, unbroken 0.6.0 can finish the run."
)


def megatron_classes_for(directory: str) -> tuple[type, ...]:
    """Return `megatron_core.engine_classes` for the run in this folder. Call before the search.

    A run of 0.3.0 gets none, and Megatron-Core's imported modules join the user's code.
    """
    classes, is_left_out = megatron_core.engine_classes(), megatron_core.is_left_out_of_project()
    if not (classes or is_left_out) or not has_run(directory):
        return classes
    if "engine" in Repository.open(tier_at(directory)).facts.options["data"]:
        return classes
    for name, module in list(sys.modules.items()) if is_left_out else ():
        path = vars(module).get("__file__") if name.startswith("megatron.core") else None
        if path and (source := project.parsed(path)):
            SOURCES[path] = source
    return ()


def has_run_without(directory: str, setting: str) -> bool:
    """Return True if the folder has a run that lacks this setting of `LoopRun.describe`."""
    if not has_run(directory):
        return False
    return setting not in Repository.open(tier_at(directory)).facts.options["data"]


def require_loader_positions(
    position: Position, options: Mapping[str, Any], directory: str
) -> None:
    """Raise Refused if an old position lacks a loader that is tracked today.

    Call it before the replay, and again after it for the loaders that the loops build. The replay
    itself finds an iterator of the set-up, as a mismatch, to which this adds the likely cause.
    """
    if not is_before_0_6(options):
        return
    for tracker in LOADERS.trackers.values():
        needs_version_2 = hasattr(tracker.loader, "state_dict") or tracker.keeps_pass
        lacks_attribute = tracker.kept_pass is not None and "kept_in" not in tracker.kept_pass
        if lacks_attribute or (needs_version_2 and position.version == 1):
            raise too_old(directory, f"did not save the position in {tracker.name}")
    if LOADERS.mismatch is not None:
        LOADERS.mismatch = replace(LOADERS.mismatch, advice=_SET_UP_ITERATOR)
