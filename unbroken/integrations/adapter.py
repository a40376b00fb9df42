"""The base class that connects a training library's loop to a run.

Such a library, like Lightning or torchtitan, is a *stack*. A *batch split* is the batch size, the
gradient accumulation and the number of ranks together.

docs/adapters.md explains how to write an adapter.

A subclass describes the trainer, and reports the loop's events in this order, on all ranks:

    open()                           # restores the newest snapshot, or creates the run
    ...                              # the stack's start-up hooks, which also ran before that
                                     # snapshot
    rewind()                         # undoes what they have changed; start_epoch() calls it if
                                     # nothing has
    for each epoch:
        start_epoch(epoch, done)     # positions the loader
        for each step:
            before_fetch()           # ends the previous step, and may take a snapshot
            after_fetch()
            begin_batch(batch)       # for each micro-batch
            end_batch(loss)
            end_step()               # after the optimizer step
            before_evaluation()      # optional; a restart from there calls resume_step() before
                                     # start_epoch()
    boundary(last=True)
    close()

An exact resume depends on the order in which the state, the random number generators and the loader
are restored. That order is here and in `resume_order`, and in no subclass.
"""

from __future__ import annotations

import enum
import functools
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from itertools import islice
from types import TracebackType
from typing import Any, ClassVar, Concatenate, ParamSpec, TypeVar

from typing_extensions import Self

from unbroken.core.codec.metrics import with_valid_names
from unbroken.core.interpreter.meter import METER, decorated, metered, unmetered
from unbroken.core.interpreter.restore_parts import TRAINING_DATA, is_left_out
from unbroken.core.journal.inexact import Finding
from unbroken.core.options.permissions import Permission
from unbroken.core.order.ledger import UNKNOWN_UNIT
from unbroken.data.batch_size import num_samples
from unbroken.data.failed import loaded
from unbroken.integrations.hook_changes import require_replacements, scheduler_changes
from unbroken.integrations.hooks import do_nothing
from unbroken.integrations.leaving_loops import NextOwnSave, watch_next_save
from unbroken.integrations.library_changes import fits_libraries, live_objects
from unbroken.integrations.opening import try_to_open
from unbroken.integrations.pretrained import record_model_files
from unbroken.integrations.resume_order import ResumeOrder
from unbroken.integrations.training_setup import (
    Origin,
    TrainingSetup,
    by_key,
    parts_of,
    recorded_origin,
)
from unbroken.integrations.versions import check_version, require_attributes
from unbroken.patching import table as declared
from unbroken.patching.patch import Declaration, Patch
from unbroken.state.settings import hyperparameters
from unbroken.state.stages import undo_shape_inference
from unbroken.training.own_loops.batch_digest import PendingDigest, digest_later, thinned
from unbroken.training.own_loops.held.roots import Roots
from unbroken.training.own_loops.identity.job import Job
from unbroken.training.own_loops.own_loop import OwnLoop, OwnLoopData
from unbroken.training.own_loops.patience import Patience
from unbroken.training.own_loops.safeguard import Safeguard, guarded
from unbroken.worker.attach.wrapping import attach

__all__ = ["Adapter", "LoopPhase", "Origin", "Patience", "Roots", "TrainingSetup", "attach"]

P = ParamSpec("P")
A = TypeVar("A", bound="Adapter")


class LoopPhase(enum.Enum):
    """Where an adapter's training is."""

    UNOPENED = "there is no run"
    RESTORED = "the start-up hooks run again, and `rewind` is still to come"
    READY = "the state is the one that training starts from"
    BETWEEN_STEPS = "training has started"
    IN_STEP = "from `before_fetch` to `end_step`"
    STEP_ENDED = "between steps, and `before_evaluation` may still keep the last one"

    @functools.cached_property
    def has_started(self) -> bool:
        """Whether training has started in this process."""
        return self not in (LoopPhase.UNOPENED, LoopPhase.RESTORED, LoopPhase.READY)


