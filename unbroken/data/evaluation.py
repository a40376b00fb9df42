"""Resume the loaders other than the training loader, such as those for validation, between their
iterations.

A DataLoader draws a seed from the global generator when it starts workers. With
`persistent_workers=True` that happens only once, so a restarted process would draw once too often,
and shift all later dropout masks and shuffles. A snapshot therefore lists the loaders whose workers
are running, with the workers' generators. After a restart these loaders start without a draw, and
their workers continue. A snapshot also holds what determines a loader's next order: its own
generators, and Accelerate's count of its iterations.
"""

from __future__ import annotations

import gc
from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import partial
from itertools import count
from typing import Any

from torch.utils.data import DataLoader, SequentialSampler

from unbroken.core.journal.inexact import Finding
from unbroken.data.loader_graph import objects_below
from unbroken.data.positioned import generators_of
from unbroken.data.ray_loader import unwrap_ray
from unbroken.data.workers import ResumableWorkers
from unbroken.state.packing import decode, encode


class EvaluationLoaders:
    """Tracks a trainer's other loaders for `integrations/resume_order.py`, until `remove`.

    Workers that already run are left alone, because a restarted script starts them just as early.
    """

    def __init__(self) -> None:
        self._tracked: list[tuple[str, ResumableWorkers]] = []
        self._running: dict[str, ResumableWorkers] = {}
        self._saved: dict[str, Any] = {}
        """The workers that ran at the checkpoint, and have not been started again."""
        self._named: dict[str, Any] = {}
        self._saved_orders: dict[str, Any] = {}
        """The saved order state of the loaders that a framework has not created again yet."""

    def find(self, training_loader: Any) -> None:
        """Track all loaders that exist now, except the training loader.

        A restarted script has made the same ones at this point.

        If the training loader is None or no DataLoader, any loader that is found may feed training.
        The script or a replay of the epoch then restores its position. So only the workers of
        unshuffled loaders are tracked in that case.

        Costs one pass of the garbage collector's C code over the process's containers.
        """
        training = training_loader, unwrap_ray(training_loader)[0], *objects_below(training_loader)
        known = {id(_base(loader)) for loader in (*training, *self._named.values())}
        is_training_known = isinstance(_base(training_loader), DataLoader)
        found = _find_loaders(known)
        # Loaders that look alike may be garbage, as from an earlier run of a notebook cell.
        if any(len(alike) > 1 for alike in found.values()):
            found.clear()
            gc.collect()
            found = _find_loaders(known)
        for kind, alike in found.items():
            for loader in filter(_has_workers_to_start, alike):
                if is_training_known or isinstance(loader.sampler, SequentialSampler):
                    self._add(kind, loader)
            # A restart may find loaders that look alike in another order, so they get no name.
            if is_training_known and len(alike) == 1 and generators_of(alike[0]):
                self._named.setdefault(kind, alike[0])

    def track(self, name: str, loader: Any) -> None:
        """Track the loader that a framework keeps under `name`.

        If it replaces another, it starts like a new one.
        """
        if self._named.get(name) is loader:
            return
        if name in self._named:
            self._forget(name)
        self._named[name] = loader
        if name in self._saved_orders:
            _write_order(loader, self._saved_orders.pop(name))
        if _has_workers_to_start(_base(loader)):
            self._add(name, _base(loader))

    def state(self) -> dict[str, Any]:
        """Return the entries to add to a rank's saved state. Most loaders need none."""
        running = self._saved | {
            key: encode(workers.read())
            for key, workers in self._running.items()
            if workers.are_running
        }
        orders = self._saved_orders | {
            name: order for name, loader in self._named.items() if (order := _read_order(loader))
        }
        return {
            key: value
            for key, value in (("evaluation_workers", running), ("evaluation_orders", orders))
            if value
        }

    def mismatch(self) -> list[Finding]:
        """Return the findings about the datasets in the loaders' workers."""
        return [finding for _, workers in self._tracked for finding in workers.mismatch]

    def restore(self, rank_state: Mapping[str, Any]) -> None:
        """Go back to the state that holds the entries of `state`.

        Call it again after evaluations that a restart has repeated.
        """
        for workers in self._running.values():
            workers.load({}, are_running=False)
        self._running.clear()
        self._saved = dict(rank_state.get("evaluation_workers", {}))
        self._saved_orders = dict(rank_state.get("evaluation_orders", {}))
        for name in self._named.keys() & self._saved_orders.keys():
            _write_order(self._named[name], self._saved_orders.pop(name))

    def remove(self) -> None:
        """Leave the loaders as they were. Idempotent."""
        for _, workers in self._tracked:
            workers.remove()
        self._tracked.clear()

    def _forget(self, name: str) -> None:
        for kind, workers in list(self._tracked):
            if kind == name:
                workers.remove()
                self._tracked.remove((kind, workers))
        self._running.pop(f"{name} 0", None)
        self._saved.pop(f"{name} 0", None)

    def _add(self, kind: str, loader: Any) -> None:
        workers = ResumableWorkers(loader)
        workers.before_start = partial(self._starting, kind, workers)
        workers.attach()
        self._tracked.append((kind, workers))

    def _starting(self, kind: str, workers: ResumableWorkers) -> None:
        """Name a loader. Those that look alike are numbered in the order in which they start."""
        key = next(
            key
            for number in count()
            if self._running.get(key := f"{kind} {number}", workers) is workers
        )
        self._running[key] = workers
        saved = self._saved.pop(key, None)
        workers.load({} if saved is None else decode(saved), are_running=saved is not None)


