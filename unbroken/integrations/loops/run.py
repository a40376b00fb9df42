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
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Refused
from unbroken.core.interpreter.meter import metered
from unbroken.core.journal.events import UNSAVED, Reason
from unbroken.core.journal.inexact import Finding
from unbroken.core.launch.trial import PROGRESS, trial_in_force
from unbroken.core.order.ledger import UNKNOWN_PART, UNKNOWN_UNIT
from unbroken.core.readable.amounts import abbreviate
from unbroken.data.attribute_codec import codec_of
from unbroken.data.split import SplitChange
from unbroken.diagnosis.evidence import is_from_evaluation
from unbroken.integrations.adapter import Adapter, LoopPhase, Roots, TrainingSetup
from unbroken.integrations.carried_gradients import CarriedGradients
from unbroken.integrations.gradients import unoptimized_state
from unbroken.integrations.loops import megatron_core
from unbroken.integrations.loops.cursors import Cursor
from unbroken.integrations.loops.exit_causes import Why, cause_of_pause, why_true
from unbroken.integrations.loops.generator_loops import follow_generator, runs_in
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.indirect_loops import (
    inner_sites,
    training_bindings,
)
from unbroken.integrations.loops.late_opening import EnteredLoop, SetupEnded
from unbroken.integrations.loops.levels import Level, Stack
from unbroken.integrations.loops.liveness import Names
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.lockstep import Lockstep
from unbroken.integrations.loops.losses import StepLoss
from unbroken.integrations.loops.more_epochs import LoopEnd
from unbroken.integrations.loops.paused_launch import ExitKey, exits_of_pause, note_pause
from unbroken.integrations.loops.resplit import (
    convert_position,
    loaders_in_use,
)
from unbroken.integrations.loops.resuming import LoopResumer
from unbroken.integrations.loops.saving import Capture, capture
from unbroken.integrations.loops.setup_check import MAX_NAMED
from unbroken.integrations.loops.sites import SOURCES, Bindings, Site
from unbroken.integrations.loops.skipping import StepSkipper
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.integrations.loops.updates import LoopUpdates
from unbroken.integrations.loops.variables import LoopVariables
from unbroken.integrations.loops.ways import holds_earlier_result, way_to
from unbroken.training.optimizer_hooks import after_each_step
from unbroken.training.own_loops.safeguard import guarded
from unbroken.training.recomputed import PartedDigest
from unbroken.worker.attach.repeated_code import REPEATING

_EPOCHS_UNTIL_TRUSTED = 2
"""A restore is suspected of causing errors until the resumed epoch and one more have ended."""

