"""Convert a saved position to another *batch split*: other ranks, batch size or number of samples.

The position is rewritten as if the run had always had the new split. For example, 40 batches on
each of 2 ranks become 20 batches on each of 4 ranks.

- An iterator over a DataLoader moves to the first sample that has not been used.
- Any other iterator keeps its count, because it counts steps or epochs.
- Each rank keeps its variables, and a new rank gets the variables of rank 0.

`LoopRun` calls these functions at a restart under `--loops`. A *cursor* wraps an iterator of the
script and counts its items. A *pass* is one `iter(loader)`, and a *fetch* takes one batch from it.
The *set-up* is the script's code before its training loop.

The functions edit stored dicts. A `goal` is a saved `Cursor.state`, to which the restart advances a
new cursor. These keys matter here:

    count           the items that the script has taken from the cursor
    count_before    added here: "count" before the conversion
    loaders         for each loader below the cursor:
      fetches       the cursor's fetches from the loader, over all passes
      is_direct     the wrappers between the loader and the cursor hold at most one batch
      saved         the loader's `LoaderTracker.state`, or None if another cursor reads it now:
        path        the loader's name among the set-up's objects, or "" if the loop has built it
        number      how many passes have begun
        fetched     the fetches in the newest pass
        batches     `len(loader)`, or None
        length      the batches in the last pass that reached its end, or 0
        is_kept     the loader holds one endless pass in an attribute, and serves all epochs from it
        place       the state of the tracker's `positioner`, which restores the order of the samples
        settings_of_split    see `LoaderTracker`. Only a loader that the loop has built has it

A loader that no cursor was reading, such as an evaluation's, is *idle*. Its `LoaderTracker.state`
is in `Position.loaders`.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, cast

import msgspec

from unbroken.core.errors import Refused
from unbroken.data.batch_size import length_of
from unbroken.data.split import SplitChange
from unbroken.integrations.loops.cursors import Cursor
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.loader_tracker import LoaderTracker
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
    position = decode_position(rank_state["position"])
    passes = [one["saved"] for goal in packing.decode(position.cursors) for one in goal["loaders"]]
    # Those that a library's object holds. See `Pass.sole_tracker`.
    idle = packing.decode(position.loaders).values()
    passes += [one for one in idle if one.get("is_kept") and one.get("kept_in") == []]
    return [saved.get("path", "") for saved in passes if saved]


def convert_position(rank_state: dict[str, Any], change: SplitChange, directory: str) -> int | None:
    """Convert a rank's saved state in place.

    Returns the number of finished batches under the new split, if every loader can continue at its
    first unused sample, or else None. That is the value for `SplitChange.converted`.

    Raises:
        Refused: The number of ranks has changed, and an iterator combines several loaders, or the
            epochs share one pass over a loader.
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
        # Positions of version 1 have no paths, so the first loader in use is taken.
        tracker = next((one for one in in_use if one.path == saved.get("path", one.path)), None)
        converted.append(_convert_cursor(goal, tracker, change))
        # The converted pass has no batch yet, so a lazy wrapper may begin it only after the resume.
        # Store the loader as idle too, just before that pass. "is_next" tells the resume to ignore
        # this entry if the pass has begun by then.
        if tracker is not None and not saved["fetched"]:
            idle_loaders[tracker.path] = saved | {"number": saved["number"] - 1, "is_next": True}
    # An idle loader's endless pass is not converted, so the restore must not reopen it.
    for saved in idle_loaders.values():
        saved["is_kept"] = False

    # A new rank keeps its own random generators, or it would draw the same numbers as rank 0.
    # Their states are saved with the variables: at the snapshot (`now`), and at the start of each
    # outer loop's iteration (`top`).
    if process_rank() >= change.before["world_size"]:
        for capture in filter(None, [position.now, *(level.top for level in position.levels)]):
            capture.data["states"] = {}
    position.cursors = packing.encode(goals) or b""
    position.loaders = packing.encode(idle_loaders) or b""
    rank_state["position"] = msgspec.msgpack.encode(position)
    # Drop the gradients that an optimizer with less frequent steps was still accumulating.
    rank_state["gradients"]["pending"] = {}
    return converted[0] if converted and None not in converted else None


