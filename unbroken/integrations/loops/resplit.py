"""Convert a saved position to another number of ranks, batch size or number of samples, as if the
run had always had it.

Each rank keeps its variables, and a new rank gets those of rank 0. A cursor over a DataLoader moves
to the first unused sample. Any other iterator keeps its count, because it counts steps or epochs.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import msgspec

from unbroken.core.errors import Refused
from unbroken.data.split import SplitChange
from unbroken.integrations.hooks import length_of
from unbroken.integrations.loops.cursors import Cursor
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.passes import LOADERS, LoaderTracker
from unbroken.integrations.loops.position import decode_position
from unbroken.state import packing
from unbroken.worker.attach.wrapping import process_rank

NOT_CONVERTIBLE = (
    "this loop resumes only on its {ranks} ranks, because its position is not a number of batches "
    "in one loader's epoch. Use that many, or a new run folder with "
    "UNBROKEN_START_FROM={directory}"
)


def loaders_in_use(rank_state: Mapping[str, Any]) -> list[str]:
    """Return the paths of the loaders that the saved loop was reading."""
    goals = packing.decode(decode_position(rank_state["position"]).cursors)
    passes = (loader["saved"] for goal in goals for loader in goal["loaders"])
    return [saved.get("path", "") for saved in passes if saved]


def convert_position(rank_state: dict[str, Any], change: SplitChange, directory: str) -> int | None:
    """Convert a rank's state in place. Returns the value for `SplitChange.converted`.

    Raises:
        Refused: The ranks have changed, and the loop combines several loaders, or its epochs share
            one pass.
    """
    position = decode_position(rank_state["position"])
    goals = packing.decode(position.cursors)
    idle_loaders = packing.decode(position.loaders)
    in_use = [
        tracker
        for tracker in LOADERS.trackers.values()
        if tracker.path and tracker.path not in idle_loaders
    ]

    converted: list[int | None] = []
    for goal in goals:
        if not any(loader["saved"] for loader in goal["loaders"]):
            continue
        if not _is_convertible(goal):
            if change.is_resized:
                ranks = change.before["world_size"]
                raise Refused(NOT_CONVERTIBLE.format(ranks=ranks, directory=directory))
            converted.append(None)  # it keeps its number of batches
            continue
        saved = goal["loaders"][0]["saved"]
        # Version 1 has no paths.
        tracker = next((one for one in in_use if one.path == saved.get("path", one.path)), None)
        converted.append(_convert_cursor(goal, tracker, change))
        # A wrapper may begin that pass only after the resume.
        if tracker is not None and not saved["fetched"]:
            idle_loaders[tracker.path] = saved | {"number": saved["number"] - 1, "is_next": True}
    for saved in idle_loaders.values():
        saved["is_kept"] = False

    if process_rank() >= change.before["world_size"]:  # or it would draw the same numbers as rank 0
        for capture in filter(None, [position.now, *(level.top for level in position.levels)]):
            capture.data["states"] = {}
    position.cursors = packing.encode(goals) or b""
    position.loaders = packing.encode(idle_loaders) or b""
    rank_state["position"] = msgspec.msgpack.encode(position)
    rank_state["gradients"]["pending"] = {}
    return converted[0] if converted and None not in converted else None


def convert_new_loader(cursor: Cursor) -> SplitChange | None:
    """Convert a cursor's goal if its epoch has made a loader of another length than before.

    Call before its first item. The set-up's loaders have been compared when the run was opened.
    """
    goal, trackers = cast("dict[str, Any]", cursor.goal), cursor.trackers
    if LOADERS.is_resplit or not goal or len(trackers) != 1 or trackers[0].path:
        return None
    saved = next((loader["saved"] for loader in goal["loaders"]), None)
    before, now = saved and saved.get("batches"), trackers[0].positioner.length
    if not (before and now) or before == now or not _is_convertible(goal):
        return None
    LOADERS.is_resplit = True
    both = {"world_size": 1, "num_samples": length_of(trackers[0].loader.dataset)}
    change = SplitChange(both | {"batches": before}, both | {"batches": now})
    return replace(change, converted=_convert_cursor(goal, trackers[0], change))


def end_accumulation(graph: LoopGraph) -> None:
    """A snapshot is between two updates, so Accelerate's count of micro-batches must be too."""
    kind = getattr(sys.modules.get("accelerate"), "Accelerator", None)
    for _, accelerator in graph.of_type(kind) if kind else ():
        accelerator.step -= accelerator.step % accelerator.gradient_accumulation_steps


def _is_convertible(goal: dict[str, Any]) -> bool:
    """Return True for a cursor that has taken whole passes of one loader, and the start of another,
    batch by batch.
    """
    if len(goal["loaders"]) > 1:
        return False
    (loader,) = goal["loaders"]
    saved = loader["saved"]
    earlier = loader["fetches"] - saved["fetched"]
    has_whole_passes = not earlier or (
        earlier > 0 and saved["length"] and not earlier % saved["length"]
    )
    return bool(
        has_whole_passes
        and loader["is_direct"]
        and goal["count"] <= loader["fetches"]
        and not saved.get("is_kept")
    )


def _convert_cursor(
    goal: dict[str, Any], tracker: LoaderTracker | None, change: SplitChange
) -> int | None:
    """`tracker` is None for a loader that each epoch creates, which does not exist yet."""
    (loader,) = goal["loaders"]
    saved = loader["saved"]
    ahead = loader["fetches"] - goal["count"]
    done = saved["fetched"] - ahead
    num_passes = (loader["fetches"] - saved["fetched"]) // (saved["length"] or 1)

    length = exact = None
    if tracker is not None:
        length = tracker.positioner.length
        exact = tracker.positioner.resplit(saved["place"], saved["number"] - 1, done, change)
    else:
        saved["place"]["epoch_order"] = {}
    lengths = {"batches": saved.get("batches") or -1}, {"batches": length or -1}
    done = SplitChange(
        {**change.before, **lengths[0]}, {**change.now, **lengths[1]}, exact
    ).batches(done)
    if done in (0, length):
        ahead = 0

    saved["length"] = length or saved["length"]
    saved["fetched"] = done + ahead
    loader["fetches"] = num_passes * saved["length"] + saved["fetched"]
    goal["count_before"] = goal["count"]
    goal["count"] = loader["fetches"] - ahead
    return exact
