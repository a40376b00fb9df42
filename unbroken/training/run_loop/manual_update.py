"""Manual updates with `run.update()`, for several optimizers or several passes over one batch.

    for batch in run:
        with run.update() as update:
            for micro in batch:
                micro.backward(discriminator_loss(micro.x))
            update.reduce()                  # .grad is now the step's gradient, identical on every
                                             # rank
            discriminator_optimizer.step()
            for micro in batch:              # the same units again, with new random numbers
                micro.backward(generator_loss(micro.x))
            update.reduce()
            generator_optimizer.step()

Units computed before the block are reduced on entry. A manual update cannot be undone or retried in
place, because an optimizer may have run. A failed collective therefore raises StepLost, and all
ranks resume from a snapshot. It cannot be skipped either: non-finite state is detected at the
boundary, all ranks roll back, and the replay skips the step.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

from unbroken.agent.heartbeat import Phase
from unbroken.core.errors import StepLost
from unbroken.core.ports import failpoint
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.progress import Applied
from unbroken.training.run_loop.step.optimizers import Allowed
from unbroken.training.run_loop.stepper import Stepper


class ManualStepper(Stepper):
    """A `Stepper` that also supports `run.update()`."""

    @contextmanager
    def update(self, stop: Callable[[], bool]) -> Iterator[OwnUpdate]:
        """Enter the block in which the loop reduces and applies gradients itself.

        Call `close_update` afterwards.

        Raises RuntimeError outside a batch, on a second use for one batch, or if the gradients were
        not reduced.
        """
        try:
            self._open()
            update = OwnUpdate(lambda: self._reduce_pass(stop()))
            if self._batch.begun:
                update.reduce()
            yield update
            self._streams.leave()
            if self._reduced is None or self._batch.begun:
                raise RuntimeError(
                    "run.update() ended without update.reduce() after the last pass over the "
                    "batch: its gradients are lost"
                )
        except BaseException:  # raised again: only ends what it has interrupted
            self.is_own = False
            raise

    def close_update(self, now_s: Callable[[], float]) -> Applied:
        """Commit the update that the loop has applied.

        `now_s` is called afterwards, for the step's timestamp.
        """
        assert self._reduced is not None
        applied = self._update.finish(self._reduced, self._update.optimizers.have_run)
        return self._done(applied, self._reduced, "apply", now_s)

    def _open(self) -> None:
        self._streams.leave()
        if not self.is_inside or self._outcome is not None or self.is_own:
            raise RuntimeError(
                "call run.update() inside the loop over the run, once per batch, in place of "
                "run.step()"
            )
        self.is_own = True
        self._update.allow_optimizer_step(Allowed.WITH_CLOSURE)

    def _reduce_pass(self, stop: bool) -> float:
        """Reduce one pass over the batch into `.grad`.

        Returns the mean loss, or NaN if there is none.
        """
        self._streams.leave()
        if not self.is_own:
            raise RuntimeError(
                "call update.reduce() inside the block of `with run.update() as update`"
            )
        self._require_all_units("update.reduce()")
        failpoint("step.reduce")
        try:
            reduced = self._update.reduce(
                self._flags(stop), lambda: self._heartbeat.mark(Phase.COLLECTIVE)
            )
        except ExchangeFailed as error:
            self._exchange.abandon()
            step = self._counters.step + 1
            raise StepLost(
                f"step {step}: a collective failed inside run.update(), which cannot be retried "
                f"in place: {error}"
            ) from error
        self._guard.reduced(reduced)
        self._heartbeat.mark(Phase.UPDATE)
        self.is_whole = False
        self._update.deliver(reduced)
        self._update.begin_pass()
        self._update.allow_optimizer_step(Allowed.ALWAYS)
        self._reduced = reduced
        self._turn += 1
        self._batch.begun = False
        failpoint("step.optimizer")
        return float("nan") if reduced.loss is None else reduced.loss


class OwnUpdate:
    """The handle that `with run.update()` yields."""

    def __init__(self, reduce: Callable[[], float]) -> None:
        self._reduce = reduce

    def reduce(self) -> float:
        """Sum the units' gradients over all ranks, in unit order. Call on all ranks.

        `.grad` holds the result until the next unit starts. You may unscale, clip or modify it and
        step optimizers, identically on every rank. The batch can then be iterated again, from the
        current buffers and with new random numbers. Costs two collectives of the gradient's size.

        Returns:
            The mean loss of the pass, or NaN if none was given.

        Raises:
            StepLost: A collective failed.
            GaveUp: The loss is not finite under `Anomalies(nan="stop")`.
        """
        return self._reduce()
