"""Find the tensors that a restart has lost, for `unbroken check`.

That command trains a script in several *trials*, with and without a restart. Equal weights do not
prove that nothing was lost: a moving average may have started anew. So each trial writes a
fingerprint of every tensor that the trainer can reach, whether snapshots hold the tensor or not.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import NamedTuple

import msgspec

from unbroken.core.launch.trial import Trial


class TensorFingerprint(NamedTuple):
    """A tensor's dtype and shape as text, and a hash of its values."""

    form: str
    digest: str


def write_fingerprints(
    fingerprints: Callable[[], Mapping[str, TensorFingerprint]],
    trial: Trial | None,
    step: int,
    rank: int,
) -> None:
    """Write this rank's fingerprints, by path, to a file. Call after each step.

    Does nothing outside a trial, or until the step after the trial's restart.
    """
    if trial is not None and step > trial.kill_step:
        Path(trial.held_folder).mkdir(exist_ok=True)
        file = Path(trial.held_folder, f"{step}-{rank}.json")
        file.write_bytes(msgspec.json.encode(fingerprints()))


def first_held_difference(one: Trial, other: Trial, steps: range) -> tuple[int | None, list[str]]:
    """Return the first step at which two trials differ, and the paths of the differing tensors.

    Returns `(None, [])` if the trials agree on all ranks. A tensor is ignored if only one trial has
    it, or if its dtype or shape differs, because it is probably a cache.
    """
    for step in steps:
        differing = set()
        for file in Path(one.held_folder).glob(f"{step}-*.json"):
            ours = _read_fingerprints(file)
            theirs = _read_fingerprints(Path(other.held_folder, file.name))
            differing |= {
                path
                for path in ours.keys() & theirs.keys()
                if ours[path].form == theirs[path].form and ours[path].digest != theirs[path].digest
            }
        if differing:
            return step, sorted(differing)
    return None, []


def _read_fingerprints(file: Path) -> dict[str, TensorFingerprint]:
    if not file.exists():
        return {}
    return msgspec.json.decode(file.read_bytes(), type=dict[str, TensorFingerprint])