_INTERRUPTED = (
    "Training continues without snapshots. To protect it, move the code between the calls of run() "
    "into a handler"
)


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
        is_late: The loop is in the middle of an iteration. See `late_opening`.

    Attributes:
        indirect_sites: The inner loops that train through callbacks.
        is_reading_generator: Whether any level so far has read a generator that trains.
        is_finished: The outermost loop has ended, in this start or in an earlier one.
        exits: The clean-up that runs when the training ends.
    """

    def __init__(
        self,
        root: Level,
        graph: LoopGraph,
        trained: TrainedObjects,
        directory: str,
        bindings: Bindings | None = None,
        *,
        is_late: bool = False,
    ) -> None:
        super().__init__(None, directory)
        self._is_late = is_late
        self._is_found_indirectly = bindings is not None
        self._bindings: Bindings = {}
        self.indirect_sites: set[Site] = set()
        self._add_bindings(root.site, bindings or {})
        self.is_reading_generator = False
        self.exits = contextlib.ExitStack()
        self._graph = graph
        graph.start_audit()
        self._trained = trained
        self._levels = [root]
        """The training loops that are running, from the outermost."""
        self._reader = root.frame.f_back if root.site.is_in_generator else None
        """If the outermost loop is in a generator, the frame that has started that generator."""
        self._num_untracked_loops = 0
        """How many training loops are running inside the last level without being levels."""
        self._pending_resume: LoopResumer | None = None
        """Set from the start of a restart until the script is back at the saved position."""
        self._num_epochs = 0
        """How many iterations of the outermost loop have run an inner loop in this process."""
        self._live_names: Names | None = None
        """The variables of the innermost frame that a snapshot saves.

        It is None while the run is being opened, when no snapshot can be taken.
        """
        # `_may_be_extended` lasts until `over` sees whether a finished run gets more epochs.
        self._has_begun = self.is_finished = self._may_be_extended = False
        self._has_left_early = bool(root.site.node.orelse)
        """Whether the outermost loop has an `else`, and has not entered it."""
        self._updates = LoopUpdates(trained)
        self._carried = self.exit_stack.enter_context(contextlib.closing(CarriedGradients()))
        self._skipper = StepSkipper(trained, self._updates.stepped)
        self._variables = LoopVariables(graph, trained, self._levels)
        self._ending = LoopEnd(root)
        self._lockstep = Lockstep(trained, root.site)
        self._loss = StepLoss()
        self._repeated_exits: list[ExitKey] = []
        self._lost_position: Finding | None = None

    # -- what the base class asks for --------------------------------------------------------------

    def describe(self) -> TrainingSetup:
        """Return the trained objects, and the settings that the run stores."""
        trained = self._trained
        world_size = dist.get_world_size() if dist.is_initialized() else 1
        settings: dict[str, Any] = {"loader": "loops", "world_size": world_size}
        # How the loop and its objects were found. A restart must find them in the same way.
        if trained.is_wide_search:
            settings["search"] = "wide"
        if trained.held_engines:
            settings["held_engines"] = "in modules"
        if self._graph.has_endless_loader:
            settings["endless_loaders"] = "replayed"
        if self._is_found_indirectly:
            settings["found"] = "indirectly"
        if self._is_late:
            settings["opened"] = "late"
        if megatron_core.is_left_out_of_project():
            settings["engine"] = "megatron"
        self._variables.setup_check.measure_loaders(self._graph.loaders)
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
        return {"script": self._trained.untrained_state(self._variables.referenced)}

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
            discarded=lambda: self._trained.discarded_tensors(self._variables.referenced),
            named=lambda: graph.objects,
        )

    def rank_state(self) -> dict[str, Any]:
        """Return this rank's part of a snapshot: the loops' position, variables and gradients."""
        if self._live_names is None:  # the run is being opened
            return {}
        levels = self._levels if self._has_begun and not self.is_finished else []
        step = self.own_loop.completed
        self._graph.audit.note_step(step, is_last=self.own_loop.state.is_thorough)
        state = self._variables.state(self._live_names, levels, step, is_finished=self.is_finished)
        if unsaved := self._variables.newly_unsaved:
            facts: Reason = {"reason": abbreviate(unsaved, MAX_NAMED)}
            self.own_loop.session.journal.add_event(UNSAVED.record(step, facts))
        if self.is_finished and (ending := self._ending.state()):
            state["sequel"] = self._variables.sequel(self._levels[0], state["tensors"]) | ending
        optimizers = self._trained.optimizers.values()
        gradients = self._carried.state(optimizers, self._updates.optimizers.ids)
        if unoptimized := unoptimized_state(self._trained.unoptimized, optimizers):
            gradients["unoptimized"] = unoptimized
        return {
            **state,
            "gradients": gradients,
            **({"has_left_early": True} if self.is_finished and self._has_left_early else {}),
            **self._skipper.state(),
            **megatron_core.rank_state(self._trained.megatron),
        }

    def _loader_change(self, saved: Mapping[str, Any]) -> SplitChange | None:
        """Return how the size of the training loader differs from the snapshot's, or None."""
        if "position" not in saved:
            return None
        return self._variables.setup_check.loader_change(saved, loaders_in_use(saved))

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
        for cursor in self._variables.setup_cursors.values():
            cursor.forget_dropped_loaders()  # those of an earlier training
        for _, dataset in self._graph.of_type(torch.utils.data.Dataset):
            codec_of(dataset)  # an epoch may shuffle its samples before it builds a loader
        for path, loader in self._graph.loaders.items():
            LOADERS.track(loader, path)
        if not self.open():
            return False
        LOADERS.streams = self.own_loop.streams
        LOADERS.may_skip = self.own_loop.may_skip
        root = self._levels[0]
        try:
            # Only the loop's range tells whether a finished run gets more epochs. See `over`.
            self._may_be_extended = (
                self.is_resumed
                and "sequel" in self.own_loop.rank_state
                and self.own_loop.session.context.relaunch.has_differences
                and isinstance(root.site.node, ast.For)
                and not LOADERS.is_resplit
            )
            if not self._may_be_extended:
                self._begin(is_extended=False)
            self._prepare_level(root)
        except BaseException as error:
            self.own_loop.find_cause(error)
            self.abandon()
            raise
        self.exits.callback(after_each_step(self._updates.stepped).remove)
        self.exits.callback(self._skipper.allow_updates)
        self._lockstep.watch(self.own_loop, self.exits)
        return True

    @metered
    def enter_level(self, site: Site, frame: FrameType) -> None:
        """Enter a training loop that is nested in the outermost one.

        The loop becomes a level, unless a restart could not return into it or does not need to.
        """
        outer = self._levels[-1]
        # A restart could not get back into a loop that runs while a generator is suspended.
        callers = (caller for caller, _ in traceback.walk_stack(frame))
        is_unreachable = outer.site.is_in_generator and outer.frame not in callers
        is_unreachable |= outer.generator is not None and not outer.generator.gi_running
        if (
            self._num_untracked_loops
            or outer.top is None
            or is_unreachable
            or self.own_loop.safeguard.is_off
        ):
            self._num_untracked_loops += 1
            return
        level = Level(site, frame, outer.num_entered, self._updates.count())
        outer.num_entered += 1
        before, outer.last_way = outer.last_way, way_to(frame, outer.frame)
        if (resumer := self._pending_resume) is not None:
            # Another loop had ended before the snapshot. It trains again, which is then undone.
            is_level = resumer.resume.is_saved_level(len(self._levels), level)
        else:
            is_level = not (level.ordinal and holds_earlier_result(before, outer.last_way))
        if not is_level:
            self._num_untracked_loops += 1
            return
        self._levels.append(level)
        self._skipper.iterations_in_step = 0
        with self.own_loop.safeguard.guard():
            # Record what the code before this loop has made. A restart runs that code again, so
            # those objects need not be saved.
            stack = Stack(self._levels, level.live_around)
            stack.count_iterators(self._graph.cursors)
            self._graph.count_new_iterators(outer.top.has_iterator)
            variables = stack.read()
            LOADERS.name_new_loaders(variables)
            unsaved = capture(self._graph, variables).unsaved
            level.remade = {id(value): value for value in unsaved.values()}
            for enclosing in self._levels[:-1]:
                enclosing.drop_overwritten(level)
            # Leave out a variable that still has an unsavable value from an earlier iteration.
            level.assigned = {
                name
                for one in variables
                for name, value in one.items()
                if outer.top.unrestorable.get(name) != id(value)
            }
        self._prepare_level(level)

    def join_iteration(self, loop: EnteredLoop) -> None:
        """Take over the innermost level, whose iteration has begun before the run was opened.

        Raises:
            SetupEnded: The snapshot is from after this iteration.
        """
        level, resumer = self._levels[-1], self._pending_resume
        if (cursor := level.cursor) is not None:
            is_range = type(loop.iterable) is range
            loop.items = self.over(loop.iterable if is_range else loop.items)
            cursor.advance(loop.count if is_range else 0)
            cursor.count, resumer = loop.count, self._pending_resume
        if self.is_finished or (resumer and not resumer.resume.is_in_setup(len(self._levels) - 1)):
            raise SetupEnded(loop)
        level.top = Capture()
        if resumer is None:
            self._begin_step()

    def follows(self, site: Site, frame: FrameType) -> bool:
        """Return True if a generator's loop, or one of `indirect_sites`, belongs to this run."""
        is_of_engine = site.source.is_engine and site in self.indirect_sites
        if site.is_in_generator and not is_of_engine and not self.has_generator(frame):
            return False
        if site.is_training and not is_of_engine:
            return True
        # An engine's evaluator runs the same loop as its trainer, with another step function.
        bindings = self.own_loop.safeguard.call(lambda: training_bindings(site, frame))
        if bindings and site not in self.indirect_sites:
            self._add_bindings(site, bindings)
        return bool(bindings)

    def has_generator(self, frame: FrameType) -> bool:
        """Return True if a restart can get back into this frame of a generator."""
        return runs_in(self._levels, frame)

    def _add_bindings(self, site: Site, bindings: Bindings) -> None:
        """Note the callbacks of a loop, and the loops inside it that train through them."""
        self._bindings = {**bindings, **self._bindings}
        inner = inner_sites(site, bindings) if bindings else ()
        self.indirect_sites |= {one for one in inner if one.trains_with(SOURCES.values(), bindings)}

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
        # `_prepare_level` made the cursor active only while the iterable was being evaluated.
        LOADERS.active_cursors.remove(level.cursor)
        if self._may_be_extended:
            self._may_be_extended = False
            sequel = self.own_loop.rank_state["sequel"]
            self._begin(is_extended=self._ending.continues(sequel, iterable))
            if self._pending_resume is not None:
                self._pending_resume.prepare_level(level)
        # The iterable may be a generator that trains. If the snapshot has a goal for this cursor,
        # it is from a release that read such a generator again, and must be resumed in that way.
        if type(iterable) is not range and level.cursor.goal is None and not self.is_finished:
            items = self.own_loop.safeguard.call(
                lambda: follow_generator(level, iterable, lambda: self._pending_resume is not None)
            )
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
                iterable = self._pending_resume.first_range(iterable)
            level.step = iterable.step
            level.stop = iterable[-1] + level.step if iterable else level.first
            if self._pending_resume is not None:
                self._pending_resume.resume.adjust_range_goal(level, iterable)
        elif type(iterable) in (list, tuple) and len(self._levels) > 1 and not level.has_inner:
            level.cursor.sequence = iterable
        return self._iterate(level, level.cursor.start(() if self.is_finished else iterable))

    def _iterate(self, level: Level, cursor: Cursor) -> Iterator[Any]:
        """Yield a `for` statement's items, and call `next_iteration` before each."""
        while True:
            self.next_iteration()
            if self.cuts_epoch():
                return
            try:
                yield next(cursor)
            except StopIteration:
                level.has_run_out = True
                return

    @metered
    def next_iteration(self) -> bool:
        """End the previous step if an optimizer has stepped, and begin the next step.

        Called before each iteration of the innermost level, and once more when its items run out.
        During a restart, it moves the level to its saved iteration instead.

        Returns False if the loop is to be skipped, because an earlier launch has finished it.
        """
        level = self._levels[-1]
        if self.is_finished:
            return False
        if self._reader is not None:
            self._require_same_reader()
        if self._pending_resume is not None:
            self._continue_resume(self._pending_resume, level)
        elif level is self._levels[0] and level.is_about_to_end:
            return True  # `_finish` takes the last boundary, which compares the ranks first
        # A step ends here only if it has made an update since this loop was entered.
        elif (
            self._updates.count() > max(self._updates.at_step_end, level.updates_before)
            and not self._updates.is_paused
        ):
            self._finish_step(level.live_at_head)
        elif self.loop_phase is LoopPhase.BETWEEN_STEPS:
            # The end of a `Join` block leaves its boundary to this iteration.
            self._live_names = level.live_at_head
        if self._pending_resume is None:
            self._begin_step()
            while self.skips_step and self._skip_step(level):
                self._begin_step()
            self._skipper.iterations_in_step += 1
        if level.num_entered and level is self._levels[0]:
            self._num_epochs += 1
        level.num_entered = 0
        if level.has_inner:
            self.own_loop.safeguard.call(
                lambda: self._variables.remember_top(level, self.own_loop.streams)
            )
        return True

    @metered
    def assigned_loss(self, frame: FrameType, value: Any) -> None:
        """Offer a value as the step's training loss, if it is from the innermost loop's frame."""
        has_updated = self._updates.count() > self._updates.at_step_end
        if frame is self._levels[-1].frame and self.loop_phase is LoopPhase.IN_STEP:
            self._loss.assigned(value, is_after_update=has_updated)

    def enters_else(self, *, is_jump: bool) -> bool:
        """Return whether the innermost loop's `else` is to run, or only the jump at its end."""
        if not self.is_finished:
            self._has_left_early &= len(self._levels) > 1
            return True
        return is_jump and not self._has_left_early

    def cuts_epoch(self) -> bool:
        """Return True if the innermost loop must end early, because `unbroken check` says so.

        That command shortens epochs, in order to test the code between two epochs too.
        """
        if not PROGRESS.cuts or len(self._levels) == 1 or self._pending_resume is not None:
            return False
        has_trained = self._updates.count() > self._levels[-1].updates_before
        return has_trained and self.own_loop.completed in PROGRESS.cuts

    @guarded
    def raised_flag(self, frame: FrameType, place: tuple[int, int]) -> None:
        """Note which operand has made a stop variable true, as in `done = is_last or is_late()`.

        `place` is the operand's line and column. The training's end overrides a pause.
        """
        for level in self._levels:
            if level.frame is frame and (cause := level.site.causes.get(place)):
                if why_true(level.site, cause.condition, frame) == "pause":
                    level.raised.setdefault(cause.flag, cause.condition)
                else:
                    level.raised[cause.flag] = None

    @metered
    def tested_exit(self, number: int, *, is_true: bool) -> bool:
        """Record a pause, if the innermost loop is being left because of a clock, file or signal.

        `is_true` is the value of the condition `Site.exits[number]`. If the condition comes at the
        end of an iteration that has made an update, that step is finished and saved at once.

        Returns the value that the script gets. It differs where a restart has to take the way of
        the first attempt: past an exit that the restored weights would now take, or through one
        that has paused this launch.
        """
        level, resumer, updates = self._levels[-1], self._pending_resume, self._updates
        tested, key = level.site.exits[number], (level.site.key, number)
        is_repeated = resumer is None and key in self._repeated_exits
        if is_true != tested.leaves_if and not is_repeated:
            return is_true
        if updates.is_paused:
            updates.pause_exits.append(key)
            return tested.leaves_if
        exchange = self.own_loop.session.exchange
        condition = (
            tested.condition
            if is_repeated
            else self.own_loop.safeguard.call(
                lambda: cause_of_pause(level, tested, lambda why: exchange.share(why, Why))
            )
        )
        if condition is None:
            if resumer is not None and resumer.is_same_job:
                return not is_true
            if level is self._levels[0]:
                self._ending.note_break(number)
            return is_true
        updates.pause(f"`{ast.unparse(condition)}` in the loop at {level.site.place}", key)
        if (
            tested.is_at_end
            and self._pending_resume is None
            and self._updates.count() > max(self._updates.at_step_end, level.updates_before)
        ):
            self._finish_step(level.live_at_head)
            self.save()
            self.boundary()
        return tested.leaves_if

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
        self._skipper.leave_level()
        if self._pending_resume is None and not has_failed:
            self.boundary()  # only tells the watchdog that an evaluation may follow

    def end(self, error: BaseException | None) -> None:
        """Leave the outermost loop, and close the run. `error` is the exception that ends it."""
        # Inside `Join`, other ranks may have more batches. All meet at the end of its block.
        if error is None and self.own_loop.joins.defer(lambda: self.end(None)):
            if self._updates.count() > self._updates.at_step_end:
                self._finish_step(self._levels[0].live_after)
            self.cancel_step()
            return
        # A pause may leave by `sys.exit`, whose `SystemExit` is no `Exception`.
        if self._updates.is_paused and not isinstance(error, Exception):
            self.pause(self._updates.paused_by)
            note_pause(self.own_loop.session, self._updates.pause_exits)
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

    def cancel_step(self) -> None:
        """Take back `_begin_step`, which also runs when a loop's items have run out."""
        super().cancel_step()
        if self.loop_phase is LoopPhase.BETWEEN_STEPS:
            self.own_loop.cancel_computing()

    def _fail(self, error: BaseException) -> None:
        """Close the run without saving, because the error may have come in the middle of a step."""
        if isinstance(error, Exception):
            # An error in the logging or the evaluation must not be blamed on a batch.
            if (
                self.loop_phase is LoopPhase.IN_STEP
                and self._updates.count() > self._updates.at_step_end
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
        # A refusal ends the process inside the training, where the launcher expects a pool's hang.
        cause = error if isinstance(error, Refused) else BaseException()
        self.exits.__exit__(type(cause), cause, cause.__traceback__)

    # -- saving ------------------------------------------------------------------------------------

    def _prepare_level(self, level: Level) -> None:
        """Set up a level that has just been entered, before its iterable is evaluated."""
        level.has_inner = level.site.has_inner
        if self._bindings:
            inner = inner_sites(level.site, self._bindings)
            level.has_inner |= not self.indirect_sites.isdisjoint(inner)
        if isinstance(level.site.node, ast.For):
            level.cursor = Cursor()
        if self._pending_resume is not None:
            self._pending_resume.prepare_level(level)
        if level.cursor is not None:
            # `enumerate(loader)` calls `iter(loader)` before `over` is reached. That pass must
            # already count as this cursor's.
            LOADERS.active_cursors.append(level.cursor)

    def _begin_step(self) -> None:
        """Begin a step, unless one is in progress. The previous step's snapshot is taken here."""
        if self.loop_phase is LoopPhase.IN_STEP:
            return
        self.before_fetch()
        LOADERS.step = self.own_loop.completed + 1
        LOADERS.is_quiet = self.own_loop.is_quiet
        self._updates.optimizers.clear()
        self._skipper.iterations_in_step = 0
        if not self.skips_step:
            self.own_loop.computing()

    def _skip_step(self, level: Level) -> bool:
        """Leave out the current step, which has been found bad. See `skipping`.

        Returns True if the step's batches have been dropped, and the step has ended. Returns False
        if the loop's body must run, in which case the optimizers are turned off for this step.
        """
        stack = Stack(self._levels, level.live_at_head)
        batches = self._skipper.skip(level, lambda: capture(self._graph, stack.read()).cursors)
        if batches:
            self._live_names = level.live_at_head
            LOADERS.take_step_batches()
            self.drop(batches)
            self.end_step()
        return bool(batches)

    def _finish_step(self, live: Names) -> None:
        """End the current step, and record its loss and digest in the journal.

        A snapshot may follow, which saves the variables `live` of the innermost frame.
        """
        if not LOADERS.is_quiet:
            self._compare_ranks(is_last=False)
        self._updates.at_step_end = self._updates.count()
        self._live_names = live
        self._skipper.end_step()
        self._carried.end_step(self._trained.optimizers.values())
        batches, samples = LOADERS.take_step_batches()
        digest = UNKNOWN_UNIT if LOADERS.is_quiet else self._step_digest(batches)
        loss = self._loss.take(self._levels[-1].frame)
        self.own_loop.unit(digest, samples, None if self.skips_step else loss)
        self.end_step()
        if self._updates.learning_rate is not None and not LOADERS.is_quiet:
            self.log({"learning_rate": self._updates.learning_rate})

    @guarded
    def _require_same_reader(self) -> None:
        """Take no further snapshot once the generator has returned to the script and is continued.

        Ignite's `interrupt()` does that. A restart from a later step would run the code between the
        two calls of `run()` only after the training.
        """
        root = self._levels[0]
        if self._reader is not None and root.frame.f_back is not self._reader:
            reason = f"the loop at {root.site.place} has been interrupted"
            self.own_loop.safeguard.turn_off_on_all_ranks(reason, _INTERRUPTED)

    @guarded
    def _compare_ranks(self, *, is_last: bool) -> None:
        self._lockstep.compare(self.own_loop, is_last=is_last)

    @guarded
    def _step_digest(self, batches: str) -> PartedDigest:
        """Return the digest of the step that has just ended, in the order of `StateDigests.names`.

        `batches` is the digest of the step's batches. The state is hashed only for the steps that a
        restart may compare.
        """
        if not self.own_loop.needs_state_digest:
            # The three unknown parts stand for the results of `StateDigests.compute`.
            return PartedDigest.of([text_digest(batches), *3 * [UNKNOWN_PART]])
        assert self._live_names is not None
        loop = self.own_loop
        with loop.checks.budget.spending():
            of_state = self._variables.digests(self._live_names, loop.completed, loop.streams)
            return PartedDigest.of([text_digest(batches), *of_state])

    def _finish(self) -> None:
        """Close the run after the outermost loop has ended without an exception.

        Raises:
            Refused: A restart has left the loop without ever reaching the saved position.
        """
        self._skipper.allow_updates()
        self._require_same_reader()
        # After a pause the run is unfinished, and the next launch continues at the last step's end.
        # `abandon` saves the state of that moment if it has not changed since.
        if self._updates.is_paused:
            self.abandon()
            return
        if self._pending_resume is not None:
            if (relaunch := self.own_loop.session.context.relaunch).extends:  # with fewer epochs
                relaunch.require_own_result(self.own_loop.completed)
            raise self._pending_resume.not_reached_error()
        if (cursor := self._levels[0].cursor) is not None:
            cursor.release_generator()
        self._live_names = self._levels[0].live_after
        self.is_finished = True
        if self._updates.count() > self._updates.at_step_end:
            self._finish_step(self._live_names)
        self._compare_ranks(is_last=True)
        self.boundary(last=True)
        self.close()

    # -- resuming ----------------------------------------------------------------------------------

    def _begin(self, *, is_extended: bool) -> None:
        """Begin to train or to resume. `is_extended` means that a finished run gets more epochs."""
        if self.is_resumed:
            self._begin_resume(is_extended=is_extended)
        # A new run, or a snapshot from before the first step or after the last one. There is no
        # saved iteration to go back to.
        if self._pending_resume is None or not self._pending_resume.resume.position.levels:
            root = self._levels[0]
            self._begin_training(root.live_after if self.is_finished else root.live_around)

    def _begin_resume(self, *, is_extended: bool) -> None:
        """Check the snapshot against this script, and prepare the way back to its position.

        Raises:
            Refused: The run was not made with `--loops`, or was saved in another outermost loop.
        """
        self._pending_resume = resumer = LoopResumer(
            self,
            self._graph,
            self._trained,
            self._levels,
            variables=self._variables,
            skipper=self._skipper,
            is_extended=is_extended,
        )
        self.is_finished = resumer.resume.position.is_finished
        if self.is_finished:
            self._has_left_early = "has_left_early" in self.own_loop.rank_state
        self.own_loop.restore_errors.is_untried = lambda: self._num_epochs < _EPOCHS_UNTIL_TRUSTED
        self._repeated_exits = exits_of_pause(self.own_loop.session)
        resumer.begin()

    def _continue_resume(self, resumer: LoopResumer, level: Level) -> None:
        """Move the innermost level to its saved iteration, and restore the variables for it.

        If the snapshot was taken in this level, training then continues. Otherwise the script runs
        on to the next inner loop.
        """
        if resumer.move_to_saved_iteration(level):
            self._begin_training(level.live_at_head)
            resumer.catch_up(level)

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
        self._updates.at_step_end = self._updates.count()
        self._has_begun = True
        for level in self._levels:
            level.updates_before = self._updates.at_step_end

    def _restore_snapshot_variables(self) -> None:
        """Finish a resume, once the base class has undone the repeated code."""
        resumer = self._pending_resume
        self._pending_resume = None
        if resumer is None:  # a new run that has only loaded weights, with `start_from`
            return
        assert self._live_names is not None
        resumer.finish(self._live_names, self._carried)
