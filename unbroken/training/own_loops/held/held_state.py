"""Save and restore the held values that training has changed (I24).

    /held        their tensors, by name
        logical, unless the ranks turn out to differ
    /rank_held   tensors that are shards without a known place             per rank
    rank state   the plain values,    and what could not be saved          see `Record`

A restore has two parts, because start-up hooks create objects after the run is opened. `restore`
fills the tensors that exist, and keeps the others in host memory. `settle` follows the hooks, and
puts everything in its place.
"""

from __future__ import annotations

import contextlib
import functools
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

import msgspec
import torch

from unbroken.core.errors import Damaged, describe
from unbroken.core.log import logger
from unbroken.core.ports import Clock
from unbroken.state import names, pointers, sharded, tensors, wrappers
from unbroken.state.discovery.comparison import checking
from unbroken.state.discovery.decoder import Missing
from unbroken.state.discovery.selected import NO_VARIABLES, Variables
from unbroken.state.discovery.sizes import LargeVariables
from unbroken.state.discovery.tasks import mark_task_handles
from unbroken.state.flatten import Item, flatten
from unbroken.state.rebuild import Builder, Pieces
from unbroken.state.training_state import HELD, RANK_HELD, Parts
from unbroken.training.own_loops.held import first_format
from unbroken.training.own_loops.held.changes import (
    Changes,
    Constants,
    can_fill,
    form_of,
    hashes_of,
)
from unbroken.training.own_loops.held.codec import HeldDecoder
from unbroken.training.own_loops.held.counters import LibraryCounters
from unbroken.training.own_loops.held.graph import HeldGraph
from unbroken.training.own_loops.held.initial_entries import InitialEntries
from unbroken.training.own_loops.held.record import Record, decode_record
from unbroken.training.own_loops.held.roots import Roots
from unbroken.training.own_loops.held.selection import Selection
from unbroken.worker.attach.trainings import nearest_training

MAX_NAMED = 4
MAX_LEFT = 12

REMEDY = (
    "Create it before training begins, or set UNBROKEN_VARIABLES=-NAME "
    "if the training does not depend on it"
)


