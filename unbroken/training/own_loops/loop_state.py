"""Restore the state that a script's loop has beside its models and optimizers.

An example is the best loss in a trainer's callback. `OwnLoop` makes these calls at each start:

    LoopState()   looks at the values that the script has built
                  (the session then loads the tensors)
    resume()      takes over the rest of this rank's stored state
                  (start-up hooks such as `on_train_begin` run again, and create further objects)
    settle()      puts the held state into those objects, and cuts the job's logs back
    begin()       restores what the option `variables` names, and starts to look for changes
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from unbroken.core.journal.inexact import Evidence
from unbroken.core.log import logger
from unbroken.core.options.permissions import (
    Permission,
)
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import Plan
from unbroken.data.split import SplitChange
from unbroken.state import sharded
from unbroken.state.parts import Parts, keyed_parts
from unbroken.state.rng import RngState
from unbroken.state.training_state import TrainingState
from unbroken.state.walks import changing
from unbroken.training.config import RunConfig
from unbroken.training.launches.job_logs import JobLogs
from unbroken.training.live_state import device_of
from unbroken.training.own_loops.ddp_buckets import (
    BucketOrder,
    can_replay,
    ddp_wrappers,
    skip_next_sync,
    unsynced,
)
from unbroken.training.own_loops.deepspeed_engines import adopt_engines
from unbroken.training.own_loops.held.held_state import HeldState
from unbroken.training.own_loops.held.roots import Roots
from unbroken.training.own_loops.held.trial import write_fingerprints
from unbroken.training.own_loops.identity.job import Job, JobCheck
from unbroken.training.own_loops.named_state import NamedState
from unbroken.training.own_loops.own_data import OwnLoopData, ranks_per_batch
from unbroken.training.own_loops.resized_streams import reseed_like, share_host_streams
from unbroken.training.own_loops.upgrade import is_old, upgrade_findings
from unbroken.training.rewind import Rewind
from unbroken.training.session.older_checkpoints import is_initial
from unbroken.training.session.session import Session
from unbroken.worker.attach.trainings import has_later_run, has_trained


class _LoopRewind(Rewind):
    """Also undoes what repeated code has done to the loop itself."""

    undo_more: Callable[[], None]

    def apply(self) -> None:
        super().apply()
        self.undo_more()


class LoopState:
    """One rank's held state, named variables, DDP buckets, log lengths and `JobCheck`.

    See `OwnLoop` for the arguments.

    Attributes:
        training: The models, optimizers and generators, with those that engines bring.
        ranks_per_batch: How many ranks compute the same samples.
        reducers: The DDP wrappers.
        findings: The evidence that this resume is not exact.
    """

    def __init__(
        self,
        parts: Parts,
        data: OwnLoopData,
        config: RunConfig,
        clock: Clock,
        *,
        wrapped: tuple[Any, ...],
        holds: Callable[[], Roots] | None,
    ) -> None:
        self.parts = parts
        self._data = data
        self._config = config
        self._clock = clock
        self.is_thorough = self._has_begun = False
        self.findings = data.findings
        with changing():
            adopt_engines(parts, wrapped)
            sharded.reshard(parts.models)
        self.device = device_of(parts.models)
        self._held = None if holds is None else self._track_held(holds)
        self.training = TrainingState(parts, RngState(config.seed or 0, self.device))
        if has_trained():  # the notes are about arguments, and an attached job passes none
            self.training.notes.clear()

        self.ranks_per_batch = ranks_per_batch(parts)
        if self.ranks_per_batch > 1:
            data.given = {**data.given, "ranks_per_batch": self.ranks_per_batch}
        self._wrappers = ddp_wrappers(keyed_parts(wrapped, "model") or parts.models)
        self.reducers = data.reducers = tuple(self._wrappers.values())
        data.buckets = {
            key: BucketOrder(model) for key, model in self._wrappers.items() if can_replay(model)
        }

    @property
    def has_stages(self) -> bool:
        """Whether the model is a pipeline."""
        return self.parts.stages is not None

    def identify(self, job: Job, directory: str, *, has_loaded: bool) -> None:
        """Sample the script's weights and data, to compare them with the run's."""
        is_allowed = not self._config.permissions.isdisjoint({Permission.DATA, Permission.SPLIT})
        self._data.job = JobCheck(
            job,
            directory,
            self.training.models.tensor_items,
            self._clock,
            continues=is_allowed or self._config.trial is not None,
            has_loaded=has_loaded,
        )

    def adopt_options(self, plan: Plan) -> None:
        """Take over the options that the run was created with."""
        self.digest_elements: int | None = plan.options.get("digest_elements")
        """A batch's larger tensors are sampled for its digest. None if the run hashes them all."""
        self.start_from = self._config.start_from if plan.source == "fresh" else None
        """The imported checkpoint, if this start created the run from one."""
        self._data.is_upgraded = is_old(plan.options)

    def resume(
        self, session: Session, seeded: dict[str, Any], completed: Callable[[], int]
    ) -> None:
        """Take over this rank's stored state. Call on all ranks, also in a new run.

        Args:
            seeded: The random streams as the script's set-up has left them.
            completed: Returns the number of finished steps.
        """
        generation = session.generation
        self._session = session
        self.findings.opened(session)
        self._completed = completed
        self._saved = generation.loader_state
        is_resumed = generation.plan.source != "fresh"
        self._is_unchecked = self._is_resumed = is_resumed
        """`_is_unchecked` holds until the end of the first step after a resume."""
        if self._data.job is not None:
            self._data.job.end()
        change = generation.split_change
        if is_resumed:
            self.findings.add(*upgrade_findings(generation.plan, self._saved, self._data.job))
        if self._held is not None and is_resumed:
            is_resized = change is not None and change.is_resized
            self._held.resume(self._saved.get("held", b""), is_resharded=is_resized)
        self._follow_split(seeded, change)
        self._resume_ddp(change)

        objects = dict if self._held is None else self._held.objects
        names = self._config.variables.saved
        self._named = NamedState(self.parts, self._wrappers, names, objects, self.device)
        lengths = self._saved.get("log_lengths", b"")
        keeper = session.context.launch.keeper
        self.logs = JobLogs(lengths, generation.plan, session.exchange, keeper, completed)
        self._data.log_lengths = self.logs.state

    def hold(self, on_rewind: Callable[[], None]) -> Rewind:
        """Remember the state, to undo the effects of code that a restart runs a second time."""
        if self._held is not None:
            self._held.scan({})
        rewind = _LoopRewind(self.training, self._session.generation.current_source())
        skipping = unsynced(self._wrappers)

        def undo_more() -> None:
            skip_next_sync(self._wrappers, skipping)
            on_rewind()

        rewind.undo_more = undo_more
        return rewind

    def settle(self) -> None:
        self.logs.resume()
        if self._held is not None:
            self._held.settle(self._saved)

    def begin(self) -> None:
        self._has_begun = True
        if self._held is not None:
            self._held.begin()
            held = self._held
            self.findings.add(*held.mismatch, held.left, lacks_loss=held.lacks_loss)
        self.findings.add(self._named.restore(self._saved.pop("named", {})))
        self._data.named_state = lambda: self._named.state(has_stepped=self._completed() > 0)
        self.logs.resume()
        change = self._session.generation.split_change
        if change is None or not change.is_resized:  # else the files may be another rank's
            self.findings.add(self.logs.lost_files(), lacks_loss=is_initial)

    def before_forward(self) -> None:
        """In a resume's first step, refuse another job or other data before any update."""
        if self._is_unchecked:
            self._session.context.relaunch.require_same_job()
            self._check_data()

    def check_restore(self) -> None:
        """Journal the evidence of all ranks that the resume is not exact.

        Call on all ranks in each step. Only the first one after a restart has a collective.
        """
        if self._is_resumed:  # in later steps too: a dataset's cache is compared as it fills again
            self._check_data()
        if self._is_unchecked:
            self._is_unchecked = False
            self.findings.share(self._session)

    def _check_data(self) -> None:
        for finding in self._data.mismatch():
            # Before the first step, there is no position that the data could fail to reach.
            is_position = finding.evidence is Evidence.DIFFERED and finding.needs is Permission.DATA
            self.findings.add(finding, lacks_loss=is_initial if is_position else None)

    def before_boundary(self, *, last: bool) -> None:
        """Prepare for a snapshot.

        With `last`, it sets `is_thorough`: all state is searched and hashed, because no repeated
        step can show a missed write.
        """
        self.training.models.first_ranks_buffers = {}
        trial = self._config.trial
        self.is_thorough = last or trial is not None
        if self._held is not None:
            self._held.note_step(self._completed(), is_thorough=self.is_thorough)
            rank = self._session.exchange.rank
            write_fingerprints(self._held.fingerprints, trial, self._completed(), rank)

    def check_if_finished_before(self) -> None:
        """Warn if the trainer ends without a step, because the run had finished earlier.

        Call when it ends at a boundary.

        Raises:
            Refused: It has made no step, and the stored weights are another experiment's.
        """
        step = self._completed()
        job = self._data.job
        is_trained = step > self._session.generation.plan.first_step
        was_finished = self._is_unchecked and is_trained and not self._data.pause
        # A script may open a run with `follow` only to read it.
        if not was_finished or job is None or not (job.may_refuse or self._has_begun):
            return
        relaunch = self._session.context.relaunch
        # A start in a script's second training has to pass the first one.
        is_expected = self._session.exchange.rank != 0 or relaunch.is_automatic or has_later_run()
        relaunch.require_own_result(step)
        if job.may_refuse and not is_expected:
            logger.warning(
                f"this run is already finished at step {step}, so nothing is left to "
                "train. The script continues with its stored result. To train anew, use a new run "
                "folder."
            )

    def close(self) -> None:
        """Let go of the script's objects."""
        if self._held is not None:
            self._held.close()

    def _track_held(self, holds: Callable[[], Roots]) -> HeldState:
        held = HeldState(self.parts, holds, self.device, self._clock, self._config.variables)
        self.parts.held = held
        self._data.held = held
        return held

    def _resume_ddp(self, change: SplitChange | None) -> None:
        """Restore DDP's buckets, which decide the order of additions, and its next broadcast."""
        saved_buckets = self._saved.get("buckets", {})
        if self.has_stages and change is not None:  # the buckets may be another stage's
            saved_buckets = {}
        for key, order in self._data.buckets.items():
            order.start(saved_buckets.get(key))
        self._data.wrappers = self._wrappers
        skip_next_sync(self._wrappers, self._saved.get("unsynced", []))

    def _follow_split(self, seeded: dict[str, Any], change: SplitChange | None) -> None:
        """After a change of the batch split, adapt the random generators. Announce the batch."""
        exchange = self._session.exchange
        if change is not None and self.ranks_per_batch > 1:
            generation = self._session.checkpointer.generation
            reseed_like(seeded, self.training.streams, exchange, generation)
        if change is not None and change.keeps_steps:
            share_host_streams(seeded, exchange)
        if exchange.rank == 0:
            self._data.announce_batch(change, self._config, exchange.world_size)
