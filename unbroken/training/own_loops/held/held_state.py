"""Save and restore *held state*: what a script changes during training and has not registered.

A resume must continue with all changing state, or say that it does not (invariant I24). `HeldState`
is called in this order:

    HeldState(...)       looks at the objects as the script has built them
    restore, resume      only in a restart: load the snapshot's tensors, and take over its record
                         (the trainer's start-up hooks run, such as `on_train_begin`)
    settle               only in a restart: put all values in their places
    begin                training begins
    scan, record, items  for each snapshot: find the changes, and return them
    close

A restore has two halves, because start-up hooks create objects after the snapshot is read.
`restore` fills the tensors that exist already, and keeps the others in host memory until `settle`.
"""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import filterfalse
from typing import Any
from weakref import WeakValueDictionary

import msgspec
import torch

from unbroken.core.journal.inexact import Finding
from unbroken.core.ports import Clock
from unbroken.state import sharded, tensors
from unbroken.state.discovery.audited_changes import audited_changes, restore_audited
from unbroken.state.discovery.selected import NO_VARIABLES, Variables
from unbroken.state.discovery.tasks import mark_task_handles
from unbroken.state.flatten import Item, flatten
from unbroken.state.parts import Parts
from unbroken.state.rebuild import Pieces
from unbroken.state.training_state import HELD, RANK_HELD
from unbroken.state.walks import unchanging
from unbroken.training.own_loops.held import messages
from unbroken.training.own_loops.held.changes import TensorChangeDetector, form_of, hashes_of
from unbroken.training.own_loops.held.counters import LibraryCounters
from unbroken.training.own_loops.held.graph import HeldGraph
from unbroken.training.own_loops.held.initial_entries import InitialEntries
from unbroken.training.own_loops.held.model_changes import AddedHooks, ReplacedLayers
from unbroken.training.own_loops.held.outside_models import OutsideModels
from unbroken.training.own_loops.held.process_settings import ProcessSettings
from unbroken.training.own_loops.held.record import Record, decode_record
from unbroken.training.own_loops.held.restore import RecordRestorer
from unbroken.training.own_loops.held.roots import Roots
from unbroken.training.own_loops.held.script_tensors import ScriptTensors
from unbroken.training.own_loops.held.selection import Selection
from unbroken.training.own_loops.held.stored_tensors import StoredTensors, is_reshardable
from unbroken.training.own_loops.held.trial import TensorFingerprint
from unbroken.training.session.older_checkpoints import LacksLoss, OlderCheckpoint
from unbroken.worker.attach.trainings import nearest_training
from unbroken.worker.signal_flags import keeping_signal_flags

MAX_LEFT_IN_RECORD = 96
"""A record lists at most this many of the paths that are left to the script."""