def _find_loaders(known: set[int]) -> dict[str, list[Any]]:
    """Return the process's loaders that have state to save, by their description."""
    found: dict[str, list[Any]] = defaultdict(list)
    # An instance refers to its class, so the referrers of these classes include every loader.
    for loader in gc.get_referrers(*_with_subclasses(DataLoader)):
        is_loader = issubclass(type(loader), DataLoader) and "_iterator" in vars(loader)
        # The script restores a stateful one itself.
        if not is_loader or id(loader) in known or hasattr(loader, "state_dict"):
            continue
        if _has_workers_to_start(loader) or generators_of(loader):
            found[_describe(loader)].append(loader)
    return found


def _base(loader: Any) -> Any:
    return getattr(loader, "base_dataloader", loader)


def _read_order(loader: Any) -> dict[str, Any]:
    order: dict[str, Any] = (
        {"iteration": loader.iteration}
        if _base(loader) is not loader and hasattr(loader, "iteration")
        else {}
    )
    if generators := generators_of(loader):
        order["generators"] = [generator.get_state() for generator in generators]
    return order


def _write_order(loader: Any, order: Mapping[str, Any]) -> None:
    if "iteration" in order:
        loader.iteration = order["iteration"]
        # Accelerate has made torchdata's first iterator in advance.
        if loader.iteration and hasattr(_base(loader), "state_dict"):
            _base(loader)._initial_iter_for_state_dict = False
    for generator, state in zip(generators_of(loader), order.get("generators", ()), strict=False):
        generator.set_state(state)


def _has_workers_to_start(loader: Any) -> bool:
    if not isinstance(loader, DataLoader) or "_get_iterator" in vars(loader):
        return False
    return (
        bool(getattr(loader, "persistent_workers", False))
        and getattr(loader, "_iterator", True) is None
    )


def _describe(loader: Any) -> str:
    try:
        length = len(loader.dataset)
    except (TypeError, NotImplementedError):
        length = -1
    return (
        f"{type(loader.dataset).__name__} {length} {type(loader.sampler).__name__} "
        f"{loader.batch_size} {loader.num_workers}"
    )


def _with_subclasses(kind: type[Any]) -> Iterator[type[Any]]:
    yield kind
    for subclass in kind.__subclasses__():
        yield from _with_subclasses(subclass)
