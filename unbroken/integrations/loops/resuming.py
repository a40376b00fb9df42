"""Lead a restarted script back to the iteration in which its snapshot was taken.

For a snapshot at batch 40 of epoch 3, the outer loop skips three epochs, the script runs the start
of that epoch (its *top*) again, and the inner loop skips 40 batches. Then the variables are
restored. Each running loop is a *level*.

`position.Resume` does the skipping and restoring. `LoopResumer` drives it for `LoopRun`, checks
that the snapshot fits this script, and reports what could not be restored.
"""

from __future__ import annotations

import os
from itertools import filterfalse

from unbroken.core.errors import Refused
from unbroken.core.interpreter.restore_parts import is_left_out, restore_value
from unbroken.core.journal.inexact import Finding
from unbroken.core.options.permissions import Permission
from unbroken.core.readable.amounts import abbreviate
from unbroken.core.restarts.step_down import StepDown
from unbroken.integrations.adapter import Adapter
from unbroken.integrations.carried_gradients import CarriedGradients
from unbroken.integrations.gradients import restore_unoptimized
from unbroken.integrations.loops import megatron_core
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.levels import Level, Stack
from unbroken.integrations.loops.liveness import RETURNED, Names
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.position import Resume, is_whole
from unbroken.integrations.loops.rank_drift import RankDrift, find_rank_drift
from unbroken.integrations.loops.resplit import (
    convert_new_loader,
    end_accumulation,
)
from unbroken.integrations.loops.skipping import (
    StepSkipper,
    can_drop,
    take_batches,
)
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.integrations.loops.variables import LoopVariables
from unbroken.training.collectives.together import as_connection_lost
from unbroken.training.session.older_checkpoints import is_initial
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.exits import uncatchable
from unbroken.worker.link import Ask, tell
from unbroken.worker.plain_command import fallback_advice
from unbroken.worker.suspects import whole_run

NOT_REACHED = (
    "the restarted script did not reach the loop in which step {step} was saved ({key}). Restore "
    "the script and its arguments, or use a new run folder with UNBROKEN_START_FROM={directory}. "
    "{way_out}"
)

_OTHER_GRADIENTS = "the gradients of layers without an optimizer"
NOT_RESTORED = "{} could not be restored"
LEAVE_IT = "If the training does not depend on it, set UNBROKEN_VARIABLES=-NAME."
LEAVE_OUT_TOGETHER = "Make all ranks leave out a batch together."


