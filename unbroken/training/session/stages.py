"""The stages of `Session.recover`, in its order.

A recovery either *loads* a stored state (`load`, `verify`) or *keeps* the live one (`keep`), as its
cause says (`causes.py`). Either way, the new generation descends from a stored step.

All ranks run each stage together. Collectives are matched by their order, so a condition that
guards one must be equal on all ranks.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any

from unbroken.core.errors import Fenced, NoCheckpoint, SaveFailed, UnbrokenError, describe
from unbroken.core.interpreter.garbage import with_collections, without_collections
from unbroken.core.journal.records import MAIN_LINEAGE
from unbroken.core.limits import STAY_S
from unbroken.core.ports import set_environment
from unbroken.core.protocol.messages import Begin, Failed, Opened, Plan
from unbroken.health.doctor.capacity import look_around
from unbroken.state.environment import nondeterminism
from unbroken.state.finite import first_poison
from unbroken.state.walks import changing
from unbroken.store.heads import locate
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import is_object, require_apart, tier_at
from unbroken.training.collectives.exchange import leave_world
from unbroken.training.collectives.together import on_rank_0, together
from unbroken.training.launches.attempts import (
    launchers_notes,
    must_find,
    opened_so_far,
    tell_launcher,
)
from unbroken.training.launches.recorded_launch import (
    changed_inputs,
    lacks_launch_record,
    oldest_harmless_step,
    recorded_program,
)
from unbroken.training.progress import Counters
from unbroken.training.recovery.resident import Resident
from unbroken.training.session.causes import Cause, Identity, Regroup, Rejoin, Rollback, Start
from unbroken.training.session.checkpointer import Checkpointer
from unbroken.training.session.context import RunContext
from unbroken.training.session.driver import Scaling
from unbroken.training.session.environment_changes import environment_changes
from unbroken.training.session.generation import Generation
from unbroken.training.session.options import (
    adopt_options,
    new_run_options,
    require_place,
    require_sound_parts,
    rules_of,
)
from unbroken.training.session.restore import Restorer
from unbroken.training.session.standby import follow_until_promoted
from unbroken.training.session.start_from import take_over
from unbroken.worker.standby.parking import end_set_up, parking
from unbroken.worker.start_reason import attempt

REMOVED = (
    "the run folder has been removed or replaced: training continues unsaved, and the folder is "
    "not recreated"
)

PERSIST_WAIT_S = 60.0
"""How long a new generation waits for the newest snapshot to become a checkpoint.

