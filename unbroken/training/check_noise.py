"""Find lost state for `unbroken check` in a job whose kernels are nondeterministic.

Two resumes from one checkpoint differ only by noise. Lost state puts both much further from the
uninterrupted run. The differences are added up for each part of the state, because those of a
single small tensor depend too much on chance.
"""

from __future__ import annotations

from collections.abc import Sequence

from unbroken.checkpoint.archive import open as open_run
from unbroken.checkpoint.diff import Difference
from unbroken.core.tensors.rounding import is_rounding
from unbroken.training.recomputed import CLOSE_STEPS

_TRAINED = ("/model/parameters", "/model/buffers", "/optimizer/state")
_UNROUNDED = ("/rng", "/counters/samples")
"""State that rounding cannot change. Values in neither tuple, such as a running loss, may differ by
any share, and count only through their effect on the trained state.
"""


def beyond_noise(
    whole: str, first: str, second: str, *, middle: int
) -> tuple[int | None, list[str]]:
    """Return the first step at which two resumes from `middle` have lost state, and what differs.

    The first three arguments are the run folders of the uninterrupted run and of the two resumes.
    Only the first few steps are compared, because the noise grows with each.
    """
    runs = reference, resumed, again = [open_run(folder) for folder in (whole, first, second)]
    common = set.intersection(*({one.step for one in run.steps()} for run in runs))
    for step in sorted(step for step in common if step > middle)[:CLOSE_STEPS]:
        lost = _lost_parts(
            deviation=_sizes(resumed.diff(reference, step, step).differences),
            noise=_sizes(resumed.diff(again, step, step).differences),
            movement=_sizes(reference.diff(reference, middle, step).differences),
        )
        if lost:
            return step, lost
    return None, []


def _lost_parts(
    *, deviation: dict[str, float], noise: dict[str, float], movement: dict[str, float]
) -> list[str]:
    """Return the parts of the state whose deviation is more than noise.

    Args:
        deviation: By part, the distance between a resume and the uninterrupted run.
        noise: That between the two resumes.
        movement: How far the uninterrupted run has moved since the checkpoint.
    """
    lost = [part for part in _UNROUNDED if deviation[part] and not noise[part]]
    for part in _TRAINED:
        if not is_rounding(deviation[part], scale=movement[part], noise=noise[part]):
            lost.append(part)
    return lost


def _sizes(differences: Sequence[Difference]) -> dict[str, float]:
    sizes = dict.fromkeys((*_UNROUNDED, *_TRAINED), 0.0)
    for found in differences:
        part = next(filter(found.name.startswith, sizes), None)
        # Python's generator is left out, because libraries draw from it in their threads.
        if part in _UNROUNDED and not found.name.startswith("/rng/python"):
            sizes[part] += 1
        elif part in _TRAINED and found.num_elements > 1:  # a step counter would outweigh the rest
            sizes[part] += found.max_abs or 0.0
    return sizes
