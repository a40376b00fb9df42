"""Compare the weights that a script starts with against those that it started with when the run was
created.

`JobCheck` uses this to notice, for example, a fine-tuning of another base model in an old folder.
Other values alone prove nothing. An unseeded script draws new weights at each start (the verdict is
"drawn again"), and a script that resumes by itself loads its own checkpoint (it is "same").
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Literal

import numpy as np
import torch

from unbroken.state.flatten import Item

NUM_TENSORS = 24
NUM_SAMPLES = 64

ROUNDING = 2**-8
"""The relative error of bfloat16."""

MIN_PROGRESS = 0.15
"""The cosine from which a change of the initial weights counts as the run's own training.

Unrelated changes give about 0.03.
"""

Sketch = dict[str, bytes]
"""Samples as float32, by the pointer and the shape of their tensor or shard.

Shards of another mesh therefore have other keys.
"""

Verdict = Literal["same", "drawn again", "other"]
Vector = np.ndarray[Any, np.dtype[np.float64]]


def sketch_weights(items: Iterable[Item]) -> Sketch:
    """Sample tensors in proportion to their size, so that a base model outweighs its adapters and
    heads.
    """
    weights = [
        (item.piece, item.data)
        for item in items
        if item.piece.kind in ("parameter", "frozen") and torch.is_tensor(item.data)
    ]
    ends = np.cumsum([tensor.numel() for _, tensor in weights])
    if not weights or not ends[-1]:
        return {}
    chosen = np.searchsorted(
        ends, (np.arange(NUM_TENSORS) + 0.5) * ends[-1] / NUM_TENSORS, side="right"
    )
    sketch = {}
    for piece, tensor in (weights[number] for number in sorted(set(chosen))):
        sample = _sample(tensor.detach()).cpu()
        real = sample.real if sample.is_complex() else sample
        sketch[f"{piece.pointer} {piece.shape}"] = real.float().contiguous().numpy().tobytes()
    return sketch


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    stride = tensor.numel() // NUM_SAMPLES | 1
    if tensor.is_contiguous():
        return tensor.reshape(-1)[::stride][:NUM_SAMPLES]
    # Flattening would copy the whole tensor, on a device that may be full.
    indices = range(0, tensor.numel(), stride)[:NUM_SAMPLES]
    positions = (np.unravel_index(index, tensor.shape) for index in indices)
    return torch.stack([tensor[tuple(map(int, position))] for position in positions])


def judge_weights(
    created: Sketch, now: Sketch, trained: Sketch, *, has_other_source: bool
) -> Verdict:
    """Compare the script's weights `now` with those of the run's first start.

    The first of these that applies gives the verdict:

    1. "same": at most half of the tensors have changed, or those equal the checkpoint's.
    2. "drawn again": the new values are unrelated to the old, with the same spread and source.
    3. "other": most have another spread, which the run's own training has not given them.
    4. "same" if they have moved towards the checkpoint's values, and otherwise "other".

    Args:
        created: The script's weights at the first start.
        now: Its weights at this start.
        trained: The weights of the checkpoint.
        has_other_source: The model says that it was loaded from another place than at the first
            start.
    """
    names = sorted(
        name
        for name in created.keys() & now.keys() & trained.keys()
        if len(created[name]) == len(now[name])
    )
    before, after, reached = (_vectors(sketch, names) for sketch in (created, now, trained))
    changed = [name for name in names if not _is_close(before[name], after[name])]
    if 2 * len(changed) <= len(names) or all(
        _is_close(reached[name], after[name]) for name in changed
    ):
        return "same"

    scales = {name: max(before[name].std(), after[name].std(), 1e-12) for name in changed}

    def pooled(vectors: Mapping[str, Vector]) -> Vector:
        """Join the changed tensors' samples, centred and scaled so that each counts alike."""
        return np.concatenate(
            [(vectors[name] - vectors[name].mean()) / scales[name] for name in changed]
        )

    old, new = pooled(before), pooled(after)
    # Two draws from one distribution are uncorrelated, and have about the same spread.
    is_related = len(old) >= NUM_SAMPLES and _cosine(old, new) > 0.6
    is_rescaled = 2 * sum(_is_rescaled(before[name], after[name]) for name in changed) > len(
        changed
    )
    if not (is_related or is_rescaled or has_other_source):
        return "drawn again"
    if 2 * sum(
        _is_rescaled(before[name], after[name]) and not _is_rescaled(before[name], reached[name])
        for name in changed
    ) > len(changed):
        return "other"  # the run's own training has kept the scale
    # Among unrelated weights, both differences would contain `old`, and so always look alike.
    progress = (
        _cosine(new - old, pooled(reached) - old) if is_related else _cosine(new, pooled(reached))
    )
    return "same" if progress > MIN_PROGRESS else "other"


def _vectors(sketch: Sketch, names: Iterable[str]) -> dict[str, Vector]:
    return {
        name: np.nan_to_num(np.frombuffer(sketch[name], np.float32)).astype(np.float64)
        for name in names
    }


def _is_close(one: Vector, other: Vector) -> bool:
    return bool(np.allclose(one, other, rtol=ROUNDING, atol=1e-5 * np.abs(one).max()))


def _is_rescaled(one: Vector, other: Vector) -> bool:
    """Return True if two draws from one distribution cannot explain the samples' spreads."""
    low, high = sorted((one.std(), other.std()))
    return len(one) >= NUM_SAMPLES // 2 and bool(high > 2.5 * low)


def _cosine(one: Vector, other: Vector) -> float:
    return float(one @ other / max(float(np.linalg.norm(one) * np.linalg.norm(other)), 1e-30))