class HeldState:
    """What one process holds besides `parts`.

    Create it before the run is opened, while all values are still the script's own.

    Attributes:
        optimized: The parameters that are in one of the optimizers but in no model, such as those
            of a loss. They are always saved.
        mismatch: Why the last restore is incomplete, or "".
        is_thorough: Whether each scan hashes all unchanged tensors.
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
        self.optimized = _outside_models(parts)
        self.mismatch = ""
        self.is_thorough = False
        mark_task_handles()

        # The values as the script has built them.
        graph = self._walk()
        self._before_hooks = InitialEntries(graph)
        found = roots()
        self._counters = LibraryCounters({**found.named(), **graph.objects}, found.ignored_ids)
        leaves = _leaves(graph)
        self._changes = Changes(leaves, clock)
        self._placed = (
            {path for path in leaves if _has_place(graph.tensors[path])}
            if sharded.is_sharded(parts.models)
            else set()
        )
        self._objects: dict[str, list[str]] = defaultdict(list)
        for path in leaves:
            # Such a constant may be anything, such as the noise for sample images.
            if not graph.owners[path].is_variable and not variables.names(path):
                self._objects[_object_of(path)].append(path)
        self._digests = {name: self._changes.digest(paths) for name, paths in self._objects.items()}

        # What the next snapshot holds.
        self._written = set(self.optimized)
        self._tensors: dict[str, list[torch.Tensor]] = {}
        self._own: set[str] = set()
        self._store_written(graph, {path: leaves[path] for path in self.optimized})
        self._record = Record()
        self._constants = Constants({})

        self._selection: Selection | None = None
        self._is_scanning = False
        self._is_restored = False
        self._is_resharded = False
        self._is_from_older = False
        self._restored: Changes | None = None
        self._told: set[str] = set()
        self._large = LargeVariables()

    # -- saving ------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Begin to look for changes. Call after the start-up hooks."""
        self.settle()
        if self.mismatch:
            _warn(
                f"{self.mismatch}, so the result may differ from that of an uninterrupted run. "
                "Seed it, or name it in UNBROKEN_VARIABLES"
            )
        if self._record.left and _is_first_rank():
            left = _listed(self._record.left, MAX_LEFT)
            logger.info(
                f"These are left to the script, and not restored: {left}. If the training depends "
                "on one of them, name it in UNBROKEN_VARIABLES."
            )
        leaves = _leaves(self._select().graph)
        # Even if with the same values.
        self._written |= self._with_other_shards(self._changes.written(leaves))
        self._is_scanning = True

    def scan(self, rank_state: Mapping[str, Any]) -> None:
        """Bring `items` and `record` up to date, leaving out what the extras or `rank_state` hold.

        Call at a boundary. Uses no collective, so ranks may scan at different ones.
        """
        if not self._is_scanning or self._is_restored:
            return
        try:
            self._scan(rank_state)
        except Exception as error:  # noqa: BLE001
            # The objects are arbitrary, and the job would run without us (I23).
            self._is_scanning = False
            self._tensors = {
                name: self._tensors[name] for name in self.optimized if name in self._tensors
            }
            self._record = Record(written=list(self._tensors), lost=["the state beside the model"])
            logger.warning(
                "WARNING: the state beside the model is no longer saved, so a restart may change "
                f"the result: {describe(error)}"
            )

    def _scan(self, rank_state: Mapping[str, Any]) -> None:
        selection = self._select()
        graph = selection.graph
        covered = functools.cache(lambda: self._views_elsewhere(rank_state))

        def is_covered(found: Sequence[torch.Tensor]) -> bool:
            return bool(covered()) and all(
                tensors.view_key(tensor) in covered() for tensor in found
            )

        selection.update(is_covered)
        self._find_written(graph)
        written = _leaves(graph, filter(self._written.__contains__, graph.tensors))
        written = {
            path: found
            for path, found in written.items()
            if path in self.optimized
            or graph.is_shard(path)
            or not (self._variables.names(path) or is_covered(found))
        }
        self._store_written(graph, written)

        constant = graph.tensors.keys() - self._written
        self._record = Record(
            changes=[one.change for one in selection.saved],
            written=list(written),
            tensors=self._store_assigned(selection),
            referenced=sorted(selection.encoder.referenced),
            digests={
                name: self._digests[name]
                for name, paths in self._objects.items()
                if constant.issuperset(paths)
            },
            left=selection.left[: 8 * MAX_LEFT],
            lost=sorted({*selection.lost, *self._record.lost}),
            counters=self._counters.read(),
            has_container_attributes=bool(graph.container_attributes),
        )
        self._report()

    def close(self) -> None:
        """Let go of the script's objects."""
        self._is_scanning = False
        self._selection = None
        self._counters = LibraryCounters({}, ())
        self._constants = Constants({})

    def items(self) -> list[Item]:
        """Return the pieces of the tensors, as of the last `scan` or `restore`."""
        # Such ranks hold different things under one name, and are not compared.
        is_divided = self._parts.divider is not None
        own = {
            name: found for name, found in self._tensors.items() if is_divided or name in self._own
        }
        shared = {name: found for name, found in self._tensors.items() if name not in own}
        items = flatten(shared, HELD, kind="extra", shards=True) if shared else []
        return items + (flatten(own, RANK_HELD, kind="extra", scope="rank") if own else [])

    def record(self) -> bytes:
        """Return the `Record` that belongs to `items`, or nothing if it is empty."""
        return b"" if self._record == Record() else msgspec.msgpack.encode(self._record)

    def fingerprints(self) -> dict[str, tuple[str, str]]:
        """Return the form and the hash of every reachable tensor, saved or not."""
        graph = self._walk()
        leaves = _leaves(graph)
        if self._selection is not None:  # a variable that the loop has set is no state
            leaves = {
                path: one
                for path, one in leaves.items()
                if not graph.owners[path].is_variable or path in self._written
            }
        return {
            path: (str(form_of(found)), hashes_of(found).hex())
            for path, found in leaves.items()
            if not self._variables.leaves(path)
        }

    def objects(self) -> dict[str, Any]:
        """Return the discovered objects by path."""
        return {**self._select().graph.objects, **self._roots().named()}

    def _walk(self) -> HeldGraph:
        return HeldGraph(self._parts, self._roots(), self.optimized)

    def _select(self) -> Selection:
        """The first call takes the objects for the script's own.

        The tensors that start-up hooks have created count as written.
        """
        if self._selection is None:
            graph = self._walk()
            self._selection = Selection(
                graph,
                self._parts.models,
                is_attached=nearest_training() is not None,
                variables=self._variables,
            )
            self._selection.initial_entries.take_numbers(self._before_hooks)
            # The script has made these from the restored state on purpose.
            if graph.loop is not None:
                late = (
                    path
                    for path in graph.tensors
                    if graph.owners[path].is_variable and path not in self._changes
                )
                self._changes.remember(_leaves(graph, late))
        return self._selection

    def _find_written(self, graph: HeldGraph) -> None:
        is_audit = self.is_thorough or self._changes.is_audit_due
        known = self._constants.paths
        is_current = (
            not is_audit
            and bool(known)
            and known <= graph.tensors.keys()
            and self._constants.are_unchanged()
        )
        suspects = _leaves(
            graph, graph.tensors.keys() - self._written - (known if is_current else set())
        )
        self._written |= self._with_other_shards(
            self._changes.find_changed(suspects, is_audit=is_audit)
        )
        if not is_current:
            plain = {
                path: found[0]
                for path, found in suspects.items()
                if found[0] is graph.tensors[path]
            }
            self._constants = Constants(
                {path: tensor for path, tensor in plain.items() if path not in self._written}
            )

    def _views_elsewhere(self, rank_state: Mapping[str, Any]) -> set[tensors.View | None]:
        with contextlib.suppress(TypeError):  # the snapshot reports what cannot be stored
            items = flatten(
                [self._parts.extras, self._parts.rank_extras, dict(rank_state)], shards=True
            )
            return {
                tensors.view_key(item.data) for item in items if isinstance(item.data, torch.Tensor)
            } - {None}
        return set()

    def _with_other_shards(self, changed: set[str]) -> set[str]:
        """All ranks must save their shards of a tensor, even one whose own shard is unchanged.

        So they all save the whole object.
        """
        objects = {_object_of(path) for path in changed & self._placed}
        return (
            changed | {path for path in self._placed if _object_of(path) in objects}
            if objects
            else changed
        )

    def _stored_form(self, path: str, value: Any, leaves: list[torch.Tensor]) -> list[torch.Tensor]:
        if path in self._placed and _has_place(value):
            return [value]
        # Those have no version counter.
        return [tensor.clone() if tensor.is_inference() else tensor for tensor in leaves]

    def _store_written(self, graph: HeldGraph, leaves: Mapping[str, list[torch.Tensor]]) -> None:
        self._tensors = {
            path: self._stored_form(path, graph.tensors[path], found)
            for path, found in leaves.items()
        }
        self._own = {
            path
            for path, found in self._tensors.items()
            if graph.is_shard(path) and not sharded.is_distributed(found[0])
        }

    def _store_assigned(self, selection: Selection) -> dict[int, tuple[str, int]]:
        """Add the tensors that training has created, in one list for each changed value.

        Returns `Record.tensors`.
        """
        encoder = selection.encoder
        places = {}
        for one in selection.saved:
            for number in one.tensors:
                tensor = encoder.tensors[number]
                name = encoder.tensor_paths[number] if number in encoder.shards else one.name
                # The first tensor of this name lives on elsewhere.
                if name in selection.graph.tensors:
                    name += " now"
                if number in encoder.shards:
                    (tensor,) = self._stored_form(name, encoder.shards[number], [tensor])
                    self._own |= set() if sharded.is_distributed(tensor) else {name}
                stored = self._tensors.setdefault(name, [])
                places[number] = name, len(stored)
                stored.append(tensor)
        return places

    def _report(self) -> None:
        new = [name for name in self._record.lost if name not in self._told]
        self._told.update(new)
        if new:
            _warn(
                f"{_listed(new)} has changed and cannot be saved, so a restart may change the "
                f"result. {REMEDY}"
            )
        self._large.report(
            (_object_of(name), tensor) for name, found in self._tensors.items() for tensor in found
        )
        if self._is_from_older and self._tensors:
            self._is_from_older = False
            holders = sorted(set(map(_object_of, self._tensors)))
            logger.warning(
                f"WARNING: an earlier version of unbroken did not save {_listed(holders)}, so this "
                "resume has started it from the script's values. It is saved from now on."
            )

    # -- restoring ---------------------------------------------------------------------------------

    def shard_items(self) -> list[Item]:
        """Return the pieces of all DTensors that a checkpoint may hold."""
        found = self._walk().tensors if self._placed else {}
        return flatten(
            {path: [value] for path, value in found.items() if path in self._placed},
            HELD,
            shards=True,
        )

    def restore(self, pieces: Pieces) -> None:
        """Load the stored tensors. Until `settle`, `items` returns exactly those."""
        builder = Builder(pieces)
        targets = self._tensors
        if (
            self._selection is None
            and not self._is_restored
            and (HELD in pieces or RANK_HELD in pieces)
        ):
            graph = self._walk()
            # If training has replaced a view, filling it would overwrite the tensor behind it.
            whole = {
                path: found
                for path, found in _leaves(graph).items()
                if graph.is_shard(path) or _is_whole(graph.tensors[path])
            }
            targets = {
                path: self._stored_form(path, graph.tensors[path], found)
                for path, found in whole.items()
            }
        self._tensors = {}
        self._own = set()
        self._is_restored = True
        loaded: dict[str, torch.Tensor] = {}
        used: set[int] = set()
        for top in (top for top in (HELD, RANK_HELD) if top in pieces):
            for name in builder.keys(top):
                stored = [
                    builder.target(pointer)
                    for pointer in builder.children(f"{top}/{pointers.token(name)}")
                ]
                if any(piece.dtype not in tensors.DTYPES for _, piece, _ in stored):
                    raise Damaged(f"{top}/{pointers.token(name)}", "is not a list of tensors")
                forms = [(tensors.DTYPES[piece.dtype], piece.shape) for _, piece, _ in stored]
                live = targets.get(name, [])
                is_in_place = can_fill(list(map(sharded.local, live)), forms, used)
                for number, (pointer, piece, data) in enumerate(stored):
                    if is_in_place:
                        tensors.fill(sharded.local(live[number]), piece.dtype, piece.shape, data)
                    if pointer not in loaded:  # else it is an alias
                        loaded[pointer] = (
                            live[number]
                            if is_in_place
                            else tensors.read(piece.dtype, piece.shape, data)
                        )
                self._tensors[name] = [loaded[pointer] for pointer, _, _ in stored]
                self._own |= {name} if top == RANK_HELD else set()

    def resume(self, stored: bytes, *, is_resharded: bool, is_from_older: bool) -> None:
        """Take over this rank's `record` after the first `restore`.

        Args:
            stored: The record.
            is_resharded: The number of ranks has changed.
            is_from_older: A version that did not save held state has trained up to here.
        """
        self._record = decode_record(stored)
        self._record.changes = [
            change
            for change in self._record.changes
            if not self._variables.leaves(f"{change.path}.{change.key}")
        ]
        self._is_resharded = is_resharded
        self._is_from_older = is_from_older
        self._told = set(self._record.lost)
        if self._tensors:
            self._restored = Changes(self._filled(self._walk()), self._clock)

    def settle(self) -> None:
        """Put the restored values in their places, and set `mismatch`.

        Call after the start-up hooks. Idempotent.
        """
        if not self._is_restored:
            return
        self._is_restored = False
        record = self._record
        graph = self._select().graph
        missing = list(record.lost)
        # A hook's writes have been undone by now, but not those of the script itself.
        if (restored := self._restored) is not None:
            missing += restored.find_changed(
                {path: found for path, found in self._filled(graph).items() if path in restored}
            )
            self._restored = None

        usable = {
            name: found
            for name, found in self._tensors.items()
            if not (self._is_resharded and name in self._own)
        }
        stored = {name: list(map(sharded.local, found)) for name, found in usable.items()}
        missing += self._apply_first_format(stored) if record.saved else self._apply(stored)
        if not self._is_resharded:
            counters = self._counters.differing(record.counters)
            missing += [path for path in counters if not self._variables.leaves(path)]
            unsaved = set() if record.has_container_attributes else graph.container_attributes
            missing += [
                name
                for name, digest in record.digests.items()
                if self._digests.get(name, digest) != digest
                and unsaved.isdisjoint(self._objects[name])
            ]
        # A start-up hook may have derived a constant from the model, which has been trained since.
        constants = (
            path
            for name in record.digests | record.constants
            for path in self._objects.get(name, ())
            if path in graph.tensors
        )
        missing += self._changes.find_changed(_leaves(graph, constants))
        if missing:
            self.mismatch = (
                f"{_listed(sorted(set(map(_object_of, missing))))} could not be given its earlier "
                "values"
            )

    def _filled(self, graph: HeldGraph) -> dict[str, list[torch.Tensor]]:
        """Return the script's tensors that `restore` has written."""
        restored = {id(tensor) for found in self._tensors.values() for tensor in found}
        return {path: found for path, found in _leaves(graph).items() if id(found[0]) in restored}

    def _apply(self, stored: Mapping[str, list[torch.Tensor]]) -> list[str]:
        """Restore the record's values.

        Returns the names of those that have tensors and no place, or that differ afterwards.
        """
        record = self._record
        selection = self._select()
        missing = [
            path
            for path in record.written
            if not self._fill(selection.graph, path, stored.get(path))
        ]
        numbered = {
            number: stored[name][index]
            for number, (name, index) in record.tensors.items()
            if index < len(stored.get(name, ()))
        }
        decoder = HeldDecoder(
            selection.graph, selection.initial_entries, numbered, self._device, self._parts.models
        )
        decoder.has_container_attributes = (
            record.has_container_attributes or not selection.graph.container_attributes
        )
        selection.undo()
        selection.expect(record.changes, set(record.referenced))
        applied = []
        for change in record.changes:
            try:
                decoder.apply(change)
                applied.append(change)
            except (Missing, LookupError, TypeError, ValueError):  # the script may have been edited
                (missing if change.has_tensors else record.left).append(change.name)
        with checking():
            missing += [change.name for change in applied if not decoder.is_applied(change)]
        return missing

    def _apply_first_format(self, stored: Mapping[str, list[torch.Tensor]]) -> list[str]:
        first_format.create_copies(self._record, self._select().graph, self._parts.models)
        graph = self._walk()
        missing = []
        filled: set[int] = set()
        for name, saved in self._record.saved.items():
            if saved.parent is None:
                missing += [] if self._fill(graph, name, stored.get(name)) else [name]
                continue
            try:
                first_format.put(
                    name, saved, stored.get(name, []), graph, device=self._device, filled=filled
                )
            except (Missing, LookupError):
                missing += [name] if name in self._tensors else []
        return missing

    def _fill(self, graph: HeldGraph, path: str, values: list[torch.Tensor] | None) -> bool:
        """Give one of the script's tensors its stored values. Returns False if they do not fit."""
        if path not in graph.tensors or not values:
            return False
        self._written.add(path)
        tensor = graph.tensors[path]
        leaves = graph.leaves(path)
        if form_of(leaves) != form_of(values):
            is_resized = tensors.is_plain(tensor) and not graph.is_shard(path)
            if is_resized:
                tensor.data = values[0].to(tensor.device)
            return is_resized
        for target, value in zip(leaves, values, strict=True):
            if tensors.view_key(target) != tensors.view_key(value):
                # An expanded tensor has one element behind each stride of 0.
                index = tuple(slice(None if stride else 1) for stride in target.stride())
                with torch.inference_mode(target.is_inference()):
                    target.detach()[index].copy_(value.detach()[index])
        if torch.is_tensor(tensor):
            wrappers.drop_caches(sharded.local(tensor))
        return True


