"""Find the DeepSpeed engines among the objects that a loop has passed.

A script may pass the result of `deepspeed.initialize()` as its model. Before the restore,
`LoopState` takes it apart into the model, optimizer, scheduler and counters that snapshots hold.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from torch import nn

from unbroken.state import names
from unbroken.state.deepspeed.engine import EXTRAS_KEY, DeepSpeedView, is_engine
from unbroken.state.parts import Parts
from unbroken.state.zero3 import is_partitioned

_MAX_WRAPPERS = 4


class DroppedUpdates:
    """Notices the steps in which the engines have dropped every update after an overflow.

    A script need not ask its engine about overflows, so `OwnLoop` reads the engines' counters.
    """

    def __init__(self, engines: list[DeepSpeedView]) -> None:
        self._engines = engines
        self._updates = self._dropped = 0
        self.take()

    @classmethod
    def of(cls, parts: Parts) -> DroppedUpdates | None:
        """Return None without an engine. Call after the restore, which sets the counters."""
        engines = [one for one in parts.engines.values() if isinstance(one, DeepSpeedView)]
        return cls(engines) if engines else None

    def take(self) -> bool:
        """Return True if there were updates since the last call, and all were dropped."""
        updates = dropped = 0
        for engine in self._engines:
            updates += engine.steps
            dropped += engine.skipped_steps
        are_all_dropped = 0 < dropped - self._dropped == updates - self._updates
        self._updates, self._dropped = updates, dropped
        return are_all_dropped


def adopt_engines(parts: Parts, wrapped: Iterable[Any] = ()) -> None:
    """Change `parts` in place: replace each engine by its model and its torch optimizer, and add
    its scheduler and counters.

    Args:
        parts: The live objects. The optimizer and scheduler of an engine may be missing, or wrapped
            by a framework.
        wrapped: Further candidates, for drivers that pass the bare model in `parts`.

    Raises:
        Refused: An engine uses a feature that is not supported.
    """
    models: dict[str, Any] = parts.models
    live = {
        id(names.unwrap(one.module)): one for one in (*models.values(), *wrapped) if is_engine(one)
    }
    for model_key, model in models.items():
        module = model.module if is_engine(model) else model
        if not live or id(names.unwrap(module)) not in live:
            _require_no_engine(module)
            continue
        engine = DeepSpeedView(live[id(names.unwrap(module))])
        parts.models[model_key] = module
        label = f"{EXTRAS_KEY} {model_key}".strip()
        parts.extras[label] = engine
        if engine.optimizer is None:
            continue
        given = [
            key
            for key, optimizer in parts.optimizers.items()
            if _holds(optimizer, "optimizer", engine.optimizer)
        ]
        key = given[0] if given else model_key
        if not given and (key in parts.optimizers or "" in parts.optimizers):
            raise ValueError(
                "optimizer= does not include the optimizer of the DeepSpeed engine: leave it out, "
                "or pass all of them in a dict"
            )
        parts.optimizers[key] = engine.optimizer
        parts.engines[key] = engine
        _add_scheduler(parts, engine, key, label)


def _require_no_engine(model: Any) -> None:
    """Refuse a DeepSpeed model that comes without its engine, which has the master weights."""
    trained = (
        (parameter for parameter in model.parameters() if parameter.requires_grad)
        if isinstance(model, nn.Module)
        else ()
    )
    if any(is_partitioned(parameter) or hasattr(parameter, "_hp_mapping") for parameter in trained):
        raise TypeError(
            "DeepSpeed trains this model: pass the engine from deepspeed.initialize() as model=, "
            "and leave optimizer= out"
        )


def _add_scheduler(parts: Parts, engine: DeepSpeedView, key: str, label: str) -> None:
    scheduler = engine.scheduler
    if scheduler is None or any(
        _holds(given, "scheduler", scheduler) for given in parts.schedulers.values()
    ):
        return
    if parts.schedulers:
        parts.extras[f"{label} scheduler"] = scheduler
    else:
        parts.schedulers[key] = scheduler


def _holds(outer: Any, attribute: str, wanted: Any) -> bool:
    return any(layer is wanted for layer in layers_of(outer, attribute))


def layers_of(outer: Any, attribute: str) -> Iterator[Any]:
    """Yield nested wrappers from the outside in: `outer`, `outer.optimizer` and so on."""
    for _ in range(_MAX_WRAPPERS):
        yield outer
        outer = getattr(outer, attribute, None)
