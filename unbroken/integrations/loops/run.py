"""`LoopRun`: turns the events of a script's own training loops into steps, snapshots and resumes.

A trainer tells its adapter when a step begins and ends. A plain script does not, so steps are
inferred: **a step ends when a loop begins its next iteration, and an optimizer has stepped since
the previous step ended.** With gradient accumulation, several iterations thus make one step.

`hooks` calls these methods as the script runs:

    start()                    the outermost training loop is entered, and the run is opened
      next_iteration()         before each of its iterations
        enter_level()          a nested training loop is entered
          next_iteration()     ends the previous step, which may take a snapshot
        leave_level()
    end()                      the outermost loop is left, and the run is closed

A restart receives the same calls, because the script runs again. Until the saved loop is reached,
`next_iteration` skips iterations and restores variables instead of counting steps.
"""

from __future__ import annotations

import ast
import contextlib
import os
import traceback
from collections.abc import Iterator, Mapping
from itertools import filterfalse
from types import FrameType
from typing import Any, cast

import msgspec
import torch
import torch.distributed as dist
from torch.optim import Optimizer

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Refused
from unbroken.core.interpreter.meter import metered
from unbroken.core.interpreter.restore_parts import is_left_out, restore_value
from unbroken.core.journal.inexact import Finding
from unbroken.core.launch.trial import PROGRESS, trial_in_force
from unbroken.core.options.permissions import Permission
from unbroken.core.order.ledger import UNKNOWN_PART, UNKNOWN_UNIT
from unbroken.core.readable.amounts import abbreviate
from unbroken.core.restarts.step_down import StepDown
from unbroken.data.split import SplitChange
from unbroken.diagnosis.evidence import is_from_evaluation
from unbroken.integrations.adapter import Adapter, LoopPhase, Roots, TrainingSetup
from unbroken.integrations.gradients import gradient_state, restore_gradients
from unbroken.integrations.loops import megatron_core
from unbroken.integrations.loops.cursors import Cursor
from unbroken.integrations.loops.digests import StateDigests
from unbroken.integrations.loops.exit_causes import Why, cause_of_pause, why_true
from unbroken.integrations.loops.features import LoopFeature
from unbroken.integrations.loops.generator_loops import follow_generator, runs_in
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.indirect_loops import (
    inner_sites,
    training_bindings,
)
from unbroken.integrations.loops.iterator_factory import factory_of
from unbroken.integrations.loops.late_modules import LateModules
from unbroken.integrations.loops.levels import Level, Stack
from unbroken.integrations.loops.liveness import Names
from unbroken.integrations.loops.losses import StepLoss
from unbroken.integrations.loops.passes import LOADERS
from unbroken.integrations.loops.position import Resume, is_whole, position_of
from unbroken.integrations.loops.rank_drift import RankDrift, find_rank_drift
from unbroken.integrations.loops.reread_warning import RereadWarning
from unbroken.integrations.loops.resplit import (
    convert_new_loader,
    convert_position,
    end_accumulation,
    loaders_in_use,
)
from unbroken.integrations.loops.saving import Capture, capture
from unbroken.integrations.loops.setup_check import SetupCheck
from unbroken.integrations.loops.sites import SOURCES, Bindings, Site
from unbroken.integrations.loops.skipping import can_drop, suppressed_updates, take_batches
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.integrations.loops.unrestorable_variables import UnrestorableVariableWarning
from unbroken.state.discovery.audited_changes import SNAPSHOT_S, audited_changes
from unbroken.training.collectives.together import as_connection_lost
from unbroken.training.optimizer_hooks import after_each_step
from unbroken.training.own_loops.safeguard import guarded
from unbroken.training.recomputed import PartedDigest
from unbroken.training.session.older_checkpoints import is_initial
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.attach.wrapping import process_rank
from unbroken.worker.exits import uncatchable
from unbroken.worker.link import Ask, tell
from unbroken.worker.plain_command import fallback_advice
from unbroken.worker.suspects import whole_run

NOT_REACHED = (
    "the restarted script did not reach the loop in which step {step} was saved ({key}). Restore "
    "the script and its arguments, or use a new run folder with UNBROKEN_START_FROM={directory}. "
    "{way_out}"
)


SHORT_CUT = "{iterators} is assumed to have no state beside its arguments"
SHORT_CUT_ADVICE = (
    "Reading it from the start would take minutes, so it continues from the position in its "
    "arguments. A few items were compared."
)
NOT_RESTORED = "{} could not be restored"
LEAVE_IT = "If the training does not depend on it, set UNBROKEN_VARIABLES=-NAME."
LEAVE_OUT_TOGETHER = "Make all ranks leave out a batch together."


_TOP_AUDIT_S = 0.002
"""See `Audit.scan`. Unlike snapshots, the iterations of an outer loop cannot be made rarer."""

_EPOCHS_UNTIL_TRUSTED = 2
"""A restore is suspected of causing errors until the resumed epoch and one more have ended."""


