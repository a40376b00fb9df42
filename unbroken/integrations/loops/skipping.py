"""Leave out a bad step, such as one whose batch gives a NaN, in a loop that we do not control.

There are two ways:

- If the batches come from the `for` statement or from `next()`, they are taken and dropped, and the
  loop's body does not run (`take_batches`).
- Otherwise only the body can move the data on, as with `batch = get_batch()`. The body then runs,
  but the optimizers' `step` does nothing (`suppressed_updates`).

`can_drop` chooses from the source alone, so all ranks make the same choice.
"""

from __future__ import annotations

import ast
import contextlib
import functools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import deepcopy
from itertools import islice
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from unbroken.integrations.loops.cursors import Cursor
from unbroken.integrations.loops.levels import Level
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.sites import last_name
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch


def can_drop(level: Level) -> bool:
    """Return True if a step's batches can be taken without running the loop's body."""
    if level.has_inner or _prefetches(level):
        return False
    return level.cursor is not None or "next" in level.site.summary.names


def take_batches(level: Level, num_iterations: int, cursors: Sequence[Cursor]) -> list[Any]:
    """Take one step's items from the loop's iterators, and return them.

    It takes `num_iterations` items from a `for` statement's own iterator. From each of the other
    `cursors`, it takes as many as the previous step did. The result is empty if the loop has run
    out of items.
    """
    others = [cursor for cursor in dict.fromkeys(cursors) if cursor is not level.cursor]
    shares = {cursor: cursor.taken_in(LOADERS.step - 1) for cursor in others}
    # The first step has no previous one to go by, so assume one `next()` for each iterator.
    if LOADERS.step == 1 and "next" in level.site.summary.names:
        shares = dict.fromkeys(others, 1)

    LOADERS.is_dropping = True
    try:
        taken = [] if level.cursor is None else list(islice(level.cursor, num_iterations))
        if taken or level.cursor is None:
            taken += [batch for cursor, share in shares.items() for batch in islice(cursor, share)]
    finally:
        LOADERS.is_dropping = False
    return taken


@contextlib.contextmanager
def suppressed_updates(
    optimizers: Iterable[Optimizer],
    models: Iterable[nn.Module],
    on_step: Callable[[Optimizer], None],
) -> Iterator[None]:
    """In the `with` block, make each optimizer's `step()` call `on_step` instead of updating.

    The bad batch still runs forward, and may spoil buffers such as BatchNorm's statistics. So each
    buffer that is not finite afterwards gets its earlier value back.
    """
    buffers = [
        (buffer, buffer.clone())
        for model in models
        for buffer in model.buffers()
        if buffer.is_floating_point()
    ]
    with contextlib.ExitStack() as patches:
        for optimizer in optimizers:
            patches.enter_context(
                Patch(declared.SKIPPED_STEP, optimizer, step=_idle_step(optimizer, on_step))
            )
        yield
    with torch.no_grad():
        for buffer, before in buffers:
            if not buffer.isfinite().all():
                buffer.copy_(before)


def _idle_step(optimizer: Optimizer, on_step: Callable[[Optimizer], None]) -> Callable[..., Any]:
    """Return a replacement for `optimizer.step` that runs a closure, but changes no parameter."""

    @functools.wraps(optimizer.step)
    def step(closure: Callable[[], Any] | None = None, **_: Any) -> Any:
        on_step(optimizer)
        return None if closure is None else closure()

    return step


def _prefetches(level: Level) -> bool:
    """Return True if the body keeps the result of `next()` for the following iteration.

    The bad batch is then already in a variable, and taking another from the iterator would drop the
    wrong one.
    """
    for node in ast.walk(level.site.node):
        if isinstance(node, ast.Assign) and "next" in map(last_name, ast.walk(node.value)):
            assigned = {last_name(part) for target in node.targets for part in ast.walk(target)}
            if assigned & level.live_at_head:
                return True
    return False


class StepSkipper:
    """Knows how many iterations a step takes, such as 4 with accumulation, and skips that many.

    Args:
        on_step: Is called instead of `optimizer.step()` while the optimizers are turned off.

    Attributes:
        iterations_in_step: How many iterations of the innermost loop the current step has begun.
        iterations_per_step: How many iterations the last step took.
    """

    def __init__(self, trained: TrainedObjects, on_step: Callable[[Optimizer], None]) -> None:
        self._trained = trained
        self._on_step = on_step
        self.iterations_in_step = 0
        self.iterations_per_step = 1
        self._has_dropped_no_data = False
        """True if the previous step was skipped by dropping items that were only integers.

        In `for step in range(n): batch = get_batch()`, that does not move the data on. If the next
        step is bad too, it is therefore skipped by running the body without an update.
        """
        self._schedules = contextlib.ExitStack()
        self._suppression: contextlib.ExitStack | None = None
        """Open while a skipped step's body runs with `optimizer.step` turned off."""

    def state(self) -> dict[str, Any]:
        """Return the entries of a rank's snapshot. The keys are stored."""
        return {
            "update_interval": self.iterations_per_step,
            "has_dropped_no_data": self._has_dropped_no_data,
        }

    def restore(self, saved: Mapping[str, Any]) -> None:
        self.iterations_per_step = saved.get("update_interval", 1)
        self._has_dropped_no_data = saved.get("has_dropped_no_data", False)

    def skip(self, level: Level, cursors: Callable[[], Sequence[Cursor]]) -> list[Any]:
        """Drop the step's batches and return them, or else turn the optimizers off for it."""
        if can_drop(level) and not self._has_dropped_no_data and not self.iterations_in_step:
            batches = take_batches(level, self.iterations_per_step, cursors())
            if batches:
                self.allow_updates()
                self._has_dropped_no_data = all(type(batch) is int for batch in batches)
                return batches
        if self._suppression is None:
            trained = self._trained
            for scheduler in trained.schedulers.values():
                self._schedules.callback(
                    scheduler.load_state_dict, deepcopy(scheduler.state_dict())
                )
                for group in scheduler.optimizer.param_groups:
                    settings = {key: deepcopy(group[key]) for key in group.keys() - {"params"}}
                    self._schedules.callback(group.update, settings)
            self._suppression = contextlib.ExitStack()
            self._suppression.enter_context(
                suppressed_updates(trained.torch_optimizers, trained.models.values(), self._on_step)
            )
        return []

    def end_step(self) -> None:
        """Call when a step ends whose body has run."""
        self.allow_updates()
        self.iterations_per_step = self.iterations_in_step or self.iterations_per_step
        self._has_dropped_no_data = False

    def leave_level(self) -> None:
        """Call when a loop ends. A scheduler that steps after it is not part of a skipped step."""
        self.iterations_in_step = 0
        self._schedules.close()

    def allow_updates(self) -> None:
        """Turn the optimizers on again after a skipped step, and undo its schedulers' steps."""
        if self._suppression is not None:
            self._schedules.close()
            self._suppression.close()
            self._suppression = None