def _leaves(graph: HeldGraph, paths: Iterable[str] | None = None) -> dict[str, list[torch.Tensor]]:
    return {
        path: found
        for path in (graph.tensors if paths is None else paths)
        if (found := graph.leaves(path))
    }


def _is_whole(value: Any) -> bool:
    if type(value) is torch.Tensor:
        return value.nbytes == value.untyped_storage().nbytes()
    return torch.is_tensor(value) or value.base is None


def _is_first_rank() -> bool:
    return not (torch.distributed.is_initialized() and torch.distributed.get_rank())


def _warn(text: str) -> None:
    if _is_first_rank():
        logger.warning(f"WARNING: {text}")


def _outside_models(parts: Parts) -> dict[str, torch.Tensor]:
    """Name by position the parameters that only an optimizer knows.

    DeepSpeed and FSDP1 optimize tensors of their own.
    """
    if parts.engines or sharded.fsdp1_handles(parts.models):
        return {}
    sharded.reshard(parts.models)
    known = set(names.parameter_names(parts.models))
    found: dict[str, torch.Tensor] = {}
    for key, optimizer in parts.optimizers.items():
        for parameter in (
            parameter
            for group in getattr(optimizer, "param_groups", ())
            for parameter in group["params"]
        ):
            if id(parameter) not in known:
                known.add(id(parameter))
                found[f"optimizer{key} parameter {len(found)}"] = parameter
    return found


def _has_place(value: Any) -> bool:
    """Return True for a DTensor that can be stored as a box of the whole tensor, and so be read on
    another mesh.
    """
    is_distributed = torch.is_tensor(value) and sharded.is_distributed(value)
    return is_distributed and not sharded.refusal(value) and tensors.is_plain(sharded.local(value))


def _object_of(name: str) -> str:
    """Return the name of the root's attribute, such as "trainer.ref_model"."""
    return ".".join(name.split(".")[:2])


def _listed(found: Sequence[str], limit: int = MAX_NAMED) -> str:
    more = f" and {len(found) - limit} more" if len(found) > limit else ""
    return ", ".join(found[:limit]) + more