class LoopResumer:
    """One restart of a `LoopRun`, until the script is back at the saved position.

    Create it on all ranks. It checks the snapshot against this script.

    Args:
        levels: The list of the running loops, which `LoopRun` keeps up to date.
        is_extended: The loop had finished, and this launch has more epochs. See `more_epochs`.

    Attributes:
        resume: The saved position, and what of it has been restored.

    Raises:
        Refused: The run is not that of a loop.
    """

    def __init__(
        self,
        adapter: Adapter,
        graph: LoopGraph,
        trained: TrainedObjects,
        levels: list[Level],
        *,
        variables: LoopVariables,
        skipper: StepSkipper,
        is_extended: bool,
    ) -> None:
        self._adapter = adapter
        self._loop = loop = adapter.own_loop
        self._directory = os.fspath(adapter.directory)
        self._graph = graph
        self._trained = trained
        self._levels = levels
        self._variables = variables
        self._skipper = skipper
        self._drift: RankDrift | None = None
        """Set if one rank had got ahead of the others in its data."""
        saved = loop.rank_state
        if "position" not in saved:
            raise Refused(
                f"{self._directory} holds another training than this loop's. If that training "
                "comes later in this command, add --no-loops. Otherwise use a new run folder"
            )
        loop.state.findings.add(
            variables.setup_check.compare(saved, loop.completed, is_resplit=LOADERS.is_resplit)
        )
        skipper.restore(saved)
        self._roll_back_if_ranks_drifted()
        source = saved["sequel"] if is_extended else saved
        tensors = [saved["tensors"][one] if type(one) is int else one for one in source["tensors"]]
        self.resume = Resume(graph, source["position"], tensors, loop.streams.device)

    def begin(self) -> None:
        """Prepare for the script's code that runs again on the way to the saved position.

        Raises `Refused` if the snapshot was taken in another outermost loop.
        """
        self._loop.restore_errors.at_work = whole_run(self._directory)
        REPEATING.set()
        if self._loop.completed:
            for optimizer in self._trained.optimizers.values():
                # Otherwise torch warns if the scheduler is the first to step after the restart.
                vars(optimizer)["_opt_called"] = True
        if self.resume.position.levels and not self.resume.is_saved_level(0, self._levels[0]):
            raise self.not_reached_error()

    def prepare_level(self, level: Level) -> None:
        """Give a level its saved position. Call before the loop's iterable is evaluated.

        If skipping its batches has failed repeatedly, the launcher has turned that off, and the
        loop begins with its first batch.
        """
        depth, errors = len(self._levels) - 1, self._loop.restore_errors
        data = StepDown("data", f"the data of the loop at {level.site.place}")
        num_items = self.resume.items_to_replay(depth)
        begins_again = bool(num_items) and is_left_out(data)
        self.resume.prepare_level(depth, level, replays=not begins_again)
        if begins_again:
            steps = num_items / self._skipper.iterations_per_step
            errors.begin_epoch_again(data, self._loop.session, steps)
        elif num_items:
            errors.at_work = data

    @property
    def is_same_job(self) -> bool:
        """False if the settings or the script have changed, so the loops may go another way."""
        return not (LOADERS.is_resplit or self._loop.session.context.relaunch.has_differences)

    def first_range(self, numbers: range) -> range:
        """Give the innermost level's `range` its saved length, unless the launch has changed."""
        levels, depth = self.resume.position.levels, len(self._levels) - 1
        length = levels[depth].length if depth < len(levels) else None
        if length is None or not self.is_same_job:
            return numbers
        return range(numbers.start, numbers.start + length * numbers.step, numbers.step)

    def _roll_back_if_ranks_drifted(self) -> None:
        """Restart from an older checkpoint if a rank had left out a batch. See `rank_drift`.

        It acts only after a failure in which the ranks' collectives did not match. Call it on all
        ranks.
        """
        loop = self._loop
        if loop.session.exchange.world_size == 1 or LOADERS.is_resplit:
            return
        launch = tell(Ask())
        if launch is None or not launch.follows_mismatch:
            return
        with as_connection_lost("at the start,"):
            self._drift = drift = find_rank_drift(loop.session, self._skipper.iterations_per_step)
        if drift is not None and drift.common_step is not None:
            with uncatchable(leave=self._adapter.leave):
                reason = f"{drift.description}, so the ranks are at different batches"
                loop.checks.restart_from(drift.common_step, reason)

    def catch_up(self, level: Level) -> None:
        """Drop as many batches as this rank is behind the foremost rank, if that is allowed.

        This is the fallback when no checkpoint from before the drift is left. The foremost rank's
        epoch ends first, so this rank could not train on all of its batches anyway.
        """
        if (drift := self._drift) is None:
            return
        problem = f"{drift.description}, and no recent checkpoint is from before that"
        finding = Finding.lost(problem, LEAVE_OUT_TOGETHER, Permission.DATA)
        self._loop.state.findings.add(finding)
        if level.cursor is not None and level.cursor.trackers and can_drop(level):
            take_batches(level, drift.lag, ())
            LOADERS.take_step_batches()

    def move_to_saved_iteration(self, level: Level) -> bool:
        """Skip the level's finished iterations. Return True if the snapshot was taken in it.

        For an outer level, it also restores the variables from the start of the saved iteration.
        """
        depth = len(self._levels) - 1
        # The level is at a second iteration, so the saved one has ended without entering the saved
        # inner loop.
        if level.top is not None:
            with uncatchable(leave=self._adapter.leave):
                raise self.not_reached_error()
        if level.cursor is not None and (change := convert_new_loader(level.cursor)):
            self._loop.state.findings.add(Finding.changed(change.description))
        self.resume.skip_iterations(self._levels)
        if self.resume.is_innermost_depth(depth):
            return True
        self.resume.restore_top(depth, Stack(self._levels, level.live_at_head))
        return False

    def finish(self, live: Names, carried: CarriedGradients) -> None:
        """Restore variables, loaders and gradients, and report what could not be restored."""
        self.resume.restore_snapshot(Stack(self._levels, live))
        findings = self._loop.state.findings
        saved = self._loop.rank_state
        optimizers = self._trained.optimizers.values()
        restore_value(
            "the gradients", lambda: carried.restore(optimizers, saved["gradients"], findings)
        )

        def restore_others() -> None:
            gradients = saved["gradients"].get("unoptimized", {})
            if not restore_unoptimized(self._trained.unoptimized, gradients):
                findings.add(Finding.changed(f"{_OTHER_GRADIENTS} begin anew on other shards"))

        restore_value(_OTHER_GRADIENTS, restore_others)
        megatron_core.restore(self._trained.megatron, saved, is_resplit=LOADERS.is_resplit)
        if LOADERS.is_resplit:
            end_accumulation(self._graph)
        self._variables.referenced = self._variables.capture(live).referenced
        leaves = self._graph.selected.leaves
        # After a resize, a rank's share of the data is meant to differ.
        differing = [] if LOADERS.is_resplit else self.resume.differing
        # `lost` is surely training state. The rest of what was not restored is only `doubtful`.
        lost = set(filterfalse(leaves, [*self.resume.position.lost_data, *differing]))
        lost |= {RETURNED}.intersection(self.resume.missing)
        unrestored = [*self.resume.position.lost, *self.resume.missing, *self.resume.differing]
        doubtful = set(filterfalse(leaves, unrestored)) - lost
        self._variables.setup_check.note_lost(sorted(lost | doubtful))
        self._variables.setup_check.warned |= lost
        if lost:
            # If the snapshot lacks these values, the job may go back to an older checkpoint that
            # has them (`is_whole`). It does not if their restore has given other values.
            finding = Finding.lost(NOT_RESTORED.format(abbreviate(sorted(lost))), LEAVE_IT)
            findings.add(finding, lacks_loss=is_whole if lost.isdisjoint(differing) else None)
        # These objects, such as a queue, may not matter. The comparison of a repeated step decides.
        if doubtful:
            findings.add(Finding.suspected(NOT_RESTORED.format(abbreviate(sorted(doubtful)))))
        findings.add(LOADERS.mismatch, lacks_loss=is_initial)

    def not_reached_error(self) -> Refused:
        """Return the error for a restarted script that has not come to the saved loop."""
        key = self.resume.position.levels[-1].key
        return Refused(
            NOT_REACHED.format(
                step=self._loop.completed,
                key=key,
                directory=self._directory,
                way_out=fallback_advice(self._directory),
            )
        )