class HeldState:
    """Finds, saves and restores the held state of one process.

    Create it before anything is restored, while all values are still the script's own.

    Args:
        parts: The registered models, optimizers, schedulers and extras, which are saved elsewhere.
        roots: Returns the objects from which the search begins, such as the trainer.
        device: Where a restore creates tensors, unless they were on the CPU.
        variables: The paths that the user has chosen to save in another way, or not at all.

    Attributes:
        outside_models: The optimized parameters that are in no model. They are always saved.
        mismatch: The findings about values that should have been restored, and were not.
    """

    def __init__(
        self,
        parts: Parts,
        roots: Callable[[], Roots],
        device: torch.device,
        clock: Clock,
        variables: Variables = NO_VARIABLES,
    ) -> None:
        self._parts = parts
        self._roots = roots
        self._variables = variables
        self._device = device
        self._clock = clock
        self.outside_models = OutsideModels(parts)
        self.mismatch: list[Finding] = []
        self._is_thorough = False
        mark_task_handles()

        # The values as the script has built them.
        graph = self._walk()
        self._entries_before_hooks = InitialEntries(graph)
        given = roots()
        self._counters = LibraryCounters({**given.named(), **graph.objects}, given.ignored_ids)
        self._modules = WeakValueDictionary(graph.modules())
        self._hooks = AddedHooks(self._modules, parts.optimizers.values())
        self._first_modes = {
            path: one.training for path, one in self._modules.items() if not graph.is_trained(path)
        }
        self._layers = ReplacedLayers(parts.models)
        self._lacks_model_changes = False
        self.outside_models.expect(graph.tensors)
        optimized = self.outside_models.initial
        initial = graph.readable_tensors()
        self._reshardable: set[str] = set()
        if sharded.is_sharded(parts.models):
            self._reshardable = {path for path in initial if is_reshardable(graph.tensors[path])}
        self._script_tensors = ScriptTensors(
            graph,
            initial,
            always_written=optimized,
            reshardable=self._reshardable,
            variables=variables,
            clock=clock,
        )

        # What the next snapshot holds.
        self._stored = StoredTensors(self._reshardable)
        self._stored.set_written(graph, {path: initial[path] for path in optimized})
        self._record = Record()

        self._selection: Selection | None = None  # see `_ensure_selection`
        self._reporter = messages.SaveReporter()
        self._is_scanning = False  # from `begin` until `close` or an error
        self._must_settle = False  # from `restore` until `settle`
        self._is_resharded = False
        # From `resume` until `settle`, notices writes to the tensors that `restore` has filled.
        self._overwrite_detector: TensorChangeDetector | None = None

    @property
    def left(self) -> Finding | None:
        """The finding about what a restore has left to the script. Read it after `begin`."""
        return messages.left_to_script(self._record.left) if self._record.left else None

    @property
    def lacks_loss(self) -> LacksLoss | None:
        """A test for an older checkpoint that has the state which this one lacks, or None."""
        if self._lacks_model_changes:
            return _has_first_model
        lost = self._record.lost_data
        return functools.partial(_is_whole, lost) if lost else None

    def saved_switches(self) -> Iterable[str]:
        """Return the names of the kernel settings that a restart restores."""
        return self._record.switches

    def first_layers(self) -> dict[str, str]:
        """Describe the layers that training has replaced, as a restarted script builds them."""
        selection = self._selection
        return self._layers.first_descriptions(
            selection.graph.changed_classes() if selection else ()
        )

    def objects(self) -> dict[str, Any]:
        """Return the script's objects by path. Call after the start-up hooks."""
        return {**self._ensure_selection().graph.objects, **self._roots().named()}

    def fingerprints(self) -> dict[str, TensorFingerprint]:
        """Hash every reachable tensor, saved or not, and return the results by path."""
        graph = self._walk()
        readable = graph.readable_tensors()
        # Once training has begun, an unsaved tensor in a variable may be a batch or its logits.
        if self._selection is not None:
            readable = {
                path: local
                for path, local in readable.items()
                if not graph.owners[path].is_variable or path in self._script_tensors.written
            }
        return {
            path: TensorFingerprint(str(form_of(local)), hashes_of(local).hex())
            for path, local in readable.items()
            if not self._variables.leaves(path)
        }

    def close(self) -> None:
        """Stop scanning, and drop the references to the script's objects."""
        self._is_scanning = False
        self._selection = None
        self._entries_before_hooks.functions = {}
        self._counters = LibraryCounters({}, ())
        self._hooks, self._layers = AddedHooks({}, ()), ReplacedLayers({})
        self._script_tensors.close()

    @unchanging()
    def _walk(self) -> HeldGraph:
        """Return a new graph of the objects that the script has now."""
        return HeldGraph(self._parts, self._roots(), self.outside_models.initial)

    def _ensure_selection(self) -> Selection:
        """Return the selection, which has the graph that all scans use. The first call creates it.

        The objects at that moment count as built by the script, so it must follow the start-up
        hooks. The tensors that the hooks have created count as written.
        """
        if self._selection is None:
            graph = self._walk()
            self._selection = Selection(
                graph,
                self._parts.models,
                is_attached=nearest_training() is not None,
                variables=self._variables,
            )
            self._settings = ProcessSettings(self._device)
            self._selection.initial_entries.take_numbers_from(self._entries_before_hooks)
            if graph.loop is not None:
                self._script_tensors.remember_new_variables(graph)
        return self._selection

    # -- saving ------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Finish a restore, if any, and enable `scan`. Call after the start-up hooks."""
        self.settle()
        self._script_tensors.note_writes_of_hooks(self._ensure_selection().graph)
        self._is_scanning = True

    def note_step(self, step: int, *, is_thorough: bool) -> None:
        """Call before a boundary. With `is_thorough`, its scans search and hash everything."""
        self._is_thorough = is_thorough
        if self._selection is not None:
            self._selection.step = step
            self._selection.graph.audit.note_step(step, is_last=is_thorough)

    def scan(self, rank_state: Mapping[str, Any]) -> None:
        """Look for changes, and bring `items` and `record` up to date. Call between two steps.

        Uses no collective, so the ranks may scan at different steps. Does nothing before `begin`,
        or between `restore` and `settle`. An error is logged, and ends all scans.

        Args:
            rank_state: What else this rank saves. Tensors in it or in the extras are left out.
        """
        if not self._is_scanning or self._must_settle:
            return
        try:
            self._scan(rank_state)
        except Exception as error:  # noqa: BLE001
            # The objects are arbitrary. Our scan must not end a job that would run without unbroken
            # (invariant I23 in docs/architecture.md).
            self._is_scanning = False
            self._stored.keep_only(self.outside_models.initial)
            self._record = Record(
                written=list(self._stored.by_name), lost_data=["the state beside the model"]
            )
            messages.report_failed_scan(error)

    def items(self) -> list[Item]:
        """Return the snapshot's items for the tensors, as of the last `scan` or `restore`."""
        # If an engine such as Megatron divides the model, the ranks hold different things under one
        # name, and are not compared.
        return self._stored.items(is_all_per_rank=self._parts.divider is not None)

    def record(self) -> bytes:
        """Return the encoded `Record` that belongs to `items`, or no bytes if it is empty."""
        return b"" if self._record == Record() else msgspec.msgpack.encode(self._record)

    def _scan(self, rank_state: Mapping[str, Any]) -> None:
        selection = self._ensure_selection()
        graph = selection.graph
        # Most jobs have no held tensor, and never need this set.
        views_elsewhere = functools.cache(lambda: self._views_saved_elsewhere(rank_state))

        def are_saved_elsewhere(candidates: Sequence[torch.Tensor]) -> bool:
            views = views_elsewhere()
            return bool(views) and all(tensors.view_key(one) in views for one in candidates)

        optimized = self.outside_models.read()
        graph.watch_gradients(optimized)
        selection.update(are_saved_elsewhere)
        self._script_tensors.written |= optimized.keys()
        self._script_tensors.find_written(graph, is_thorough=self._is_thorough)
        if graph.watch_manual_gradients(self._script_tensors.written):
            selection.update(are_saved_elsewhere)
        written_paths = (path for path in graph.tensors if path in self._script_tensors.written)
        written = {
            path: local
            for path, local in graph.readable_tensors(written_paths).items()
            if path in optimized
            or graph.is_shard(path)
            or not (self._variables.names(path) or are_saved_elsewhere(local))
        }
        self._stored.set_written(graph, written)
        locations = self._stored.add_assigned(selection)
        self._settings.update()
        self._record = Record(
            changes=[one.change for one in selection.saved],
            written=list(written),
            requires_grad=self._script_tensors.changed_flags(graph),
            tensors=locations,
            referenced=sorted(selection.encoder.referenced),
            digests=self._script_tensors.constant_digests(graph),
            left=selection.left[:MAX_LEFT_IN_RECORD],
            lost=sorted({*selection.lost, *self._record.lost}),  # once lost, always lost
            lost_data=sorted(selection.lost_data),
            audited=audited_changes(graph, self._variables.names),
            counters=self._counters.read(),
            hooks=self._hooks.read(),
            layers=self._layers.read(),
            modes={
                path: not mode
                for path, mode in self._first_modes.items()
                if path in self._modules and self._modules[path].training != mode
            },
            switches=self._settings.switches,
            environment=self._settings.variables,
            has_container_attributes=bool(graph.container_attributes),
        )
        self._reporter.report(self._record.lost, self._stored.by_name)

    def _views_saved_elsewhere(self, rank_state: Mapping[str, Any]) -> set[tensors.View | None]:
        """Return the `view_key` of each tensor in the extras and in `rank_state`."""
        return set(map(tensors.view_key, self._tensors_saved_elsewhere(rank_state))) - {None}

    def _tensors_saved_elsewhere(self, rank_state: Mapping[str, Any]) -> list[torch.Tensor]:
        """Return the tensors in the extras and in `rank_state`."""
        with contextlib.suppress(TypeError):  # the snapshot reports an extra that cannot be stored
            items = flatten(
                [self._parts.extras, self._parts.rank_extras, dict(rank_state)], shards=True
            )
            return [item.data for item in items if isinstance(item.data, torch.Tensor)]
        return []

    # -- restoring ---------------------------------------------------------------------------------

    def shard_items(self) -> list[Item]:
        """Return items for all DTensors that a checkpoint may hold, whether written or not.

        The items tell the reader of a checkpoint which part of each tensor this rank needs.
        """
        by_path = self._walk().tensors if self._reshardable else {}
        dtensors = {path: [value] for path, value in by_path.items() if path in self._reshardable}
        return flatten(dtensors, HELD, shards=True)

    def restore(self, pieces: Pieces) -> None:
        """Load a snapshot's tensors. Until `settle`, `items` returns exactly those tensors.

        It may be called again, to undo the effects of code that a restart runs a second time.

        Raises:
            Damaged: The snapshot has something else in the place of a list of tensors.
        """
        is_first_restore = self._selection is None and not self._must_settle
        if is_first_restore and (HELD in pieces or RANK_HELD in pieces):
            targets = self._stored.fill_targets(self._walk())
        else:  # refill the tensors of the last scan or restore
            targets = self._stored.by_name
        self._must_settle = True
        self._stored.load(pieces, targets)

    def resume(self, stored: bytes, *, is_resharded: bool) -> None:
        """Take over this rank's stored record. Call once, after the first `restore`.

        Args:
            stored: An earlier process's result of `record`.
            is_resharded: The number of ranks has changed.

        Raises:
            Damaged: The bytes are not a record.
        """
        self._record = decode_record(stored)
        self._record.changes = [
            change
            for change in self._record.changes
            if not self._variables.leaves(f"{change.path}.{change.key}")
        ]
        self._is_resharded = is_resharded
        self._reporter.resume(self._record.lost)
        if self._stored.by_name:
            graph = self._walk()
            self._restore_flags(graph)  # the start of the epoch, which runs again, may need them
            filled = self._stored.filled_in_place(graph)
            self._overwrite_detector = TensorChangeDetector(filled, self._clock)

    def settle(self, rank_state: Mapping[str, Any] | None = None) -> None:
        """Put the restored values in their places, check them, and set `mismatch`.

        Call after the start-up hooks. What the script changes after the first call is state. There
        is nothing to put back unless `restore` was called since the last call.

        Args:
            rank_state: What else this rank has restored, such as the states of callbacks.
        """
        selection = self._ensure_selection()
        if not self._must_settle:
            return
        self._must_settle = False
        selection.graph.watch_gradients(self.outside_models.read())
        selection.graph.watch_saved_gradients(change.path for change in self._record.changes)
        if overwritten := self._overwritten_since_restore(selection.graph):
            self.mismatch.append(messages.overwritten(overwritten))
        restorer = RecordRestorer(
            self._record,
            selection,
            self._stored,
            self._script_tensors,
            models=self._parts.models,
            device=self._device,
            is_resharded=self._is_resharded,
        )
        objects = [holder.value for holder in selection.graph.holders.values()]
        with keeping_signal_flags(objects, clears_tensors=True):
            missing = [*self._record.lost, *restorer.restore(self._walk)]
            audited = restore_audited(
                selection.graph, self._record.audited, self._variables.names, self._device
            )
        self._restore_flags(selection.graph)
        self._settings.restore(self._record.switches, self._record.environment)
        # The problems make two findings. `lost` is surely training state, and stops the resume.
        # What remains in `missing` may not matter, and only keeps the resume from being verified.
        lacking = self._lacking_model_changes()
        self._lacks_model_changes = bool(lacking)
        differing = [*restorer.differing, *audited.lost, *lacking]
        # After a resize, the record describes another rank's share.
        lost = [*self._record.lost_data, *(() if self._is_resharded else differing)]
        # If an engine such as Megatron divides the model, even a running loss is stored per rank.
        if self._is_resharded and self._parts.divider is None:
            lost += sorted(self._stored.per_rank)
        if lost := [path for path in lost if not self._variables.leaves(path)]:
            self.mismatch.append(messages.lost(lost))
        missing = [path for path in (*missing, *differing, *audited.doubtful) if path not in lost]
        unequal = self._differing_unsaved_values(selection.graph, rank_state or {})
        if missing := missing + unequal:
            self.mismatch.append(messages.not_restored(missing, is_seen=bool(unequal)))

    def _restore_flags(self, graph: HeldGraph) -> None:
        self._script_tensors.restore_flags(graph, self._record.requires_grad)
        for path in self._record.modes.keys() & set(self._modules):
            self._modules[path].training = self._record.modes[path]

    def _lacking_model_changes(self) -> list[str]:
        """Return the hooks and layers that training had changed, and this process has not."""
        record = self._record
        lacking = self._hooks.differing(record.hooks) + self._layers.differing(record.layers)
        return list(filterfalse(self._variables.leaves, lacking))

    def _overwritten_since_restore(self, graph: HeldGraph) -> set[str]:
        """Return the paths of the restored tensors that the script has written again.

        A start-up hook's writes have been undone by now. The script's own have not, as when it
        copies the model into its teacher between `follow` and its loop.
        """
        detector, self._overwrite_detector = self._overwrite_detector, None
        if detector is None:
            return set()
        filled = self._stored.filled_in_place(graph)
        return detector.find_changed({path: filled[path] for path in filled if path in detector})

    def _differing_unsaved_values(
        self, graph: HeldGraph, rank_state: Mapping[str, Any]
    ) -> list[str]:
        """Return the library counters and constant tensors that differ from the record's.

        The snapshot does not hold these values, so the script must have built the same ones again.
        """
        record = self._record
        differing = []
        if not self._is_resharded:  # otherwise the record describes another rank's share
            counters = self._counters.differing(record.counters)
            differing += [path for path in counters if not self._variables.leaves(path)]
            # An older version's digests lack the tensors in the attributes of a dict's subclass.
            unknown = set() if record.has_container_attributes else graph.container_attributes
            differing += self._script_tensors.objects_built_differently(record.digests, unknown)
        # A start-up hook may have derived a constant from the model, which has been trained since.
        changed = self._script_tensors.changed_in(graph, record.digests | record.constants)
        if changed:
            restored = self._tensors_saved_elsewhere(rank_state)
            changed -= self._script_tensors.accept_loaded(graph, changed, restored)
        return [*differing, *changed]


def _is_whole(lost: list[str], older: OlderCheckpoint) -> bool:
    """Return True if a checkpoint lacks neither these paths nor other training state."""
    record = decode_record(older.read("held") or b"")
    return not record.lost_data and set(lost).isdisjoint(record.lost)


def _has_first_model(older: OlderCheckpoint) -> bool:
    """Like `_is_whole`, and the model still had the set-up's hooks and layers."""
    record = decode_record(older.read("held") or b"")
    return not (record.lost_data or record.hooks or record.layers)
