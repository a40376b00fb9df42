"""For `unbroken check`: compare every tensor that a trainer can reach, whether snapshots hold it or
not.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from unbroken.core.launch.trial import Trial

if TYPE_CHECKING:
    from unbroken.training.own_loops.held.held_state import HeldState


def write_fingerprints(held: HeldState, trial: Trial | None, step: int, rank: int) -> None:
    """List this rank's tensors at a boundary after the trial's restart."""
    if trial is not None and step > trial.kill_step:
        Path(trial.held_folder).mkdir(exist_ok=True)
        Path(trial.held_folder, f"{step}-{rank}.json").write_bytes(
            msgspec.json.encode(held.fingerprints())
        )


def first_held_difference(one: Trial, other: Trial, steps: range) -> tuple[int | None, list[str]]:
    """Return the first step at which a tensor differs, and the names of those that do.

    One of another shape is taken for a cache.
    """
    for step in steps:
        names = set()
        for path in Path(one.held_folder).glob(f"{step}-*.json"):
            ours, theirs = _read(path), _read(Path(other.held_folder, path.name))
            names |= {
                name
                for name in ours.keys() & theirs.keys()
                if ours[name][0] == theirs[name][0] and ours[name] != theirs[name]
            }
        if names:
            return step, sorted(names)
    return None, []


def _read(path: Path) -> dict[str, tuple[str, str]]:
    return (
        msgspec.json.decode(path.read_bytes(), type=dict[str, tuple[str, str]])
        if path.exists()
        else {}
    )
