"""Put the variables of the running loops, such as `epoch` and `best_loss`, into a snapshot.

`LoopRun` calls `state` at each snapshot, `digests` after a step that a restart may compare, and
`remember_top` at the start of each iteration of an outer loop, such as an epoch.
"""

from __future__ import annotations

import ast
from typing import Any

import msgspec
import torch

from unbroken.integrations.loops.cursors import Cursor
from unbroken.integrations.loops.digests import StateDigests
from unbroken.integrations.loops.graph import LoopGraph
from unbroken.integrations.loops.late_modules import LateModules
from unbroken.integrations.loops.levels import Level, Stack
from unbroken.integrations.loops.liveness import Names
from unbroken.integrations.loops.loader_registry import LOADERS
from unbroken.integrations.loops.position import position_of
from unbroken.integrations.loops.reread_warning import RereadWarning
from unbroken.integrations.loops.saving import Capture, capture
from unbroken.integrations.loops.setup_check import SetupCheck
from unbroken.integrations.loops.trained_objects import TrainedObjects
from unbroken.integrations.loops.unrestorable_variables import UnrestorableVariables
from unbroken.state.discovery.audited_changes import SNAPSHOT_S, audited_changes
from unbroken.state.rng import RngState
from unbroken.state.tensors import view_key
from unbroken.training.recomputed import PartedDigest
from unbroken.worker.attach.wrapping import process_rank

_TOP_AUDIT_S = 0.002
"""The time limit for searching a long, so far unchanged container at the start of each epoch.

A slower one is searched only now and then (see `Audit.scan`). The limit is far below a snapshot's,
because snapshots can be made rarer, and the iterations of an outer loop cannot.
"""


class LoopVariables:
    """Encodes and hashes the variables of one training, and warns of those that cannot be saved.

    A method's `live` names the variables of the innermost frame that are still going to be read.

    Args:
        levels: The list of the running loops, which `LoopRun` keeps up to date.

    Attributes:
        referenced: The paths of the set-up's objects that the variables referred to at the last
            snapshot.
        newly_unsaved: The paths that the last call of `state` was the first to leave out, and that
            may not matter.
        setup_cursors: The iterators that the set-up has made, by their paths.
    """

    def __init__(self, graph: LoopGraph, trained: TrainedObjects, levels: list[Level]) -> None:
        self._graph = graph
        self._levels = levels
        self.setup_check = SetupCheck(graph)
        self.referenced: set[str] | None = None
        self.newly_unsaved: list[str] = []
        self._digests = StateDigests(graph, trained)
        self._reread_warning = RereadWarning()
        self._unrestorable = UnrestorableVariables()
        self._late_modules = LateModules(graph)
        self.setup_cursors = dict(graph.of_type(Cursor))

    def state(
        self, live: Names, levels: list[Level], step: int, *, is_finished: bool
    ) -> dict[str, Any]:
        """Return the entries of a rank's snapshot, which resumes in `levels`. The keys are stored.

        It also warns, once, of each variable that would make a restart stop.
        """
        now = self.capture(live)
        self.referenced = now.referenced
        self._late_modules.check()
        late = self._late_modules.changed
        position, tensors = position_of(
            self._graph, levels, now, is_finished=is_finished, also_lost=late
        )
        unbound = self._unrestorable.find(now, self._graph.variables, levels, step)
        # An unsavable object of the set-up, such as a queue, gets no warning, because nothing shows
        # that the training uses it.
        known = (path for path in position.lost_data if path not in self._graph.lost)
        self.setup_check.warn_of_lost(dict.fromkeys([*known, *unbound]))
        self.newly_unsaved = self.setup_check.note_lost(position.lost)
        return {
            "position": msgspec.msgpack.encode(position),
            "tensors": tensors,
            PartedDigest.NAMES: self._digests.names,
            **self.setup_check.state(now),
        }

    def sequel(self, root: Level, stored_tensors: list[torch.Tensor]) -> dict[str, Any]:
        """Return the position from which a launch with more epochs continues a finished loop.

        This *sequel* has the variables that another iteration of `root` would read, whereas the
        finished position has those that the code after the loop reads. A tensor that both have is
        given by its index in `stored_tensors`.
        """
        now = self.capture(root.live_at_head)
        self.referenced = now.referenced
        late = self._late_modules.changed
        position, tensors = position_of(self._graph, [root], now, is_finished=False, also_lost=late)
        indices = {view_key(one): index for index, one in enumerate(stored_tensors) if one.numel()}
        return {
            "position": msgspec.msgpack.encode(position),
            "tensors": [indices.get(view_key(one), one) for one in tensors],
        }

    def capture(self, live: Names, *, is_snapshot: bool = True) -> Capture:
        """Encode the variables of all frames. `live` names those of the innermost frame."""
        remade = {identity for level in self._levels for identity in level.remade}
        now = capture(
            self._graph, Stack(self._levels, live).read(), remade, is_snapshot=is_snapshot
        )
        audit_s = SNAPSHOT_S if is_snapshot else _TOP_AUDIT_S
        if audited := audited_changes(self._graph, self._graph.is_saved_elsewhere, audit_s):
            now.data["audited"] = audited
        return now

    def remember_top(self, level: Level, streams: RngState) -> None:
        """Record the state at the start of an outer iteration, to which a restart goes first."""
        level.top = self.capture(level.live_at_head, is_snapshot=False)
        level.top_loaders = {
            one.path: one.own_state()
            for one in LOADERS.trackers.values()
            if one.path and one.has_own_iter
        }
        level.top_streams = streams.read()

    def digests(self, live: Names, step: int, streams: RngState) -> list[str]:
        """Hash the state after a step, in the order of `StateDigests.names`."""
        variables = Stack(self._levels, live).read()
        if process_rank() == 0:
            self._reread_warning.check(self._cursors_in(variables))
        return list(self._digests.compute(step, variables, streams.read()))

    def _cursors_in(self, variables: list[dict[str, Any]]) -> dict[str, Cursor]:
        """Return the cursors that the innermost loop may read from, by a name for messages."""
        cursors = self.setup_cursors | {
            name: value for one in variables for name, value in one.items() if type(value) is Cursor
        }
        level = self._levels[-1]
        if level.cursor is not None and isinstance(level.site.node, ast.For):
            cursors[f"the iterable at {level.site.place}"] = level.cursor
        return cursors