def _if_open(event: Callable[Concatenate[A, P], None]) -> Callable[Concatenate[A, P], None]:
    """Make an event method do nothing if there is no run, so that a subclass need not check.

    The method's time also counts towards unbroken's overhead (`metered`).
    """
    measured = metered(event)

    @functools.wraps(event)
    def checked(self: A, /, *args: P.args, **kwargs: P.kwargs) -> None:
        if self.loop_phase is not LoopPhase.UNOPENED:
            (measured if METER.began_s is None else event)(self, *args, **kwargs)

    return checked


class Adapter:
    """Connects one training of a stack to a run.

    As a context manager, it calls `install` first and closes the run at the end.

    A subclass implements `describe`, and usually `install`, `rank_state` and `load_rank_state`. It
    calls the other methods.

    Args:
        trainer: The stack's object that trains.
        directory: The run folder.
        **options: The options of `unbroken.follow`.

    Attributes:
        package: The stack's name on PyPI. Its version is checked when the adapter is created.
        lowest: The lowest supported version. An older one is refused.
        untested: The first version that is not tested. It causes a warning.
        may_train_unprotected: Whether `open` may return False. A script that calls the run itself
            cannot do without it.
        is_unfit: A library lacks a name that is needed, so the job trains without a run.
        original: What `wrap` has replaced, by name.
        run_options: The options. They may be changed until `open`.
        exit_stack: What is undone when the run is closed.
        loop_phase: Where the training is. Only the events change it.
        resume_order: The loaders and the generators during a resume.
        own_loop: The open run. docs/adapters.md lists its members for adapters.
    """

    package: ClassVar[str] = ""
    lowest: ClassVar[tuple[int, ...]] = ()
    untested: ClassVar[tuple[int, ...]] = ()
    may_train_unprotected: ClassVar[bool] = True
    declaration: ClassVar[Declaration] = declared.PLUG_IN
    """The row of the table of patches that names what `wrap` replaces."""

    own_loop: OwnLoop
    safeguard: Safeguard | None = None
    """That of the open run, for the methods that are `guarded`."""

    def __init__(self, trainer: Any, directory: str | os.PathLike[str], **options: Any) -> None:
        if self.package:
            check_version(self.package, self.lowest, self.untested)
        self.trainer = trainer
        self.directory = directory
        self.is_unfit = False
        self.original: dict[str, Any] = {}
        self.run_options = options
        self.exit_stack = ExitStack()
        self.loop_phase = LoopPhase.UNOPENED
        self.resume_order = ResumeOrder()
        self._next_own_save: NextOwnSave | None = None

        # The step in progress.
        self._digest: str | PendingDigest = ""
        self._samples = 0
        self._dropped: list[Any] = []
        self._pending: dict[str, Any] | None = None

    # -- what a subclass implements ----------------------------------------------------------------

    def describe(self) -> TrainingSetup:
        """Return the trainer's objects and settings. `open` calls it."""
        raise NotImplementedError

    def install(self) -> None:
        """Connect the stack's hooks to the events, usually with `wrap`.

        Entering the context calls it.
        """

    def rank_state(self) -> dict[str, Any]:
        """Return the rest of this rank's state, such as counters, as tensors and plain values.

        Each step may call it.
        """
        return {}

    def load_rank_state(self, saved: Mapping[str, Any]) -> None:
        """Restore what `rank_state` returned.

        It is called by `open`, and again if start-up hooks are undone.
        """

    def holds(self) -> Mapping[str, Any]:
        """Return the objects that may hold further state, by names that are the same at each start.

        What changes in them is saved.
        """
        return {"trainer": self.trainer}

    # -- the run -----------------------------------------------------------------------------------

    @property
    def is_open(self) -> bool:
        """Whether `open` has succeeded. Until then, and after a failure, all events are ignored."""
        return self.loop_phase is not LoopPhase.UNOPENED

    @property
    def is_resumed(self) -> bool:
        """Whether `open` has restored a snapshot.

        The stack must then not load a checkpoint of its own.
        """
        return self.is_open and self.own_loop.is_resumed

    @property
    def skips_step(self) -> bool:
        """Whether the coming step is left out.

        If so, pass its batches to `drop` instead of computing, and then call `end_step`.
        """
        is_open = self.loop_phase is not LoopPhase.UNOPENED
        return is_open and self.own_loop.may_skip and self.own_loop.skips_step

    def wrap(self, owner: Any, /, **replacements: Any) -> None:
        """Replace attributes of an object until the run is closed. `original` has the earlier ones.

        The time in the replacements counts as unbroken's, apart from their calls of `original`.

        Raises:
            Refused: The object lacks one of them, as it may in another version of the stack.
        """
        require_attributes(owner, replacements, self.package, self.lowest, self.untested)
        for name in replacements:
            self.original[name] = decorated(getattr(owner, name), unmetered)
        patch = Patch(
            self.declaration, owner, decorate=lambda hook: decorated(hook, metered), **replacements
        )
        self.exit_stack.enter_context(patch)

    def open(self) -> bool:
        """Restore the newest snapshot into the objects of `describe`, or create the run from them.

        Returns:
            False if a bug or a changed library has prevented the run from being created. `wrap` is
            undone, and the job trains without a run.

        Raises:
            NoCheckpoint: A checkpoint is required, and none is usable.
            Refused: The folder is in use, or its state does not fit the objects.
        """
        if not self.may_train_unprotected:
            self._open()
            return True
        if not self.is_unfit and try_to_open(self.directory, self._open) and self.is_open:
            return True
        self.abandon()
        self.loop_phase = LoopPhase.UNOPENED
        return False

    def close(self) -> None:
        """Undo `wrap`, wait until the last snapshot is durable, and release the run. Idempotent."""
        self._release()
        if self.is_open:
            self.own_loop.close()

    def leave(self, error: BaseException) -> None:
        """Undo `wrap`, and report that an error ends this rank, so that the others do not wait for
        it.
        """
        self._release()
        if self.is_open:
            self.own_loop.leave(error)

    def abandon(self) -> None:
        """Like `close`, for a training that ends inside a step. That step is not saved."""
        self._release()
        if self.is_open:
            self.own_loop.abandon()

    def __enter__(self) -> Self:
        try:
            self._require_fit([self.trainer], self.install)
        except BaseException:
            self._release()
            raise
        if self.is_unfit:
            self._release()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is None:
            self.close()
        elif isinstance(error, Exception):
            self.leave(error)
        else:
            # A stop request has closed the run already. After any other exit, the process's exit
            # handler does.
            self._release()

    # -- the events of the loop --------------------------------------------------------------------

    @_if_open
    def rewind(self) -> None:
        """Return to the restored state, after the hooks that had also run before the snapshot.

        Only the first call has an effect.

        Those hooks must run again, because they may create things that no snapshot holds. A new run
        ignores this call.
        """
        order = self.resume_order
        if self.loop_phase is LoopPhase.RESTORED:
            self.loop_phase = LoopPhase.READY
        elif not order.has_remembered:
            return

        if order.undo() and self.is_resumed:
            self._load_whole_rank_state()
        self._described.on_rewind()

        # Only now do the objects exist that the hooks create.
        order.settle()
        order.restore_other_loaders()

        # The generators come last, because all of the above may draw from them.
        if not order.is_replaying:
            order.restore_loader()
            order.restore_generators()

    @_if_open
    def expect_rewind(self) -> None:
        """Make `rewind` return to the present state.

        Call it after an import whose position the adapter takes over.
        """
        self.loop_phase = LoopPhase.RESTORED
        self.resume_order.keep_generators()

    @_if_open
    def enter_loop(self) -> None:
        """Start the training, as the first `start_epoch` does, without positioning the loader.

        Only the first call has an effect.
        """
        if not self.loop_phase.has_started:
            self.rewind()
            if self.is_resumed and self.own_loop.is_trained:
                lacks_collate = self.resume_order.lacks_collate
                require_replacements(self.own_loop.rank_state, lacks_collate=lacks_collate)
            self.loop_phase = LoopPhase.BETWEEN_STEPS
            self.own_loop.enter()

    @_if_open
    def start_epoch(self, epoch: int = 0, done: int = 0) -> None:
        """Position the loader, after the epoch's start hooks.

        A stack without epochs calls it once, before its first step.

        The first call starts the training. A new run takes its first snapshot there.

        Args:
            epoch: The number of finished epochs.
            done: The number of this epoch's batches that the snapshot includes.
        """
        self.rewind()
        self.resume_order.position_loader(epoch, done, is_mid_epoch=done > 0)
        self.enter_loop()

    def batches(self, epoch: int, done: int = 0) -> Iterator[Any]:
        """Yield the rest of an epoch from the loader of `describe`, in place of `start_epoch`,
        `before_fetch` and `after_fetch`.

        The last step of an epoch ends in the next call, so its snapshot includes the hooks at the
        end and at the start of an epoch.
        """
        self.boundary()
        self.start_epoch(epoch, done)
        length = self.resume_order.loader.length
        batches = self.resume_order.loader.iterate()
        if length is not None and is_left_out(TRAINING_DATA):  # the epoch keeps its length
            batches = islice(batches, length - done)
        while True:
            if done != length:
                self.before_fetch()
            batch = next(batches, _END)
            self.after_fetch()
            if batch is _END:
                return
            done += 1
            yield batch

    @_if_open
    def before_fetch(self) -> None:
        """Call before each fetch.

        The first one of a step ends the previous step, with its logging and evaluation.
        """
        if self.loop_phase is LoopPhase.IN_STEP:
            return
        if self.loop_phase is not LoopPhase.STEP_ENDED:
            self.enter_loop()
        if self._next_own_save is not None:
            self._next_own_save.look(self.own_loop.completed)
        self.own_loop.boundary()
        self.own_loop.begin()
        self.loop_phase = LoopPhase.IN_STEP

    @_if_open
    def cancel_step(self) -> None:
        """Call if the fetch after `before_fetch` has found the end of the data.

        A step that has had a batch goes on.
        """
        if self.loop_phase is LoopPhase.IN_STEP and self.own_loop.no_data():
            self.loop_phase = LoopPhase.BETWEEN_STEPS

    @_if_open
    def restart_step(self) -> None:
        """Like `before_fetch`, but begin a step even if the previous one has not ended, as after a
        stream's last, empty fetch.
        """
        if self.loop_phase is LoopPhase.IN_STEP:
            self.loop_phase = LoopPhase.BETWEEN_STEPS
        self.before_fetch()

    @_if_open
    def after_fetch(self) -> None:
        """Call after each fetch from the loader of `describe`.

        The first one after a restart completes the resume.
        """
        self.resume_order.after_fetch()

    @_if_open
    def begin_batch(self, batch: Any, samples: int | None = None) -> None:
        """Call before the forward pass of a micro-batch.

        `samples` defaults to the length of its first tensor.
        """
        loaded(batch)  # raises the loader's error, which is none of ours
        self._record_batch(batch, samples)

    @_if_open
    def end_batch(self, loss: Any = None) -> None:
        """Call after the backward pass.

        The journal adds each rank's values of `loss` in a step, and averages over the ranks.
        """
        self.own_loop.unit(self._digest, self._samples, loss)

    @_if_open
    def drop(self, batches: Sequence[Any]) -> None:
        """Record batches of a step that is left out. See `skips_step`."""
        self._dropped.extend(batches)

    @_if_open
    def end_step(self, *, skipped: bool = False) -> None:
        """Call after the optimizer step.

        `skipped` means that a GradScaler has skipped it after an overflow.

        Raises:
            StepLost: Another rank has failed, or the replicas differ.
            GaveUp: The state is no longer finite.
        """
        if self._dropped:
            self.own_loop.drop(self._dropped)
            self._dropped = []
        self.own_loop.step(skipped=skipped)
        self.loop_phase = LoopPhase.STEP_ENDED

    @_if_open
    def before_evaluation(self, /, **pending: Any) -> None:
        """Call after `end_step` if an evaluation or a save is due, so that a failure in it does not
        repeat the step.

        Only the first call after a step counts. An adapter that calls this must also call
        `resume_step`.

        Args:
            **pending: Tensors and plain values that `resume_step` returns.
        """
        if self.loop_phase is not LoopPhase.STEP_ENDED:
            return
        self.loop_phase = LoopPhase.BETWEEN_STEPS
        self._pending = pending
        try:
            self.own_loop.before_evaluation()
        finally:
            self._pending = None

    def resume_step(self) -> dict[str, Any] | None:
        """Call after the start-up hooks, and before the first `start_epoch`.

        Returns:
            The arguments of `before_evaluation` if the run resumes there, and otherwise None. The
            adapter must then do what followed that call, up to the end of the step.
        """
        if not self.is_resumed or self.loop_phase.has_started or not self.own_loop.resumes_early:
            return None
        self.rewind()
        self.resume_order.postpone()
        self.enter_loop()
        return dict(self.own_loop.rank_state["pending"])

    @_if_open
    def boundary(self, *, last: bool = False) -> None:
        """End the previous step where no fetch follows.

        With `last`, wait until its snapshot is durable.
        """
        self.cancel_step()
        self.own_loop.boundary(last=last)

    @_if_open
    def log(self, metrics: Mapping[str, Any]) -> None:
        """Record numbers or scalar tensors for the step in progress, or else for the one that has
        just ended.
        """
        if self.loop_phase is LoopPhase.IN_STEP:
            self.own_loop.log_anytime(with_valid_names(metrics))
        else:
            self.own_loop.log(with_valid_names(metrics))

    @_if_open
    def save(self, *, milestone: bool = False) -> None:
        """Take a snapshot at the end of the step that has just ended, even if none is due.

        A milestone is kept for good, in the run folder or in its archive.
        """
        self.own_loop.save(milestone=milestone)

    @_if_open
    def pause(self, by: str) -> None:
        """Call before the last boundary if the loop ends although the training is unfinished, as at
        a time limit. `by` names the cause.
        """
        self.own_loop.pause(by)

    def continues_pause(self) -> bool:
        """Call on all ranks if the restored state says that the loop has stopped.

        Returns:
            True if that was a `pause` in an earlier launch, or early stopping with less patience.
            The adapter must then clear the stop. An automatic restart stays paused.
        """
        return self.is_resumed and self.own_loop.continues_pause()

    # -- opening -----------------------------------------------------------------------------------

    def _require_fit(self, objects: list[Any], prepare: Callable[[], None] = do_nothing) -> None:
        """Set `is_unfit` if the installed libraries lack a name that these objects need."""
        self.is_unfit = not fits_libraries(
            self.directory, objects, prepare=prepare, options=self.run_options
        )

    def _open(self) -> None:
        setup = self._described = self.describe()
        if self.may_train_unprotected:  # `follow` has already called `require_libraries`
            given = setup.model, setup.wrapper, setup.optimizer, setup.scaler, setup.loader
            self._require_fit(live_objects(*given))
            if self.is_unfit:
                return
        self._schedulers = scheduler_changes(by_key(setup.scheduler, "scheduler"))
        order = self.resume_order
        if setup.seed is not None:
            self.run_options.setdefault("seed", setup.seed)
        needs_position = setup.loader is not None and not setup.restores_position
        if needs_position and not order.has_loader:
            order.track_loader(setup.loader)
        try:
            self.own_loop = self._open_loop(setup)
        except BaseException:  # raised again: the loader must be as it was
            order.release()
            raise
        self.safeguard = self.own_loop.safeguard
        self.loop_phase = LoopPhase.READY
        order.connect(self.own_loop, setup.batches_per_step)
        # `find` looks for evaluation loaders, and must know the training loader to exclude it.
        if setup.loader is not None:
            order.evaluation.find(setup.loader)
        if self.is_resumed:
            self._resume(setup)
        self._next_own_save = watch_next_save(self.directory, self.own_loop.session)
        context = self.own_loop.session.context
        if context.exchange.rank == 0:
            models = context.live.state.parts.models
            record_model_files(context.settings.directory, models, self.trainer)
        setup.on_open()

    def _open_loop(self, setup: TrainingSetup) -> OwnLoop:
        order, origin = self.resume_order, setup.origin
        data = OwnLoopData(
            setup.settings,
            setup.batches_per_step,
            rank_state=self._whole_rank_state,
            inexact=order.loader.inexact if order.has_loader else setup.inexact,
            resplit=setup.resplit,
            loader_change=setup.loader_change,
            mismatch=self._data_mismatch,
            first_step=origin.step if origin is not None and origin.counts_on else 0,
            max_steps=setup.max_steps,
            kept_batch=setup.kept_batch,
            early_stopping=setup.early_stopping,
        )
        return OwnLoop(
            self.directory,
            parts=parts_of(setup),
            data=data,
            wrapped=tuple(by_key(setup.wrapper, "model").values()),
            origin=recorded_origin(origin),
            has_loaded=origin is not None and origin.is_loaded,
            goes_on=setup.continues_imports,
            holds=self._roots,
            job=Job(
                setup.dataset,
                setup.data_name,
                setup.model_source,
                setup.refuses_other_job,
                lambda: hyperparameters(self.trainer, by_key(setup.model, "model").values()),
            ),
            **self.run_options,
        )

    def _data_mismatch(self) -> list[Finding]:
        order = self.resume_order
        found = order.loader.mismatch() if order.has_loader else self._described.mismatch()
        if isinstance(found, str):
            found = [Finding.differed(found, needs=Permission.DATA)] if found else []
        return found + order.evaluation.mismatch()

    def _roots(self) -> Roots:
        given = self._described.discovery()
        in_loader = self.resume_order.loader.member_ids() if self.resume_order.has_loader else set()
        return given._replace(
            objects={**self.holds(), **given.objects, "train loader": self.resume_order.assigned},
            ignored_ids={id(self), *in_loader, *given.ignored_ids},
        )

    def _whole_rank_state(self) -> dict[str, Any]:
        own = self.rank_state()
        state = self.resume_order.state() | own
        if self._pending is not None:
            state["pending"] = self._pending
        if settings := self._schedulers.state():
            state["schedulers"] = settings
        return state

    def _load_whole_rank_state(self) -> None:
        self._schedulers.restore(self.own_loop.rank_state.get("schedulers", {}))
        self.load_rank_state(self.own_loop.rank_state)

    def _resume(self, setup: TrainingSetup) -> None:
        """Finish a restore, and prepare for `rewind`."""
        loop = self.own_loop
        loop.restore_errors.note_missing_hooks()
        self.expect_rewind()
        self._load_whole_rank_state()
        self.resume_order.restore_other_loaders()
        self.resume_order.restore_generators()  # a loader may draw a seed when it gets its state
        if loop.is_trained and loop.state.has_stages and setup.stages is None:
            for stage in by_key(setup.model, "model").values():
                undo_shape_inference(stage, loop.streams)
        if setup.has_start_hooks:
            self.resume_order.remember()

    @guarded
    def _record_batch(self, batch: Any, samples: int | None) -> None:
        most = self.own_loop.state.digest_elements
        if self.own_loop.is_quiet:
            self._digest = UNKNOWN_UNIT
        else:
            self._digest = digest_later(batch if most is None else thinned(batch, most))
        self._samples = num_samples(batch) if samples is None else samples
        self.own_loop.computing(self._digest)

    def _release(self) -> None:
        """Leave the trainer as it was."""
        self.exit_stack.close()
        self.resume_order.release()


_END = object()