class LoopRun(Adapter):
    """The adapter for one training: an outermost training loop, and the training loops inside it.

    Each loop that is running is a `Level`. The base class owns the run folder, and saves the models
    and optimizers. This class adds the loops' positions and variables.

    Args:
        root: The outermost loop.
        graph: The objects that existed when that loop was entered.
        trained: The models, optimizers and schedulers among those objects.
        directory: The run folder.
        bindings: For a loop that trains through callbacks, the functions that its variables hold.

    Attributes:
        indirect_sites: The inner loops that train only through `bindings`.
        is_reading_generator: Whether any level so far has read a generator that trains.
        exits: The clean-up that runs when the training ends.
    """

    def __init__(
        self,
        root: Level,
        graph: LoopGraph,
        trained: TrainedObjects,
        directory: str,
        bindings: Bindings | None = None,
    ) -> None:
        super().__init__(None, directory)
        self._bindings = bindings
        self.indirect_sites = {
            site
            for site in (inner_sites(root.site, bindings) if bindings else ())
            if site.trains_with(SOURCES.values(), bindings or {})
        }
        self.is_reading_generator = False
        self.exits = contextlib.ExitStack()
        self._graph = graph
        graph.start_audit()
        self._trained = trained
        self._setup_check = SetupCheck(graph)
        self._levels = [root]
        """The training loops that are running, from the outermost."""
        self._num_untracked_loops = 0
        """How many training loops are running inside the last level without being levels."""
        self._pending_resume: Resume | None = None
        """Set from the start of a restart until the script is back at the saved position."""
        self._live_names: Names | None = None
        """The variables of the innermost frame that a snapshot saves.

        It is None while the run is being opened, when no snapshot can be taken.
        """
        self._drift: RankDrift | None = None
        """Set at a restart if one rank had got ahead of the others in its data."""
        self._lost_position: Finding | None = None
        self._has_begun = self._is_finished = False
        self._num_updates = self._updates_at_step_end = 0
        self._stepped_optimizer_ids: set[int] = set()
        """The optimizers that have stepped in the current step."""
        self._learning_rate: float | None = None
        self._referenced: set[str] | None = None
        """The paths of the set-up's objects that the variables referred to at the last snapshot."""
        self._digests = StateDigests(graph, trained)
        self._loss = StepLoss()
        self._reread_warning = RereadWarning()
        self._unrestorable = UnrestorableVariableWarning()
        self._late_modules = LateModules(graph)
        self._setup_cursors = dict(graph.of_type(Cursor))

        # For skipping a bad step
        self._iterations_in_step = 0
        self._iterations_per_step = 1
        """How many iterations of the innermost loop the last step took."""
        self._has_dropped_no_data = False
        """True if the previous step was skipped by dropping items that were only integers.

        In `for step in range(n): batch = get_batch()`, that does not move the data on. If the next
        step is bad too, it is therefore skipped by running the body without an update.
        """
        self._suppression: contextlib.ExitStack | None = None
        """Open while a skipped step's body runs with `optimizer.step` turned off."""

        self._num_epochs = 0
        """How many iterations of the outermost loop have run an inner loop in this process."""

        self._paused_by = ""
        self._updates_at_pause = -1
        """The count of updates when a loop was last left for a pause, or -1."""

    # -- what the base class asks for --------------------------------------------------------------

    def describe(self) -> TrainingSetup:
        """Return the trained objects, and the settings that the run stores."""
        trained = self._trained
        world_size = dist.get_world_size() if dist.is_initialized() else 1
        settings: dict[str, Any] = {"loader": "loops", "world_size": world_size}
        if trained.is_wide_search:
            settings |= LoopFeature.WIDE_SEARCH.setting
        if trained.held_engines:
            settings |= LoopFeature.HELD_ENGINES.setting
        if self._graph.has_endless_loader:
            settings |= LoopFeature.ENDLESS_LOADERS.setting
        if self._bindings:
            settings |= LoopFeature.INDIRECT_LOOPS.setting
        if megatron_core.is_left_out_of_project():
            settings |= LoopFeature.MEGATRON_CORE.setting
        self._setup_check.measure_loaders(self._graph.loaders)
        setup = TrainingSetup(
            model=trained.models,
            optimizer=trained.optimizers,
            scheduler=trained.schedulers,
            scaler=trained.scaler,
            wrapper=trained.wrappers or None,
            extras=dict(trained.other_scalers),
            settings=settings,
            on_rewind=self._restore_snapshot_variables,
            resplit=self._resplit,
            loader_change=self._loader_change,
            mismatch=self._mismatch,
            discovery=self._discovery,
            batches_per_step=world_size,
            dataset=next((loader.dataset for loader in self._graph.loaders.values()), None),
        )
        return setup if trained.megatron is None else trained.megatron.complete_setup(setup)

    def holds(self) -> Mapping[str, Any]:
        """Return the untrained modules and loose tensors, which are saved when they change."""
        return {"script": self._trained.untrained_state(self._referenced)}

    def _discovery(self) -> Roots:
        """Configure the base class's search for further state, so that nothing is saved twice.

        The search skips the objects that `rank_state` saves with the loop's variables.
        """
        graph = self._graph
        in_position = {id(graph.objects[path]) for path in (*graph.holders, *graph.with_state)}
        in_position -= {id(module) for _, module in graph.of_type(torch.nn.Module)}
        return Roots(
            ignored_ids=in_position,
            follows_code=False,
            discarded=lambda: self._trained.discarded_tensors(self._referenced),
            named=lambda: graph.objects,
        )

    def rank_state(self) -> dict[str, Any]:
        """Return this rank's part of a snapshot: the loops' position, variables and gradients.

        It also warns, once, of each variable that cannot be saved. The keys are stored.
        """
        if self._live_names is None:  # the run is being opened
            return {}
        now = self._capture(self._live_names)
        self._referenced = now.referenced
        levels = self._levels if self._has_begun and not self._is_finished else []
        self._late_modules.check()
        late = self._late_modules.changed
        position, tensors = position_of(
            self._graph, levels, now, is_finished=self._is_finished, also_lost=late
        )
        if levels:
            self._unrestorable.check(now, self._graph.variables, levels, self.own_loop.completed)
        # These have just had a stronger warning, so the general one leaves them out.
        warned = [path for path in position.lost if path in self._unrestorable.names | late]
        self._setup_check.report_lost(warned, is_silent=True)
        self._setup_check.note_unwatched([one for one in position.lost if one in self._graph.lost])
        self._setup_check.report_lost(position.lost)
        gradients = gradient_state(self._trained.optimizers.values(), self._stepped_optimizer_ids)
        state: dict[str, Any] = {
            "position": msgspec.msgpack.encode(position),
            "tensors": tensors,
            "gradients": gradients,
        }
        state |= {
            "update_interval": self._iterations_per_step,
            "has_dropped_no_data": self._has_dropped_no_data,
        }
        state[PartedDigest.NAMES] = self._digests.names
        state |= megatron_core.rank_state(self._trained.megatron)
        return state | self._setup_check.state(now)

    def _capture(self, live: Names, audit_s: float = SNAPSHOT_S) -> Capture:
        """Encode the variables of all frames. `live` names those of the innermost frame."""
        remade = {identity for level in self._levels for identity in level.remade}
        now = capture(self._graph, Stack(self._levels, live).read(), remade)
        if audited := audited_changes(self._graph, self._graph.selected.leaves, audit_s):
            now.data["audited"] = audited
        return now

    def _loader_change(self, saved: Mapping[str, Any]) -> SplitChange | None:
        """Return how the size of the training loader differs from the snapshot's, or None."""
        if "position" not in saved:
            return None
        return self._setup_check.loader_change(saved, loaders_in_use(saved))

    def _resplit(self, saved: dict[str, Any], change: SplitChange) -> int | None:
        """Convert a saved rank state in place to another number of ranks or batch size."""
        LOADERS.is_resplit = True
        if "position" not in saved:
            return None
        converted = convert_position(saved, change, os.fspath(self.directory))
        if converted is None and loaders_in_use(saved):
            self._lost_position = change.lost_position()
        return converted

    def _mismatch(self) -> list[Finding]:
        """Return the findings about the loaders."""
        trackers = LOADERS.trackers.values()
        found = [finding for tracker in trackers for finding in tracker.positioner.mismatch()]
        return found if self._lost_position is None else [*found, self._lost_position]

    # -- the hooks ---------------------------------------------------------------------------------

    def start(self) -> bool:
        """Open the run, and enter the outermost loop.

        Returns False if the job trains without a run.
        """
        LOADERS.install()
        LOADERS.end_setup(self._graph.path_of)
        for cursor in self._setup_cursors.values():
            cursor.forget_dropped_loaders()  # those of an earlier training
        for path, loader in self._graph.loaders.items():
            LOADERS.track(loader, path)
        if not self.open():
            return False
        LOADERS.streams = self.own_loop.streams
        LOADERS.may_skip = self.own_loop.may_skip
        root = self._levels[0]
        # For `it = batches(state)` in the set-up, a restart may repeat the call at a later state.
        for name, value in self._graph.variables.items():
            if type(value) is Cursor and name in root.live_at_head:
                self._attach_factory(value, ast.Name(name))
        try:
            if self.is_resumed:
                self._begin_resume()
            # A new run, or a snapshot from before the first step or after the last one. There is no
            # saved iteration to go back to.
            if self._pending_resume is None or not self._pending_resume.position.levels:
                self._begin_training(root.live_after if self._is_finished else root.live_around)
            self._prepare_level(root)
        except BaseException as error:
            self.own_loop.find_cause(error)
            self.abandon()
            raise
        self.exits.callback(after_each_step(self._optimizer_stepped).remove)
        self.exits.callback(self._allow_updates)
        return True

    @metered
    def enter_level(self, site: Site, frame: FrameType) -> None:
        """Enter a training loop that is nested in the outermost one.

        The loop becomes a level, unless a restart could not return into it or does not need to.
        """
        outer = self._levels[-1]
        # A restart could not get back into a loop that runs while a generator is suspended.
        is_unreachable = outer.site.is_in_generator and not _is_called_from(frame, outer.frame)
        is_unreachable |= outer.generator is not None and not outer.generator.gi_running
        if (
            self._num_untracked_loops
            or outer.top is None
            or is_unreachable
            or self.own_loop.safeguard.is_off
        ):
            self._num_untracked_loops += 1
            return
        level = Level(site, frame, outer.num_entered, self._count_updates())
        outer.num_entered += 1
        resume = self._pending_resume
        if resume is not None and not resume.is_saved_level(len(self._levels), level):
            # This loop had ended before the snapshot. It trains again, and the restore undoes that.
            self._num_untracked_loops += 1
            return
        self._levels.append(level)
        self._iterations_in_step = 0
        with self.own_loop.safeguard.guard():
            # Record what the code before this loop has made. A restart runs that code again, so
            # those objects need not be saved.
            stack = Stack(self._levels, level.live_around)
            stack.count_iterators()
            variables = stack.read()
            LOADERS.name_new_loaders(variables)
            unsaved = capture(self._graph, variables).unsaved
            level.remade = {id(value): value for value in unsaved.values()}
            for enclosing in self._levels[:-1]:
                enclosing.drop_overwritten(level)
            level.assigned = {
                name
                for one in variables
                for name, value in one.items()
                if outer.top.unrestorable.get(name) != id(value)
            }
        self._prepare_level(level)

    def follows(self, site: Site, frame: FrameType) -> bool:
        """Return True if a generator's loop, or one of `indirect_sites`, belongs to this run."""
        # An engine's evaluator runs the same loop as its trainer, with another step function.
        if site in self.indirect_sites:
            return bool(self.own_loop.safeguard.call(lambda: training_bindings(site, frame)))
        generators = (level.generator for level in self._levels if level.generator is not None)
        return site.is_training and any(runs_in(one, frame) for one in generators)

    def close_generator(self, frame: FrameType, site: Site) -> None:
        """Close the training generator that this `for` statement reads, if it reads one.

        Call it before the statement's level is left. After a `break`, the generator is still
        suspended inside its loops, and those levels must be left first.
        """
        for level in self._levels:
            if level.generator is not None and level.frame is frame and level.site is site:
                level.generator.close()
                return

    def is_innermost(self, frame: FrameType, line: int) -> bool:
        """Return True if the loop at this line of this frame is the innermost level."""
        level = self._levels[-1]
        return level.frame is frame and level.site.node.lineno == line

    def over(self, iterable: Any) -> Iterator[Any]:
        """Return the iterator for the innermost level's `for` statement, given its iterable."""
        level = self._levels[-1]
        assert level.cursor is not None
        # The iterable has been evaluated. See `_prepare_level`.
        LOADERS.active_cursors.remove(level.cursor)
        # The iterable may be a generator that trains. If the snapshot has a goal for this cursor,
        # it is from a release that read such a generator again, and must be resumed in that way.
        if type(iterable) is not range and level.cursor.goal is None and not self._is_finished:
            items = follow_generator(level, iterable, lambda: self._pending_resume is not None)
            if items is not None:
                level.cursor = None
                level.has_inner = self.is_reading_generator = True
                self.next_iteration()
                return items
        if type(iterable) is range:
            # After a restart, keep the saved start: a script that loads its own checkpoint may now
            # pass `range(start_epoch, ...)`, and the saved count would skip too much.
            level.first = iterable.start if level.first is None else level.first
            iterable = range(level.first, iterable.stop, iterable.step)
            if self._pending_resume is not None:
                self._pending_resume.adjust_range_goal(level, iterable)
        elif level is self._levels[0] and issubclass(type(iterable), Iterator):
            node = cast(ast.For, level.site.node).iter
            # If the body also reads the iterator's variable, `start` has attached the factory.
            if not isinstance(node, ast.Name) or node.id not in level.live_at_head:
                self._attach_factory(level.cursor, node)
        return _Iterations(self, level.cursor.start(() if self._is_finished else iterable))

    @guarded
    def _attach_factory(self, cursor: Cursor, node: ast.expr) -> None:
        """Let a restart rebuild the cursor's iterator from `node`. See `iterator_factory`."""
        cursor.factory = factory_of(node, self._levels[0].frame)
        # The factory refers to the frame, whose variables must be freed when its function returns.
        self.exits.callback(setattr, cursor, "factory", None)

    @metered
    def next_iteration(self) -> bool:
        """End the previous step if an optimizer has stepped, and begin the next step.

        Called before each iteration of the innermost level, and once more when its items run out.
        During a restart, it moves the level to its saved iteration instead.

        Returns False if the loop is to be skipped, because an earlier launch has finished it.
        """
        level = self._levels[-1]
        if self._is_finished:
            return False
        if self._pending_resume is not None:
            self._continue_resume(self._pending_resume, level)
        elif (
            self._count_updates() > max(self._updates_at_step_end, level.updates_before)
            and not self._is_paused
        ):
            self._finish_step(level.live_at_head)
        if self._pending_resume is None:
            self._begin_step()
            while self.skips_step and self._skip_step(level):
                self._begin_step()
            self._iterations_in_step += 1
        if level.num_entered and level is self._levels[0]:
            self._num_epochs += 1
        level.num_entered = 0
        if level.has_inner:
            self.own_loop.safeguard.call(lambda: self._remember_top(level))
        return True

    @metered
    def assigned_loss(self, frame: FrameType, value: Any) -> None:
        """Offer a value as the step's loss. Called unless a loop assigns `loss` exactly once."""
        has_updated = self._count_updates() > self._updates_at_step_end
        if frame is self._levels[-1].frame and self.loop_phase is LoopPhase.IN_STEP:
            self._loss.assigned(value, is_after_update=has_updated)

    def cuts_epoch(self) -> bool:
        """Return True if the innermost loop must end early, because `unbroken check` says so.

        That command shortens epochs, in order to test the code between two epochs too.
        """
        if not PROGRESS.cuts or len(self._levels) == 1 or self._pending_resume is not None:
            return False
        has_trained = self._count_updates() > self._levels[-1].updates_before
        return has_trained and self.own_loop.completed in PROGRESS.cuts

    @guarded
    def raised_flag(self, frame: FrameType, place: tuple[int, int]) -> None:
        """Note why a flag that leaves a loop is true. The training's end overrides a pause."""
        for level in self._levels:
            if level.frame is frame and (cause := level.site.causes.get(place)):
                if why_true(level.site, cause.condition, frame) == "pause":
                    level.raised.setdefault(cause.flag, cause.condition)
                else:
                    level.raised[cause.flag] = None

    @metered
    def tested_exit(self, number: int, *, is_true: bool) -> None:
        """Record a pause, if the innermost loop is being left because of a clock, file or signal.

        `is_true` is the value of the condition `Site.exits[number]`. If the condition comes at the
        end of an iteration that has made an update, that step is finished and saved at once.
        """
        level = self._levels[-1]
        tested = level.site.exits[number]
        if is_true != tested.leaves_if or self._is_paused:
            return
        exchange = self.own_loop.session.exchange
        condition = self.own_loop.safeguard.call(
            lambda: cause_of_pause(level, tested, lambda why: exchange.share(why, Why))
        )
        if condition is None:
            return
        self._paused_by = f"`{ast.unparse(condition)}` in the loop at {level.site.place}"
        self._updates_at_pause = self._count_updates()
        if (
            tested.is_at_end
            and self._pending_resume is None
            and self._count_updates() > max(self._updates_at_step_end, level.updates_before)
        ):
            self._finish_step(level.live_at_head)
            self.save()
            self.boundary()

    @property
    def _is_paused(self) -> bool:
        """True if the loop has paused, and no optimizer step has followed.

        A later step shows that the exit has only cut one epoch short.
        """
        return self._count_updates() == self._updates_at_pause

    @metered
    def leave_level(self, *, has_failed: bool) -> None:
        """Leave the loop of the matching `enter_level`. `has_failed` means by an exception."""
        if self._num_untracked_loops:
            self._num_untracked_loops -= 1
            return
        level = self._levels.pop()
        PROGRESS.events.add("epoch")
        for cursor in (level.cursor, *level.remade.values()):
            if type(cursor) is Cursor:
                cursor.is_abandoned = True
        # The `for` statement's iterable has raised an error, so `over` has not removed the cursor.
        if level.cursor in LOADERS.active_cursors:
            LOADERS.active_cursors.remove(level.cursor)
        self._iterations_in_step = 0
        if self._pending_resume is None and not has_failed:
            self.boundary()  # only tells the watchdog that an evaluation may follow

    def end(self, error: BaseException | None) -> None:
        """Leave the outermost loop, and close the run. `error` is the exception that ends it."""
        # A pause may leave by `sys.exit`, whose `SystemExit` is no `Exception`.
        if self._is_paused and not isinstance(error, Exception):
            self.pause(self._paused_by)
        if error is not None:
            self._fail(error)
            return
        try:
            self._finish()
        except BaseException as late:
            self._fail(late)
            raise
        self.exits.close()
        # Under `unbroken check`, stop here. The script's next training would get the same folder.
        if (trial := trial_in_force()) is not None:
            trial.note_end()
            raise SystemExit(0)

    def _fail(self, error: BaseException) -> None:
        """Close the run without saving, because the error may have come in the middle of a step."""
        if isinstance(error, Exception):
            # An error in the logging or the evaluation must not be blamed on a batch.
            if (
                self.loop_phase is LoopPhase.IN_STEP
                and self._count_updates() > self._updates_at_step_end
            ):
                self.own_loop.session.context.bad_steps.report_error_moment("after_update")
                self.boundary()
            elif is_from_evaluation(error):
                self.cancel_step()
            self.leave(error)
            self.own_loop.interrupt()
        # The script may catch the error and start another training.
        if not isinstance(error, Exception) or not dist.is_initialized():
            self.abandon()
        # Unwind as after an error, even for `SystemExit`, or the training would count as finished.
        self.exits.__exit__(BaseException, BaseException(), None)

    # -- saving ------------------------------------------------------------------------------------

    def _prepare_level(self, level: Level) -> None:
        """Set up a level that has just been entered, before its iterable is evaluated."""
        level.has_inner = level.site.has_inner
        if self._bindings is not None:
            inner = inner_sites(level.site, self._bindings)
            level.has_inner |= not self.indirect_sites.isdisjoint(inner)
        if isinstance(level.site.node, ast.For):
            level.cursor = Cursor()
        if self._pending_resume is not None:
            self._prepare_replay(self._pending_resume, level)
        if level.cursor is not None:
            # `enumerate(loader)` calls `iter(loader)` before `over` is reached. That pass must
            # already count as this cursor's.
            LOADERS.active_cursors.append(level.cursor)

    def _optimizer_stepped(self, optimizer: Optimizer, *_: Any) -> None:
        """Count an optimizer's step as an update, if it trains the model, and note its rate."""
        if self._trained.is_update(optimizer):
            if not self._stepped_optimizer_ids:
                rate = optimizer.param_groups[0].get("lr")
                # Reading a rate that is a tensor would wait for the device.
                self._learning_rate = rate if isinstance(rate, float) else None
            self._num_updates += 1
            self._stepped_optimizer_ids.add(id(optimizer))

    def _count_updates(self) -> int:
        """Return a count that grows with each optimizer step. Only its changes have a meaning."""
        return self._num_updates + self._trained.engine_steps()

    def _remember_top(self, level: Level) -> None:
        """Record the state at the start of an outer iteration, to which a restart goes first."""
        level.top = self._capture(level.live_at_head, _TOP_AUDIT_S)
        if level is self._levels[0]:
            for factory in filter(None, (cursor.factory for cursor in level.top.cursors)):
                factory.outer_bookmarks = factory.bookmarks
        level.top_loaders = {
            one.path: one.own_state()
            for one in LOADERS.trackers.values()
            if one.path and one.has_own_iter
        }
        level.top_streams = self.own_loop.streams.read()

    def _begin_step(self) -> None:
        """Begin a step, unless one is in progress. The previous step's snapshot is taken here."""
        if self.loop_phase is LoopPhase.IN_STEP:
            return
        self.before_fetch()
        LOADERS.step = self.own_loop.completed + 1
        LOADERS.is_quiet = self.own_loop.is_quiet
        self._stepped_optimizer_ids.clear()
        self._iterations_in_step = 0
        if not self.skips_step:
            self.own_loop.computing()

    def _skip_step(self, level: Level) -> bool:
        """Leave out the current step, which has been found bad. See `skipping`.

        Returns True if the step's batches have been dropped, and the step has ended. Returns False
        if the loop's body must run, in which case the optimizers are turned off for this step.
        """
        if can_drop(level) and not self._has_dropped_no_data and not self._iterations_in_step:
            cursors = capture(self._graph, Stack(self._levels, level.live_at_head).read()).cursors
            if batches := take_batches(level, self._iterations_per_step, cursors):
                self._allow_updates()
                self._has_dropped_no_data = all(type(batch) is int for batch in batches)
                self._live_names = level.live_at_head
                LOADERS.take_step_batches()
                self.drop(batches)
                self.end_step()
                return True
        if self._suppression is None:
            trained = self._trained
            self._suppression = contextlib.ExitStack()
            self._suppression.enter_context(
                suppressed_updates(
                    trained.torch_optimizers, trained.models.values(), self._optimizer_stepped
                )
            )
        return False

    def _allow_updates(self) -> None:
        """Turn the optimizers on again after a skipped step."""
        if self._suppression is not None:
            self._suppression.close()
            self._suppression = None

    def _finish_step(self, live: Names) -> None:
        """End the current step, and record its loss and digest in the journal.

        A snapshot may follow, which saves the variables `live` of the innermost frame.
        """
        self._updates_at_step_end = self._count_updates()
        self._live_names = live
        self._allow_updates()
        self._iterations_per_step = self._iterations_in_step or self._iterations_per_step
        self._has_dropped_no_data = False
        batches, samples = LOADERS.take_step_batches()
        digest = UNKNOWN_UNIT if LOADERS.is_quiet else self._step_digest(batches)
        loss = self._loss.take(self._levels[-1].frame)
        self.own_loop.unit(digest, samples, None if self.skips_step else loss)
        self.end_step()
        if self._learning_rate is not None and not LOADERS.is_quiet:
            self.log({"learning_rate": self._learning_rate})

    @guarded
    def _step_digest(self, batches: str) -> PartedDigest:
        """Return the digest of the step that has just ended, in the order of `StateDigests.names`.

        `batches` is the digest of the step's batches. The state is hashed only for the steps that a
        restart may compare.
        """
        if not self.own_loop.needs_state_digest:
            return PartedDigest.of([text_digest(batches), *3 * [UNKNOWN_PART]])
        assert self._live_names is not None
        loop = self.own_loop
        with loop.checks.budget.spending():
            variables = Stack(self._levels, self._live_names).read()
            if process_rank() == 0:
                self._reread_warning.check(self._cursors_in(variables))
            of_state = self._digests.compute(loop.completed, variables, loop.streams.read())
            return PartedDigest.of([text_digest(batches), *of_state])

    def _cursors_in(self, variables: list[dict[str, Any]]) -> dict[str, Cursor]:
        """Return the cursors that the innermost loop may read from, by a name for messages."""
        cursors = self._setup_cursors | {
            name: value for one in variables for name, value in one.items() if type(value) is Cursor
        }
        level = self._levels[-1]
        if level.cursor is not None and isinstance(level.site.node, ast.For):
            cursors[f"the iterable at {level.site.place}"] = level.cursor
        return cursors

    def _finish(self) -> None:
        """Close the run after the outermost loop has ended without an exception.

        Raises:
            Refused: A restart has left the loop without ever reaching the saved position.
        """
        self._allow_updates()
        # After a pause the run is unfinished, and the next launch continues at the last step's end.
        # `abandon` saves the state of that moment if it has not changed since.
        if self._is_paused:
            self.abandon()
            return
        if self._pending_resume is not None:
            raise self._not_reached_error(self._pending_resume)
        self._live_names = self._levels[0].live_after
        self._is_finished = True
        if self._count_updates() > self._updates_at_step_end:
            self._finish_step(self._live_names)
        self.boundary(last=True)
        self.close()

    # -- resuming ----------------------------------------------------------------------------------

    def _begin_resume(self) -> None:
        """Check the snapshot against this script, and prepare the way back to its position.

        Raises:
            Refused: The run was not made with `--loops`, or was saved in another outermost loop.
        """
        saved = self.own_loop.rank_state
        if "position" not in saved:
            raise Refused(f"{self.directory} was not created with --loops. Use a new run folder")
        self.own_loop.state.findings.add(
            self._setup_check.compare(saved, self.own_loop.completed, is_resplit=LOADERS.is_resplit)
        )
        self._iterations_per_step = saved.get("update_interval", 1)
        self._has_dropped_no_data = saved.get("has_dropped_no_data", False)
        self._roll_back_if_ranks_drifted()
        self._pending_resume = resume = Resume(
            self._graph, saved["position"], saved["tensors"], self.own_loop.streams.device
        )
        self._is_finished = resume.position.is_finished
        errors = self.own_loop.restore_errors
        errors.at_work = whole_run(os.fspath(self.directory))
        errors.is_untried = lambda: self._num_epochs < _EPOCHS_UNTIL_TRUSTED
        REPEATING.set()
        if self.own_loop.completed:
            for optimizer in self._trained.optimizers.values():
                # Otherwise torch warns if the scheduler is the first to step after the restart.
                vars(optimizer)["_opt_called"] = True
        if resume.position.levels and not resume.is_saved_level(0, self._levels[0]):
            raise self._not_reached_error(resume)

    def _prepare_replay(self, resume: Resume, level: Level) -> None:
        """Give a level its saved position, unless the launcher has given up its data's replay."""
        depth, errors = len(self._levels) - 1, self.own_loop.restore_errors
        data = StepDown("data", f"the data of the loop at {level.site.place}")
        num_items = resume.items_to_replay(depth)
        begins_again = bool(num_items) and is_left_out(data)
        resume.prepare_level(depth, level, replays=not begins_again)
        if begins_again:
            steps = num_items / self._iterations_per_step
            errors.begin_epoch_again(data, self.own_loop.session, steps)
        elif num_items:
            errors.at_work = data

    def _roll_back_if_ranks_drifted(self) -> None:
        """Restart from an older checkpoint if a rank had left out a batch. See `rank_drift`.

        It acts only after a failure in which the ranks' collectives did not match. Call it on all
        ranks.
        """
        loop = self.own_loop
        if loop.session.exchange.world_size == 1 or LOADERS.is_resplit:
            return
        launch = tell(Ask())
        if launch is None or not launch.follows_mismatch:
            return
        with as_connection_lost("at the start,"):
            self._drift = drift = find_rank_drift(loop.session, self._iterations_per_step)
        if drift is not None and drift.common_step is not None:
            with uncatchable(leave=self.leave):
                reason = f"{drift.description}, so the ranks are at different batches"
                loop.checks.restart_from(drift.common_step, reason)

    def _catch_up(self, drift: RankDrift, level: Level) -> None:
        """Drop as many batches as this rank is behind the foremost rank, if that is allowed.

        This is the fallback when no checkpoint from before the drift is left. The foremost rank's
        epoch ends first, so this rank could not train on all of its batches anyway.
        """
        problem = f"{drift.description}, and no recent checkpoint is from before that"
        finding = Finding.lost(problem, LEAVE_OUT_TOGETHER, Permission.DATA)
        self.own_loop.state.findings.add(finding)
        if level.cursor is not None and level.cursor.trackers and can_drop(level):
            take_batches(level, drift.lag, ())
            LOADERS.take_step_batches()

    def _continue_resume(self, resume: Resume, level: Level) -> None:
        """Move the innermost level to its saved iteration, and restore the variables for it.

        If the snapshot was taken in this level, training then continues. Otherwise the script runs
        on to the next inner loop.
        """
        depth = len(self._levels) - 1
        # The level is at a second iteration, so the saved one has ended without entering the saved
        # inner loop.
        if level.top is not None:
            with uncatchable(leave=self.leave):
                raise self._not_reached_error(resume)
        if level.cursor is not None and (change := convert_new_loader(level.cursor)):
            self.own_loop.state.findings.add(Finding.changed(change.description))
        resume.skip_iterations(self._levels)
        if resume.is_innermost_depth(depth):
            self._begin_training(level.live_at_head)
            if self._drift is not None:
                self._catch_up(self._drift, level)
        else:
            resume.restore_top(depth, Stack(self._levels, level.live_at_head))

    def _begin_training(self, live: Names) -> None:
        """Start counting steps, in a new run or at the saved position of a restart.

        A new run takes its first snapshot here. In a restart, the base class undoes what the
        repeated code has changed, and then calls `_restore_snapshot_variables`.
        """
        self._live_names = live
        REPEATING.clear()
        LOADERS.take_step_batches()  # batches that were fetched earlier belong to no step
        self.start_epoch()
        self.own_loop.restore_errors.at_work = None
        self._updates_at_step_end = self._count_updates()
        self._has_begun = True
        for level in self._levels:
            level.updates_before = self._updates_at_step_end

    def _restore_snapshot_variables(self) -> None:
        """Finish a resume: restore variables, loaders and gradients, and warn of any loss."""
        resume = self._pending_resume
        self._pending_resume = None
        if resume is None:  # a new run that has only loaded weights, with `start_from`
            return
        assert self._live_names is not None
        stack = Stack(self._levels, self._live_names)
        resume.restore_snapshot(stack)
        findings = self.own_loop.state.findings
        if iterators := ", ".join(f"`{text}`" for text in resume.short_cuts):
            findings.add(Finding.suspected(SHORT_CUT.format(iterators=iterators), SHORT_CUT_ADVICE))
        saved = self.own_loop.rank_state
        optimizers = self._trained.optimizers.values()
        restore_value("the gradients", lambda: restore_gradients(optimizers, saved["gradients"]))
        megatron_core.restore(self._trained.megatron, saved, is_resplit=LOADERS.is_resplit)
        if LOADERS.is_resplit:
            end_accumulation(self._graph)
        self._referenced = self._capture(self._live_names).referenced
        leaves = self._graph.selected.leaves
        # After a resize, a rank's share of the data is meant to differ.
        differing = [] if LOADERS.is_resplit else resume.differing
        lost = set(filterfalse(leaves, [*resume.position.lost_data, *differing]))
        unrestored = [*resume.position.lost, *resume.missing, *resume.differing]
        doubtful = set(filterfalse(leaves, unrestored)) - lost
        self._setup_check.report_lost(sorted(lost | doubtful), is_silent=True)
        if lost:
            finding = Finding.lost(NOT_RESTORED.format(abbreviate(sorted(lost))), LEAVE_IT)
            findings.add(finding, lacks_loss=is_whole if lost.isdisjoint(differing) else None)
        if doubtful:  # live things, which the comparison of a repeated step decides on
            findings.add(Finding.suspected(NOT_RESTORED.format(abbreviate(sorted(doubtful)))))
        findings.add(LOADERS.mismatch, lacks_loss=is_initial)

    def _not_reached_error(self, resume: Resume) -> Refused:
        """Return the error for a restarted script that has not come to the saved loop."""
        key = resume.position.levels[-1].key
        return Refused(
            NOT_REACHED.format(
                step=self.own_loop.completed,
                key=key,
                directory=self.directory,
                way_out=fallback_advice(os.fspath(self.directory)),
            )
        )


class _Iterations:
    """The iterator that a training loop's `for` statement gets.

    It reports each iteration to the run, and then takes the item from the cursor.
    """

    def __init__(self, run: LoopRun, cursor: Cursor) -> None:
        self._run = run
        self._cursor = cursor

    def __iter__(self) -> _Iterations:
        return self

    def __next__(self) -> Any:
        self._run.next_iteration()
        if self._run.cuts_epoch():
            raise StopIteration
        return next(self._cursor)


def _is_called_from(frame: FrameType, outer: FrameType) -> bool:
    """Return True if `outer` is `frame` or one of its callers.

    That is False if `outer` is the frame of a generator that is suspended at a `yield`.
    """
    return frame is outer or any(caller is outer for caller, _ in traceback.walk_stack(frame))