After that, it starts at an older one.
"""

PERSIST_POLL_S = 0.002


class Stages:
    """Carries out the recoveries of one session, and remembers what the next one needs."""

    def __init__(self, context: RunContext) -> None:
        self._context = context
        self._run_id = ""
        self._options: dict[str, Any] = {}
        self._has_saved = False
        self._newest_tried = -1  # the newest generation that this process has tried to open
        self._resident: Resident | None = None  # tensors that the next load may keep

    def form_group(
        self, cause: Cause, previous: Generation, checkpointer: Checkpointer | None
    ) -> None:
        """Connect the ranks that continue. A rollback and a lost agent keep their process group."""
        context = self._context
        match cause:
            case Start():
                self._wait_as_standby()
                self._meet_all_ranks()
            case Rejoin():
                self._wait_for_replacements()
                self._resident = Resident.of(
                    context.live.state, previous.counters.step, self._newest_tried
                )
                self._meet_all_ranks()
            case Rollback():
                self._mark("process")
            case Regroup():
                context.use_branch()
                cause.connect()
                if checkpointer is None:  # a replacement
                    cause.meet(None)
                    self._run_id = cause.met.identity.run_id
                    self._newest_tried = -1
                else:
                    identity = Identity(self._run_id, previous.root, previous.origin)
                    cause.meet((checkpointer.owed(), identity))

    @contextmanager
    def reporting_failure(self, cause: Cause, step: int) -> Iterator[None]:
        """Record an error of the block for the report at the end of the run, and raise it again.

        This applies if the live state is kept, because training may then continue without an agent.
        """
        try:
            yield
        except (UnbrokenError, OSError) as error:
            if cause.keeps_state and (link := self._context.connections.close_link()):
                link.failures.append(Failed(step=step, generation=0, text=describe(error)))
            raise

    def attach_agent(self, cause: Cause) -> None:
        """Connect to this node's agent, and start it if necessary.

        Raises SaveFailed if the run folder was removed or replaced.
        """
        context, keeps_state = self._context, cause.keeps_state
        failures = []
        if before := context.connections.close_link():
            # A load leaves the non-finite snapshots behind. Other failed saves are reported when
            # the run closes.
            failures = [
                failure for failure in before.failures if keeps_state or not failure.poisoned
            ]
            self._has_saved |= keeps_state and before.committed is not None
        if not isinstance(cause, Start | Rejoin):
            # A new agent would create a new run in an empty folder.
            on_rank_0(context.exchange, self._require_own_run)
        context.connections.nodes.discover()
        context.connections.link = context.connections.nodes.connect(stays=context.can_stay())
        context.connections.link.compares_replicas = context.settings.compares_replicas(
            context.exchange.world_size
        )
        context.connections.link.failures += failures
        if isinstance(cause, Start | Rejoin) and context.exchange.rank == 0:
            for note in launchers_notes():
                context.connections.link.send(note)
        if not keeps_state:
            self._mark("rendezvous")

    def plan(self, cause: Cause) -> Plan:
        """Have the agent choose the stored step that the generation descends from."""
        context = self._context
        match cause:
            case Start() | Rejoin():
                # An external loop's first resume may go back further than it must, so that it has
                # steps to compare with their first attempt.
                may_repeat = context.settings.is_followed and context.config.trial is None
                return self._ask(
                    resume=context.config.resume,
                    from_copy=bool(context.config.copies_to),
                    repeats_from=oldest_harmless_step() if may_repeat else None,
                )
            case Rollback(at_most):
                return self._ask(resume="must", at_most=at_most, from_copy=False)

        # A state that is kept must descend from a checkpoint, whose root is known.
        ask_for_base = partial(self._ask, resume="auto", from_copy=False, from_peers=False)
        if not context.settings.policy.continues:
            return ask_for_base()
        # After a regrouping the agent is alive, and may hold snapshots that are not durable.
        on_rank_0(context.exchange, self._wait_for_checkpoint)
        plan = ask_for_base()
        while plan.source == "memory" and not plan.state_root:
            plan = ask_for_base(at_most=plan.step - 1)
        return plan

    def keep(self, cause: Cause, plan: Plan, previous: Generation) -> Generation:
        """Continue with the live state.

        Raises SaveFailed or Fenced unless it descends from the planned step.
        """
        context = self._context
        if plan.run_id != self._run_id or (plan.source == "fresh" and self._has_saved):
            raise SaveFailed(REMOVED)
        # The checkpoint is of a generation that this process has not opened.
        if 0 <= self._newest_tried < plan.stored_generation:
            text = (
                "another job has continued this run meanwhile, so this one can commit nothing. "
                "Restart it"
            )
            context.connections.link.fenced = f"{context.settings.directory}: {text}"
            raise Fenced(context.connections.link.fenced)
        if isinstance(cause, Regroup) and cause.is_replacement:
            identity = cause.met.identity
            previous = replace(previous, root=identity.root, origin=identity.origin)
        return replace(
            previous, plan=plan, differences=(), upgrade=None, notes=(), source=None, handover=None
        )

    @without_collections()
    def load(self, plan: Plan) -> tuple[Plan, Restorer]:
        """Load the planned step into the live objects, or an older one if it is damaged.

        A new run loads its `start_from`, if any.
        """
        context = self._context
        restorer = Restorer(context.settings, context.connections, context.live, self._resident)
        self._resident = None
        plan = restorer.load(context.connections.link, plan, partial(adopt_options, context))
        if context.config.start_from is not None:
            plan = take_over(
                restorer,
                plan,
                context.config.start_from,
                context.settings.clock,
                is_first=not self._run_id,
            )
        if plan.source == "fresh":
            restorer.counters.step = plan.step
        restorer.notes += self._scale(
            context.driver.scale_batch(
                context.settings, plan, restorer.counters, context.exchange.world_size
            )
        )
        context.record_facts(plan)
        return plan, restorer

    @without_collections()
    def verify(self, plan: Plan, restorer: Restorer, previous: Generation) -> Generation:
        """Find what has changed since the state was saved, and check that all ranks hold what was
        read (I3, I5).
        """
        context = self._context
        driver = context.driver
        counters = restorer.counters
        loader_state = restorer.loader_state
        split_change = None
        differences = tuple[str, ...]()
        if plan.source != "fresh":
            # Settings that an older version did not store are not differences.
            known = [
                i
                for i in context.live.facts()
                if i.piece.pointer in restorer.stored
                or not i.piece.pointer.startswith("/environment/")
            ]
            differences = environment_changes(
                context.exchange, restorer.stored, known, changed_inputs(context.settings.directory)
            )
            if context.live.state.other_precision:
                differences += (context.live.state.other_precision,)
            job = driver.compare_job(plan, loader_state, context.exchange)
            folder = context.settings.directory
            differences += context.relaunch.check(
                folder, context.config, plan, job, context.exchange
            )
            loader_state, split_change, scaling = driver.convert_position(
                context.settings,
                plan,
                loader_state,
                context.exchange,
                is_automatic=context.relaunch.is_automatic,
            )
            if split_change is not None:
                differences += (str(split_change),)
            differences += self._scale(scaling)
        elif context.config.anomalies.nan != "ignore":
            # All ranks check, because each sees only its own shards.
            together(context.exchange, partial(self._require_finite, counters))
        if not self._run_id:
            restorer.notes += self._inspect_host()

        pieces = together(
            context.exchange, lambda: [*context.live.pieces(counters), *context.live.facts()]
        )
        # Under a policy that continues, a replacement gets another rank's state, so no rank may
        # have state of its own. An engine that divides the model has said itself which ranks are
        # replicas.
        if (
            context.exchange.world_size > 1
            and not context.settings.policy.continues
            and context.live.state.parts.divider is None
        ):
            context.live.differences.begin(context.exchange, driver.reducers, restorer.distrust)
            context.live.differences.compare_live(pieces)
        if plan.source == "fresh":
            pieces = context.live.differences.as_stored(pieces)
        return Generation(
            plan=plan,
            counters=counters,
            root=restorer.verify(plan, pieces),
            hashes=restorer.hashes,
            origin=restorer.origin or previous.origin,
            loader_state=loader_state,
            split_change=split_change,
            differences=differences,
            upgrade=context.live.state.upgrade,
            notes=restorer.notes,
            source=restorer.source,
        )

    def open(self, cause: Cause, generation: Generation) -> None:
        """Have the agent log the generation, which fences all older writers (I6), and watch this
        rank again.
        """
        context, plan = self._context, generation.plan
        self._newest_tried = plan.generation
        root = plan.state_root or generation.root
        differences, origin = generation.differences, generation.origin
        if not origin and "started_from" in plan.options:
            # A run without a snapshot must start from the same checkpoint again.
            origin = context.driver.origin
        opened = Opened(
            generation=plan.generation,
            step=plan.step,
            loaded_root=root,
            differences=differences,
            origin=origin,
            recorded_program=recorded_program(context.settings.directory),
        )
        context.connections.nodes.open_generation(context.connections.link, plan, opened)
        context.connections.watchdog.start(context.connections.link)
        if context.connections.exchange.rank == 0:
            context.connections.copy_listener.start(context.connections.link.agent_id)
        if not cause.keeps_state:
            self._mark("rollback")
        if isinstance(cause, Rejoin | Rollback):
            # These notes would only name options that the script has set since the snapshot, and
            # that the restore has put back.
            context.live.state.notes.clear()
        match cause:
            case Start() | Rejoin():
                self._tell_launcher()
                context.relaunch.opened(
                    context.settings.directory, context.config, plan, context.exchange.rank
                )
                self._run_id = plan.run_id
                self._has_saved = plan.source != "fresh"
            case Rollback():
                context.connections.link.poll()
                context.connections.link.forget_poison()  # of the generation that was left
            case _ if context.settings.policy.continues:  # the ranks have changed
                self._tell_launcher()
                if isinstance(cause, Regroup) and cause.is_replacement:
                    adopt_options(context, plan)
                context.record_facts(plan)

    def _scale(self, scaling: Scaling | None) -> tuple[str, ...]:
        """Put the factor of the learning rate in force, and return the sentences about it."""
        if scaling is None:
            return ()
        self._context.change_settings(lr_factor=scaling.lr_factor)
        return scaling.notes

    def _wait_as_standby(self) -> None:
        """A hot standby follows the run's checkpoints here, until it is needed."""
        context = self._context
        if (parked := parking()) is not None:
            folder, lineage = locate(context.settings.directory, context.config.lineage)
            with changing(), with_collections():
                self._resident = follow_until_promoted(
                    parked,
                    folder,
                    lineage,
                    context.live.state,
                    device=context.settings.device,
                    clock=context.settings.clock,
                )
            self._mark("process")
        end_set_up()

    def _wait_for_replacements(self) -> None:
        context = self._context
        context.connections.launcher.report("joining")
        context.connections.close()
        leave_world(context.settings.device)
        # The launcher ends this process if no node arrives.
        while (notice := context.connections.launcher.wait(STAY_S, started=True)) is None:
            pass
        self._mark("process")
        for name, value in notice.env.items():
            set_environment(name, value)

    def _meet_all_ranks(self) -> None:
        """Connect, and refuse what cannot work before an agent creates anything."""
        context = self._context
        context.connect_ranks()
        config = context.config
        require_apart(config.copies_to, context.settings.directory)
        together(context.exchange, partial(require_sound_parts, context))
        tier_at(context.settings.directory)  # raises for a bad URL or a missing extra
        self._options = new_run_options(context)
        if config.lineage != MAIN_LINEAGE:
            on_rank_0(context.exchange, partial(require_place, context))

    def _require_own_run(self) -> None:
        try:
            is_own = (
                Repository.open(tier_at(self._context.settings.directory)).facts.run_id
                == self._run_id
            )
        except NoCheckpoint:
            is_own = False
        if not is_own:
            raise SaveFailed(REMOVED)

    def _ask(self, *, from_peers: bool = True, **terms: Any) -> Plan:
        """Request a restore plan. `terms` are further fields of `Begin`."""
        context = self._context
        restarts, elsewhere = must_find(context.settings.directory, attempt(), opened_so_far())
        begin = Begin(
            world_size=context.exchange.world_size,
            options=self._options,
            restart_count=restarts,
            rules=rules_of(context.config),
            followers=tuple(context.connections.nodes.followers) if from_peers else (),
            from_peers=from_peers,
            lacks_record=lacks_launch_record(),
            **terms,
        )
        return context.connections.nodes.plan(context.connections.link, begin, elsewhere)

    def _wait_for_checkpoint(self) -> None:
        clock = self._context.settings.clock
        deadline_s = clock.monotonic() + PERSIST_WAIT_S
        while self._context.connections.agent_phase() != "idle" and clock.monotonic() < deadline_s:
            clock.sleep(PERSIST_POLL_S)

    def _require_finite(self, counters: Counters) -> None:
        """Raise ValueError if the initial state has non-finite values, which would later be treated
        as an anomaly.
        """
        found = first_poison(self._context.live.pieces(counters))
        if found:
            raise ValueError(
                f"{found} before the first step: fix its initialization or, if this is intended, "
                "make it a buffer (infinities) or give "
                'anomalies=unbroken.Anomalies(nan="ignore")'
            )

    def _inspect_host(self) -> tuple[str, ...]:
        """Measure the free disk space, which a bucket does not limit.

        Returns notes on nondeterministic kernels.
        """
        context = self._context
        if context.exchange.rank == 0 and not is_object(context.settings.directory):
            context.room = look_around(context.settings.directory, 0)
        if attempt():  # the first start has said it
            return ()
        return nondeterminism(context.settings.device, context.live.state.parts.models.values())

    def _tell_launcher(self) -> None:
        tell_launcher(
            self._context.settings.directory,
            self._context.config.lineage,
            self._context.connections.nodes.first_rank,
        )

    def _mark(self, moment: str) -> None:
        """Note that a phase of the recovery has ended. See `RunContext.moments`."""
        self._context.moments[moment] = self._context.settings.clock.monotonic()
