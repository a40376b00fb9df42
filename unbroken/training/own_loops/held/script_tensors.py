"""Track which of the tensors that a script has built must be saved.

A tensor that training has *written* in place, such as a moving average, is in every snapshot from
then on. A tensor that keeps its values, such as a weight of a teacher model, is a *constant*, and
is in no snapshot. A restart relies on the script to build the constants again, and checks a digest.

Tensors are identified by paths, such as "trainer.ref_model.head.weight". The first two parts of a
path name the *top object*, here "trainer.ref_model".
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set

import torch

from unbroken.core.ports import Clock
from unbroken.state.discovery.kinds import Kind, kind_of
from unbroken.state.discovery.selected import Variables
from unbroken.training.own_loops.held.changes import (
    BatchedCheck,
    TensorChangeDetector,
    TensorsByPath,
    form_of,
    hashes_of,
)
from unbroken.training.own_loops.held.graph import HeldGraph
from unbroken.training.own_loops.held.record import top_object_of


class ScriptTensors:
    """Tells the written tensors from the constants. Create it before anything is restored.

    Args:
        initial: The graph's readable tensors, with the values that the script has given them.
        always_written: The paths that count as written from the start.
        reshardable: The paths of the DTensors that all ranks store together.
        variables: The paths that the user has chosen to save or to leave. They get no digest.

    Attributes:
        written: The paths of the tensors that must be saved. A path is never removed.
    """

    def __init__(
        self,
        graph: HeldGraph,
        initial: TensorsByPath,
        *,
        always_written: Iterable[str],
        reshardable: Set[str],
        variables: Variables,
        clock: Clock,
    ) -> None:
        self.written = set(always_written)
        self._reshardable = reshardable
        self._first_flags = _flags_of(graph, initial)
        self._detector = TensorChangeDetector(initial, clock)
        self._constants_check = BatchedCheck({})
        self._paths_by_object: dict[str, list[str]] = defaultdict(list)
        for path in initial:
            # A constant in a variable may be anything, such as the noise for sample images. So a
            # restart does not compare it.
            if not graph.owners[path].is_variable and not variables.names(path):
                self._paths_by_object[top_object_of(path)].append(path)
        self._digests = {
            name: self._detector.digest(paths) for name, paths in self._paths_by_object.items()
        }

    def remember_new_variables(self, graph: HeldGraph) -> None:
        """Count as constants the tensors in variables that were assigned after the constructor.

        Between opening the run and its loop, a script makes such tensors from the restored state on
        purpose. Any other new tensor counts as written.
        """
        new = (
            path
            for path in graph.tensors
            if graph.owners[path].is_variable and path not in self._detector
        )
        self._detector.remember(graph.readable_tensors(new))

    def note_writes_of_hooks(self, graph: HeldGraph) -> None:
        """Count as written what start-up hooks have written, even with the same values.

        For example, a hook copies the model into a teacher that is a copy already. After a restart,
        the same hook would copy the trained weights.
        """
        self._add_written(self._detector.find_written(graph.readable_tensors()))

    def find_written(self, graph: HeldGraph, *, is_thorough: bool) -> None:
        """Add to `written` the tensors that have changed. `is_thorough` hashes all constants."""
        is_audit = is_thorough or self._detector.is_audit_due
        batched = self._constants_check.paths
        can_skip_batched = (
            not is_audit
            and bool(batched)
            and batched <= graph.tensors.keys()  # otherwise the check keeps a dropped tensor alive
            and self._constants_check.are_unchanged()
        )
        skipped = batched if can_skip_batched else set()
        suspects = graph.readable_tensors(graph.tensors.keys() - self.written - skipped)
        # An array has no version counter, and a sample misses a write to a few of its cells. A
        # large one therefore makes snapshots rarer, because their budget pays for its hash.
        arrays = {path for path in suspects if kind_of(graph.tensors[path]) is Kind.ARRAY}
        self._add_written(self._detector.find_changed(suspects, arrays, is_audit=is_audit))
        if not can_skip_batched:
            # Arrays, shards and quantized tensors are not their own local tensor. They are looked
            # up and compared one by one each time.
            plain_constants = {
                path: local[0]
                for path, local in suspects.items()
                if local[0] is graph.tensors[path] and path not in self.written
            }
            self._constants_check = BatchedCheck(plain_constants)

    def changed_flags(self, graph: HeldGraph) -> dict[str, bool]:
        """Return `requires_grad` of the written tensors that training has frozen or unfrozen."""
        flags = _flags_of(graph, self.written & self._first_flags.keys())
        return {path: flag for path, flag in flags.items() if flag != self._first_flags[path]}

    def restore_flags(self, graph: HeldGraph, flags: Mapping[str, bool]) -> None:
        """Restore a result of `changed_flags`."""
        for path in _flags_of(graph, flags):
            graph.tensors[path].requires_grad_(flags[path])

    def constant_digests(self, graph: HeldGraph) -> dict[str, str]:
        """Return a digest of each top object whose tensors are all still constants."""
        constants = graph.tensors.keys() - self.written
        return {
            name: self._digests[name]
            for name, paths in self._paths_by_object.items()
            if constants.issuperset(paths)
        }

    def objects_built_differently(self, stored: Mapping[str, str], unknown: Set[str]) -> list[str]:
        """Return the top objects that this start has built with other values, as without a seed.

        Args:
            stored: An earlier process's `constant_digests`.
            unknown: Paths that the earlier process did not search. Their objects are not compared.
        """
        return [
            name
            for name, digest in stored.items()
            if self._digests.get(name, digest) != digest
            and unknown.isdisjoint(self._paths_by_object[name])
        ]

    def changed_in(self, graph: HeldGraph, top_objects: Iterable[str]) -> set[str]:
        """Return the paths in these top objects whose values have changed since the constructor."""
        paths = (
            path
            for name in top_objects
            for path in self._paths_by_object.get(name, ())
            if path in graph.tensors
        )
        return self._detector.find_changed(graph.readable_tensors(paths))

    def accept_loaded(
        self, graph: HeldGraph, changed: Set[str], restored: Sequence[torch.Tensor]
    ) -> set[str]:
        """Return the `changed` constants that now equal one of the `restored` tensors.

        The script's own `load_state_dict` has put a part of the snapshot there, such as the state
        from which `setup` seeds a generator. They count as constants again, with these values.
        """
        loaded = {
            path: local
            for path, local in graph.readable_tensors(changed).items()
            if _equals_any(local, restored)
        }
        self._detector.remember(loaded)
        return set(loaded)

    def close(self) -> None:
        """Drop the references to the constants, so that their memory can be freed."""
        self._constants_check = BatchedCheck({})

    def _add_written(self, paths: set[str]) -> None:
        """Add these paths to `written`. A DTensor brings all DTensors of its top object along.

        All ranks must save their shards of a tensor, even a rank whose own shard is unchanged.
        """
        self.written |= paths
        if objects := {top_object_of(path) for path in paths & self._reshardable}:
            self.written |= {path for path in self._reshardable if top_object_of(path) in objects}


def _equals_any(local: Sequence[torch.Tensor], others: Sequence[torch.Tensor]) -> bool:
    """Return True if `local` is one tensor with the dtype, shape and values of one of `others`."""
    alike = [other for other in others if form_of([other]) == form_of(local)]
    return bool(alike) and hashes_of(local) in (hashes_of([other]) for other in alike)


def _flags_of(graph: HeldGraph, paths: Iterable[str]) -> dict[str, bool]:
    """Return `requires_grad` of those tensors on which a script can set it."""
    found = ((path, graph.tensors.get(path)) for path in sorted(paths))
    return {path: one.requires_grad for path, one in found if torch.is_tensor(one) and one.is_leaf}