def convert_new_loader(cursor: Cursor) -> SplitChange | None:
    """Convert a cursor's goal, if the loader that its epoch has built has a new length.

    Call it before the cursor's first item. It returns the change, or None if nothing was converted.
    The loaders of the set-up were already compared when the run was opened.
    """
    goal, trackers = cast("dict[str, Any]", cursor.goal), cursor.trackers
    if LOADERS.is_resplit or not goal or len(trackers) != 1 or trackers[0].path:
        return None
    saved = next((loader["saved"] for loader in goal["loaders"]), None)
    if not saved or _has_same_settings(saved, trackers[0]):
        return None
    before, now = saved.get("batches"), trackers[0].positioner.length
    if not (before and now) or before == now or not _is_convertible(goal):
        return None
    LOADERS.is_resplit = True
    # Only the number of batches is known to differ, so the other entries are equal on both sides.
    unchanged = {"world_size": 1, "num_samples": length_of(trackers[0].loader.dataset)}
    change = SplitChange(unchanged | {"batches": before}, unchanged | {"batches": now})
    return replace(change, converted=_convert_cursor(goal, trackers[0], change))


def end_accumulation(graph: LoopGraph) -> None:
    """Round Accelerate's count of micro-batches down to a whole number of optimizer steps.

    A snapshot is always between two steps. After a change of the gradient accumulation, the
    restored count could otherwise point into the middle of one.
    """
    kind = getattr(sys.modules.get("accelerate"), "Accelerator", None)
    for _, accelerator in graph.of_type(kind) if kind else ():
        accelerator.step -= accelerator.step % accelerator.gradient_accumulation_steps


def _has_same_settings(saved: Mapping[str, Any], tracker: LoaderTracker) -> bool:
    """Return True if the saved pass has changed its samplers, which had begun as the new ones do.

    Their lengths cannot be compared then. A sampler that groups samples by their size may learn its
    length only in `__iter__`, which the new one has not run yet.
    """
    has_changed = any(saved["place"].get("order", {}).get("attributes", {}).values())
    return has_changed and saved.get("settings_of_split") == tracker.settings_of_split


def _is_convertible(goal: dict[str, Any]) -> bool:
    """Return True if a cursor's position is a plain number of batches from a single loader.

    The cursor may have read whole passes before the current one, and a prefetcher may be one batch
    ahead. No wrapper may have split batches, or be holding more than that one.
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
    """Rewrite one cursor's counts in place. Returns the exact new number of batches, or None.

    `tracker` is None for a loader that each epoch builds, because that loader does not exist yet.
    """
    (loader,) = goal["loaders"]
    saved = loader["saved"]
    # A prefetcher has fetched `ahead` batches that the loop has not trained on.
    ahead = loader["fetches"] - goal["count"]
    done = saved["fetched"] - ahead
    num_passes = (loader["fetches"] - saved["fetched"]) // (saved["length"] or 1)

    length = None if tracker is None else tracker.positioner.length
    # For `SplitChange`, an unknown number of batches is -1.
    change = SplitChange(
        {**change.before, "batches": saved.get("batches") or -1},
        {**change.now, "batches": length or -1},
        is_automatic=change.is_automatic,
    )
    exact = None
    if tracker is not None:
        exact = tracker.positioner.resplit(saved["place"], saved["number"] - 1, done, change)
    else:
        saved["place"]["epoch_order"] = {}
    done = replace(change, converted=exact).batches(done)
    # A pass that has not begun has no prefetched batch, and a finished one has none left to fetch.
    if done in (0, length):
        ahead = 0

    saved["length"] = length or saved["length"]
    saved["fetched"] = done + ahead
    loader["fetches"] = num_passes * saved["length"] + saved["fetched"]
    goal["count_before"] = goal["count"]
    goal["count"] = loader["fetches"] - ahead
    return exact
