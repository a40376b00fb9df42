"""Put the values of a snapshot back into the objects of a restarted script.

This is the second half of a restore. The first half has loaded the snapshot's tensors. Since then,
the trainer's start-up hooks, such as `on_train_begin`, have run again and created their objects.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

import torch
from torch import nn

from unbroken.core.interpreter.restore_parts import restore_value
from unbroken.state import sharded, tensors, wrappers
from unbroken.state.discovery.comparison import checking
from unbroken.state.discovery.decoder import Missing
from unbroken.training.own_loops.held import first_format
from unbroken.training.own_loops.held.changes import form_of
from unbroken.training.own_loops.held.codec import HeldDecoder
from unbroken.training.own_loops.held.graph import HeldGraph
from unbroken.training.own_loops.held.record import Change, Record
from unbroken.training.own_loops.held.script_tensors import ScriptTensors
from unbroken.training.own_loops.held.selection import Selection
from unbroken.training.own_loops.held.stored_tensors import StoredTensors


class RecordRestorer:
    """Writes the values of one snapshot back into the script's objects.

    Call `restore` once.

    Args:
        selection: Has the graph of the script's objects, as the start-up hooks have left them.
        stored: The snapshot's tensors.
        script_tensors: Is told of each filled tensor, so that later snapshots hold that tensor too.
        device: Where a new tensor goes, unless it was on the CPU.
        is_resharded: The snapshot was taken on another number of ranks.

    Attributes:
        differing: The paths of the restored values that are not the snapshot's.
    """

    def __init__(
        self,
        record: Record,
        selection: Selection,
        stored: StoredTensors,
        script_tensors: ScriptTensors,
        *,
        models: Mapping[str, nn.Module],
        device: torch.device,
        is_resharded: bool,
    ) -> None:
        self._record = record
        self._selection = selection
        self._stored_names = set(stored.by_name)
        self._values = stored.usable_values(is_resharded=is_resharded)
        self._script_tensors = script_tensors
        self._models = models
        self._device = device
        self.differing: list[str] = []

    def restore(self, walk_again: Callable[[], HeldGraph]) -> list[str]:
        """Restore all values, and return the paths that keep the resume from being verified.

        These are the values with tensors for which the script has no place. A value without
        tensors that has no place is added to `record.left` instead.

        Args:
            walk_again: Returns a new graph of the script's objects.
        """
        if self._record.saved:
            return self._restore_first_format(walk_again)
        graph = self._selection.graph
        failed: list[str] = []

        def fill(path: str) -> None:
            if not self._fill_tensor(graph, path):
                failed.append(path)

        for path in self._record.written:
            restore_value(f"`{path}`", partial(fill, path))
        return failed + self._apply_changes()

    def _apply_changes(self) -> list[str]:
        """Repeat the assignments and check them. Returns the paths of the failed ones."""
        record, selection = self._record, self._selection
        by_number = {
            number: self._values[name][position]
            for number, (name, position) in record.tensors.items()
            if position < len(self._values.get(name, ()))
        }
        decoder = HeldDecoder(
            selection.graph, selection.initial_entries, by_number, self._device, self._models
        )
        # An older version did not save the attributes of a script's subclass of dict or list. The
        # decoder then fills such a container through its own methods, which update the attributes.
        decoder.has_container_attributes = (
            record.has_container_attributes or not selection.graph.container_attributes
        )
        selection.assignments.undo_repeated_assignments()
        selection.assignments.prepare_restore(record.changes, set(record.referenced))
        applied: list[Change] = []
        failed: list[str] = []

        def apply(change: Change) -> None:
            try:
                decoder.apply(change)
                applied.append(change)
            except (Missing, LookupError, TypeError, ValueError):  # the script may have been edited
                if change.has_tensors:
                    failed.append(change.name)
                else:
                    record.left.append(change.name)

        for change in record.changes:
            restore_value(f"`{change.name}`", partial(apply, change))
        with checking():
            self.differing = [change.name for change in applied if not decoder.is_applied(change)]
        return failed

    def _restore_first_format(self, walk_again: Callable[[], HeldGraph]) -> list[str]:
        """Restore a record of the oldest format. Returns the paths of the unplaced tensors."""
        first_format.create_copies(self._record, self._selection.graph, self._models)
        graph = walk_again()  # this graph has the tensors of the copies
        failed = []
        claimed_addresses: set[int] = set()
        for path, saved in self._record.saved.items():
            if saved.parent is None:
                if not self._fill_tensor(graph, path):
                    failed.append(path)
                continue
            values = self._values.get(path, [])
            decoder = first_format.SkeletonDecoder(values, self._device, claimed_addresses)
            try:
                first_format.restore_value(path, saved, graph, decoder)
            except (Missing, LookupError):
                if path in self._stored_names:
                    failed.append(path)
        return failed

    def _fill_tensor(self, graph: HeldGraph, path: str) -> bool:
        """Give the script's tensor at `path` its stored values.

        Returns False if the tensor or the values are absent, or if the values do not fit.
        """
        values = self._values.get(path)
        if path not in graph.tensors or not values:
            return False
        self._script_tensors.written.add(path)
        tensor = graph.tensors[path]
        targets = graph.local_tensors(path)
        if form_of(targets) != form_of(values):
            # Training has changed the shape or the dtype in place, as by assigning `.data`.
            can_resize = tensors.is_plain(tensor) and not graph.is_shard(path)
            if can_resize:
                tensor.data = values[0].to(tensor.device)
            return can_resize
        for target, value in zip(targets, values, strict=True):
            is_loaded_in_place = tensors.view_key(target) == tensors.view_key(value)
            if not is_loaded_in_place:
                _copy_into(target, value)
        if torch.is_tensor(tensor):
            wrappers.drop_caches(sharded.local(tensor))
        return True


def _copy_into(target: torch.Tensor, value: torch.Tensor) -> None:
    """Like `target.copy_(value)`, but also for an expanded tensor and for an inference tensor."""
    # An expanded tensor has only one element along each dimension with a stride of 0.
    index = tuple(slice(None if stride else 1) for stride in target.stride())
    with torch.inference_mode(target.is_inference()):
        target.detach()[index].copy_(value.detach()[index])
