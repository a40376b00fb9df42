"""Shrink a failing program with Hypothesis."""

import contextlib
import itertools
from functools import cache

from hypothesis import Phase, find, settings, strategies
from hypothesis.errors import NoSuchExample

from tests.generator.catalogue import complete
from tests.generator.program import Program

# Nearly always True, so the search starts near the failing program. It shrinks to False.
_IS_KEPT = strategies.sampled_from([False] + [True] * 63)
_SETTINGS = settings(
    database=None, deadline=None, derandomize=True, phases=[Phase.generate, Phase.shrink]
)


def shrink(program, fails):
    """Return the program without the habits that `fails(program)` does not need."""
    names = [name for name in program.names if name not in complete(())]
    smaller = strategies.tuples(*[_IS_KEPT] * len(names)).map(
        lambda kept: Program(complete(set(itertools.compress(names, kept))), program.seed)
    )
    fails = cache(fails)  # a run takes seconds, and Hypothesis rejects answers that change
    with contextlib.suppress(NoSuchExample):
        return find(smaller, lambda one: one == program or fails(one), settings=_SETTINGS)
    return program
