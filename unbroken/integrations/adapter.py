"""The base class that connects a training stack's own loop to a run. docs/adapters.md explains how to write an adapter.

A subclass describes the trainer, and reports the loop's events in this order, on all ranks:

    open()                           # restores the newest snapshot, or creates the run
    ...                              # the stack's start-up hooks, which also ran before that snapshot
    rewind()                         # undoes what they have changed; start_epoch() calls it if nothing has
    for each epoch:
        start_epoch(epoch, done)     # positions the loader
        for each step:
            before_fetch()           # ends the previous step, and may take a snapshot
            after_fetch()
            begin_batch(batch)       # for each micro-batch
            end_batch(loss)
            end_step()               # after the optimizer step
            before_evaluation()      # optional; a restart from there calls resume_step() before start_epoch()
    boundary(last=True)
    close()

An exact resume depends on the order in which the state, the random number generators and the loader are restored. That order is here,
and in no subclass.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterator, Mapping, Sequence, Set
from contextlib import ExitStack
from dataclasses import dataclass, field
from types import TracebackType
from typing import Any, ClassVar, Concatenate, NamedTuple, ParamSpec, TypeVar

import torch.distributed as dist
from typing_extensions import Self

from unbroken.data.evaluation import EvaluationLoaders
from unbroken.data.failed import loaded
from unbroken.data.foreign import num_samples
from unbroken.data.framework import FrameworkLoader
from unbroken.data.split import SplitChange
from unbroken.integrations.hooks import replaced
from unbroken.integrations.opening import try_to_open
from unbroken.integrations.versions import check_version, require_attributes
from unbroken.state.stages import undo_shape_inference, unpack_stages
from unbroken.state.training_state import Parts, keyed_parts
from unbroken.training.own_loops.batch_digest import PendingDigest, content_digest, digest_later
from unbroken.training.own_loops.held.roots import Roots
from unbroken.training.own_loops.identity.job import Job
from unbroken.training.own_loops.own_loop import OwnLoop, OwnLoopData
from unbroken.training.rewind import Rewind
from unbroken.worker.attach.wrapping import attach

__all__ = ["Adapter", "Origin", "TrainingSetup", "attach"]

P = ParamSpec("P")
A = TypeVar("A", bound="Adapter")


class Origin(NamedTuple):
    """One of the stack's own checkpoints that a new run starts from. The journal and the certificate name it.

    Attributes:
        source: Its name, such as "checkpoint-500".
        format: The name of its format.
        step: Its step, as the stack counts.
        is_loaded: Whether the stack has loaded it already. Otherwise it does so between `open` and `start_epoch`.
    """

    source: str
    format: str
    step: int
    is_loaded: bool = True


@dataclass(kw_only=True)
class TrainingSetup:
    """The live objects and the settings of one training.

    Attributes:
        model: A module or a pipeline stage, or a list or dict of them.
        optimizer: An optimizer, or a list or dict of them.
        settings: The JSON values that decide which samples each step gets. A restart with other values is refused.
        batches_per_step: The number of micro-batches in one step, over all ranks.
        scheduler: A scheduler, or a list or dict of them.
        scaler: A GradScaler.
        wrapper: The DDP wrapper or the DeepSpeed engine around `model`, or a list of them.
        extras: Other state that is equal on all ranks, by name: objects with `state_dict`, generators or plain values.
        rank_extras: Like `extras`, for state that differs between ranks.
        loader: The training DataLoader, for `start_epoch` to position. With it, the workers of all other loaders are resumed too.
        restores_position: Whether the stack or the adapter positions `loader` itself.
        dataset: The training data. A sample of it tells this job from another one.
        data_name: A name that selects the data, for the same purpose.
        model_source: Where the model was loaded from, for the same purpose.
        max_steps: The step at which the training ends at the latest. It is only reported.
        origin: The stack's own checkpoint, if it starts from one.
        seed: The stack's seed.
        has_start_hooks: Whether code that may change the state runs between `open` and `rewind`. If so, a restart keeps a copy of
            the small tensors until then.
    """

    model: Any
    optimizer: Any
    settings: Mapping[str, Any]
    batches_per_step: int
    scheduler: Any = None
    scaler: Any = None
    wrapper: Any = None
    extras: dict[str, Any] = field(default_factory=dict)
    rank_extras: dict[str, Any] = field(default_factory=dict)
    loader: Any = None
    restores_position: bool = False
    dataset: Any = None
    data_name: str = ""
    model_source: str = ""
    max_steps: int | None = None
    origin: Origin | None = None
    seed: int | None = None
    has_start_hooks: bool = True


def _if_open(event: Callable[Concatenate[A, P], None]) -> Callable[Concatenate[A, P], None]:
    """Ignore an event if there is no run, so that a subclass need not check."""

    @functools.wraps(event)
    def checked(self: A, /, *args: P.args, **kwargs: P.kwargs) -> None:
        if self.is_open:
            event(self, *args, **kwargs)

    return checked


class Adapter:
    """Connects one training of a stack to a run. As a context manager, it calls `install` first and closes the run at the end.

    A subclass implements `describe`, and usually `install`, `rank_state` and `load_rank_state`. It calls the other methods.

    Args:
        trainer: The stack's object that trains.
        directory: The run folder.
        **options: The options of `unbroken.follow`.

    Attributes:
        package: The stack's name on PyPI. Its version is checked when the adapter is created.
        lowest: The lowest supported version. An older one is refused.
        untested: The first version that is not tested. It causes a warning.
        original: What `wrap` has replaced, by name.
        is_open: Whether `open` has succeeded. Until then, and after a failure, all events are ignored.
    """

    package: ClassVar[str] = ""
    lowest: ClassVar[tuple[int, ...]] = ()
    untested: ClassVar[tuple[int, ...]] = ()

    _continues_imports: ClassVar[bool] = False
    """Whether the subclass also takes over the data position of `start_from`."""

    _checks_resume: ClassVar[bool] = False
    """See `ExternalSource.checks_resume`."""

    _saved_attributes: ClassVar[Set[str]] = frozenset()
    """The attributes of `holds` that `rank_state` saves."""

    own_loop: OwnLoop
    """The driver, once the run is open. It is for the adapters in this package, and not public."""

    def __init__(self, trainer: Any, directory: str | os.PathLike[str], **options: Any) -> None:
        if self.package:
            check_version(self.package, self.lowest, self.untested)
        self.trainer = trainer
        self.directory = directory
        self.original: dict[str, Any] = {}
        self.is_open = False
        self._options = options
        self._wrapping = ExitStack()

        self._loader: FrameworkLoader | None = None
        self._evaluation = EvaluationLoaders()

        # The progress of a resume.
        self._restored_rng: dict[str, Any] = {}
        self._remembered: Rewind | None = None
        self._needs_rewind = False
        self._is_replaying = False
        """Whether the loader is repeating the start of an epoch. The generators are its own until `after_fetch`."""
        self._has_started = False
        self._is_unplaced = False
        """Whether training has gone on after `resume_step`, and the loader is not positioned yet."""
        self._moved_position: Mapping[str, Any] | None = None

        # The step in progress.
        self._is_in_step = False
        self._digest: str | PendingDigest = ""
        self._samples = 0
        self._dropped: list[Any] = []
        self._pending: dict[str, Any] | None = None
        self._may_keep_step = False

    # -- what a subclass implements ---------------------------------------------------------------------------------------------

    def describe(self) -> TrainingSetup:
        """Return the trainer's objects and settings. `open` calls it."""
        raise NotImplementedError

    def install(self) -> None:
        """Connect the stack's hooks to the events, usually with `wrap`. Entering the context calls it."""

    def rank_state(self) -> dict[str, Any]:
        """Return the rest of this rank's state, such as counters, as tensors and plain values. Each step may call it."""
        return {}

    def load_rank_state(self, saved: Mapping[str, Any]) -> None:
        """Restore what `rank_state` returned. It is called by `open`, and again if start-up hooks are undone."""

    def holds(self) -> Mapping[str, Any]:
        """Return the objects that may hold further state, by names that are the same at each start. What changes in them is saved."""
        return {"trainer": self.trainer}

    # -- the run ----------------------------------------------------------------------------------------------------------------

    @property
    def is_resumed(self) -> bool:
        """Whether `open` has restored a snapshot. The stack must then not load a checkpoint of its own."""
        return self.is_open and self.own_loop.is_resumed

    @property
    def skips_step(self) -> bool:
        """Whether the coming step is left out. If so, pass its batches to `drop` instead of computing, and then call `end_step`."""
        return self.is_open and self.own_loop.skips_step

    def wrap(self, owner: Any, /, **replacements: Any) -> None:
        """Replace attributes of an object until the run is closed. `original` has the earlier ones.

        Raises:
            Refused: The object lacks one of them, as it may in another version of the stack.
        """
        require_attributes(owner, replacements, self.package, self.lowest, self.untested)
        for name in replacements:
            self.original[name] = getattr(owner, name)
        self._wrapping.enter_context(replaced(owner, **replacements))

    def open(self) -> bool:
        """Restore the newest snapshot into the objects of `describe`, or create the run from them.

        Returns:
            False if a bug has prevented an attached job's run from being created. `wrap` is undone, and the job trains without a run.

        Raises:
            NoCheckpoint: A checkpoint is required, and none is usable.
            Refused: The folder is in use, or its state does not fit the objects.
        """
        if try_to_open(self.directory, self._open):
            return True
        self.abandon()
        self.is_open = False
        return False

    def close(self) -> None:
        """Undo `wrap`, wait until the last snapshot is durable, and release the run. Idempotent."""
        self._release()
        if self.is_open:
            self.own_loop.close()

    def leave(self, error: BaseException) -> None:
        """Undo `wrap`, and report that an error ends this rank, so that the others do not wait for it."""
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
            self.install()
        except BaseException:
            self._release()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None) -> None:
        if error is None:
            self.close()
        elif isinstance(error, Exception):
            self.leave(error)
        else:
            # A stop request has closed the run already. After any other exit, the process's exit handler does.
            self._release()

    # -- the events of the loop -------------------------------------------------------------------------------------------------

    @_if_open
    def rewind(self) -> None:
        """Return to the restored state, after the hooks that had also run before the snapshot. Only the first call has an effect.

        Those hooks must run again, because they may create things that no snapshot holds. A new run ignores this call.
        """
        if not self._needs_rewind:
            return
        self._needs_rewind = False

        if self._remembered is not None:
            self._remembered.apply()
            self._remembered = None
            if self.is_resumed:
                self.load_rank_state(self.own_loop.rank_state)
        self._after_hooks()

        # Only now do the objects exist that the hooks create.
        self.own_loop.settle()
        self._evaluation.restore(self.own_loop.rank_state)

        # The generators come last, because all of the above may draw from them.
        if not self._is_replaying:
            self._restore_loader()
            self.own_loop.streams.write(self._restored_rng)

    @_if_open
    def start_epoch(self, epoch: int = 0, done: int = 0) -> None:
        """Position the loader, after the epoch's start hooks. A stack without epochs calls it once, before its first step.

        The first call starts the training. A new run takes its first snapshot there.

        Args:
            epoch: The number of finished epochs.
            done: The number of this epoch's batches that the snapshot includes.
        """
        self.rewind()
        self._position_loader(epoch, done, is_mid_epoch=done > 0)
        self._start()

    def batches(self, epoch: int, done: int = 0) -> Iterator[Any]:
        """Yield the rest of an epoch from the loader of `describe`, in place of `start_epoch`, `before_fetch` and `after_fetch`.

        The last step of an epoch ends in the next call, so its snapshot includes the hooks at the end and at the start of an epoch.
        """
        self.boundary()
        self.start_epoch(epoch, done)
        length = self._tracked.length
        batches = self._tracked.iterate()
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
        """Call before each fetch. The first one of a step ends the previous step, with its logging and evaluation."""
        if self._is_in_step:
            return
        self.own_loop.boundary()
        self.own_loop.begin()
        self._is_in_step = True

    @_if_open
    def after_fetch(self) -> None:
        """Call after each fetch from the loader of `describe`. The first one after a restart completes the resume."""
        if self._loader is None:
            return
        self._loader.restore_rng()
        if self._is_replaying:
            self._is_replaying = False
            self._loader.catch_up(self.own_loop.streams, self._restored_rng, self._saved_position())

    @_if_open
    def begin_batch(self, batch: Any, samples: int | None = None) -> None:
        """Call before the forward pass of a micro-batch. `samples` defaults to the length of its first tensor."""
        loaded(batch)  # raises the loader's error, which is none of ours
        self.own_loop.safeguard.call(lambda: self._record_batch(batch, samples))

    @_if_open
    def end_batch(self, loss: Any = None) -> None:
        """Call after the backward pass. The journal adds each rank's values of `loss` in a step, and averages over the ranks."""
        self.own_loop.safeguard.call(lambda: self.own_loop.unit(self._digest, self._samples, loss))

    @_if_open
    def drop(self, batches: Sequence[Any]) -> None:
        """Record batches of a step that is left out. See `skips_step`."""
        self._dropped.extend(batches)

    @_if_open
    def end_step(self, *, skipped: bool = False) -> None:
        """Call after the optimizer step. `skipped` means that a GradScaler has skipped it after an overflow.

        Raises:
            StepLost: Another rank has failed, or the replicas differ.
            GaveUp: The state is no longer finite.
        """
        if self._dropped:
            self.own_loop.drop(self._dropped)
            self._dropped = []
        self.own_loop.step(skipped=skipped)
        self._is_in_step = False
        self._may_keep_step = True

    @_if_open
    def before_evaluation(self, /, **pending: Any) -> None:
        """Call after `end_step` if an evaluation or a save is due, so that a failure in it does not repeat the step.

        Only the first call after a step counts. An adapter that calls this must also call `resume_step`.

        Args:
            **pending: Tensors and plain values that `resume_step` returns.
        """
        if not self._may_keep_step:
            return
        self._may_keep_step = False
        self._pending = pending
        try:
            self.own_loop.before_evaluation()
        finally:
            self._pending = None

    def resume_step(self) -> dict[str, Any] | None:
        """Call after the start-up hooks, and before the first `start_epoch`.

        Returns:
            The arguments of `before_evaluation` if the run resumes there, and otherwise None. The adapter must then do what followed
            that call, up to the end of the step.
        """
        if not self.is_resumed or self._has_started or not self.own_loop.resumes_early:
            return None
        self.rewind()
        self._is_unplaced = True
        self._start()
        return dict(self.own_loop.rank_state["pending"])

    @_if_open
    def boundary(self, *, last: bool = False) -> None:
        """End the previous step where no fetch follows. With `last`, wait until its snapshot is durable."""
        if self._is_in_step and self.own_loop.no_data():  # the fetch has found the end of the data
            self._is_in_step = False
        self.own_loop.boundary(last=last)

    @_if_open
    def log(self, metrics: Mapping[str, Any]) -> None:
        """Record numbers or scalar tensors for the step in progress, or else for the one that has just ended."""
        if self._is_in_step:
            self.own_loop.log_anytime(metrics)
        else:
            self.own_loop.log(metrics)

    @_if_open
    def save(self, *, milestone: bool = False) -> None:
        """Take a snapshot at the end of the step that has just ended, even if none is due. A milestone is never pruned."""
        self.own_loop.save(milestone=milestone)

    @_if_open
    def pause(self, by: str) -> None:
        """Call before the last boundary if the loop ends although the training is unfinished, as at a time limit. `by` names the cause."""
        self.own_loop.pause(by)

    def continues_pause(self) -> bool:
        """Call on all ranks if the restored state says that the loop has stopped.

        Returns:
            True if that was a `pause` in an earlier launch. The adapter must then clear the stop. An automatic restart stays paused.
        """
        return self.is_resumed and self.own_loop.continues_pause()

    # -- opening ----------------------------------------------------------------------------------------------------------------

    def _open(self) -> None:
        setup = self.describe()
        if setup.seed is not None:
            self._options.setdefault("seed", setup.seed)
        needs_position = setup.loader is not None and not setup.restores_position
        if needs_position and self._loader is None:
            self._track_loader(setup.loader)
        try:
            self.own_loop = self._open_loop(setup)
        except BaseException:  # raised again: the loader must be as it was
            self._release_loaders()
            raise
        self.is_open = True
        self._tolerate_errors()
        self._find_other_loaders(setup.loader)
        if self.is_resumed:
            self._resume(setup)

    def _open_loop(self, setup: TrainingSetup) -> OwnLoop:
        data = OwnLoopData(
            setup.settings,
            setup.batches_per_step,
            rank_state=self._whole_rank_state,
            inexact=self._loader.inexact if self._loader else "",
            resplit=self._resplit,
            mismatch=self._mismatch,
            max_steps=setup.max_steps,
            checks_resume=self._checks_resume,
        )
        origin = setup.origin
        return OwnLoop(
            self.directory,
            parts=self._parts(setup),
            data=data,
            wrapped=tuple(_by_key(setup.wrapper, "model").values()),
            origin=_recorded(origin),
            has_loaded=origin is not None and origin.is_loaded,
            goes_on=self._continues_imports,
            holds=self._roots,
            job=Job(setup.dataset, setup.data_name, setup.model_source),
            **self._options,
        )

    def _parts(self, setup: TrainingSetup) -> Parts:
        """Return the objects that a snapshot holds. An adapter for an engine adds to them."""
        models, stages = unpack_stages(_by_key(setup.model, "model"))
        return Parts(
            models=models,
            stages=stages,
            optimizers=_by_key(setup.optimizer, "optimizer"),
            schedulers=_by_key(setup.scheduler, "scheduler"),
            scaler=setup.scaler,
            extras=setup.extras,
            rank_extras=setup.rank_extras,
        )

    def _roots(self) -> Roots:
        in_loader = self._loader.member_ids() if self._loader else set()
        return Roots(self.holds(), self._saved_attributes, in_loader | {id(self)})

    def _whole_rank_state(self) -> dict[str, Any]:
        state = self.rank_state()
        if self._loader is not None:
            state = state | {"place": self._saved_position() if self._is_unplaced else self._loader.state()}
        if self._pending is not None:
            state = state | {"pending": self._pending}
        return state | self._evaluation.state()

    # -- resuming ---------------------------------------------------------------------------------------------------------------

    def _resume(self, setup: TrainingSetup) -> None:
        """Finish a restore, and prepare for `rewind`."""
        loop = self.own_loop
        self._expect_rewind()
        self.load_rank_state(loop.rank_state)
        self._evaluation.restore(loop.rank_state)
        loop.streams.write(self._restored_rng)  # a loader may draw a seed when it gets its state
        if loop.completed and loop.has_stages:
            for stage in _by_key(setup.model, "model").values():
                undo_shape_inference(stage, loop.streams)
        if setup.has_start_hooks:
            self._remember()

    def _expect_rewind(self) -> None:
        """Make `rewind` return to the present state. A subclass calls it after an import whose position it takes over."""
        self._needs_rewind = True
        self._restored_rng = self.own_loop.streams.read()

    def _remember(self) -> None:
        """Copy the state for `rewind`. A subclass calls it if only the restored position tells whether hooks are repeated."""
        self._remembered = self.own_loop.hold()

    def _after_hooks(self) -> None:
        """Restore what needs the objects that start-up hooks create. `rewind` calls it."""

    def _start(self) -> None:
        if not self._has_started:
            self._has_started = True
            self.own_loop.enter()

    # -- the loaders ------------------------------------------------------------------------------------------------------------

    @property
    def _tracked(self) -> FrameworkLoader:
        assert self._loader is not None, "describe() must return a loader, and open() must have succeeded"
        return self._loader

    def _track_loader(self, loader: Any) -> None:
        """Track the training loader, or one that replaces it."""
        previous = self._loader
        if previous is not None:
            previous.remove()
        seed = self._options.get("seed") or 0
        rank = dist.get_rank() if dist.is_initialized() else 0
        self._loader = FrameworkLoader(loader, seed, rank, previous, digest_of=content_digest)
        self._tolerate_errors()

    def _tolerate_errors(self) -> None:
        if self._loader is not None and self.is_open and self.own_loop.may_skip:
            self._loader.tolerate_errors()

    def _find_other_loaders(self, training_loader: Any) -> None:
        """Track the loaders for evaluation. Unless the training loader is known, it could be taken for one of them."""
        if training_loader is not None:
            self._evaluation.find(training_loader)

    def _saved_position(self) -> Mapping[str, Any] | None:
        if not self.is_resumed:
            return None
        saved: Mapping[str, Any] = self._moved_position or self.own_loop.rank_state["place"]
        return self._tracked.unmoved(saved) if self._is_unplaced else saved

    def _restore_loader(self) -> None:
        if self._loader is not None and self.is_resumed:
            self._loader.restore(self.own_loop.rank_state["place"], is_resplit=self.own_loop.split_change is not None)

    def _position_loader(self, epoch: int, done: int, *, is_mid_epoch: bool) -> None:
        """Make the loader's next iteration that of `epoch`, without its first `done` batches."""
        if self._loader is None:
            return
        if self._is_unplaced:
            self._end_resumed_step(is_mid_epoch=is_mid_epoch)
        streams = self.own_loop.streams
        saved = self._saved_position()
        if not is_mid_epoch:
            self._loader.begin(epoch, streams, skip=done)
            return

        # The epoch's order is drawn again, which moves the generators. `after_fetch` sets them back to the snapshot's.
        self._is_replaying = True
        if saved is None:  # the position is from one of the stack's own checkpoints
            self._restored_rng = streams.read()
            self._loader.begin(epoch, streams, skip=done)
        else:
            streams.write(self._restored_rng)
            self._loader.enter(epoch, streams, saved, done)

    def _end_resumed_step(self, *, is_mid_epoch: bool) -> None:
        """Make the loader's replay lead to the state after the repeated evaluation."""
        # Once the replay has begun, the state is whole again only after the next fetch.
        if is_mid_epoch and self.own_loop.split_change is not None:  # the saved position is that of the earlier split
            self.own_loop.pass_boundary()
        elif is_mid_epoch:
            self.own_loop.boundary()
        self._moved_position = self._saved_position()
        self._restored_rng = self.own_loop.streams.read()
        self._is_unplaced = False

    def _resplit(self, saved: dict[str, Any], change: SplitChange) -> int | None:
        """See `OwnLoopData.resplit`."""
        return None

    def _mismatch(self) -> str:
        return self._loader.mismatch() if self._loader else ""

    def _record_batch(self, batch: Any, samples: int | None) -> None:
        self._digest = digest_later(batch)
        self._samples = num_samples(batch) if samples is None else samples
        self.own_loop.computing()

    def _release(self) -> None:
        """Leave the trainer as it was."""
        self._wrapping.close()
        self._release_loaders()

    def _release_loaders(self) -> None:
        self._evaluation.remove()
        if self._loader is not None:
            self._loader.remove()


_END = object()


def _by_key(value: Any, what: str) -> dict[str, Any]:
    """Like `keyed_parts`, which does not accept its own result for a single object."""
    if isinstance(value, dict) and value.keys() == {""}:
        return value
    return keyed_parts(value, what)


def _recorded(origin: Origin | None) -> dict[str, Any]:
    if origin is None:
        return {}
    return {"source": origin.source, "format": origin.format, "step": origin.step, "root": "", "taken": ["by the Trainer itself"]}
