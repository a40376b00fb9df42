"""Implement `start_from=`: load a checkpoint into a new run's live model, optimizer and so on.

The checkpoint is the *source*. One function for each kind of state compares it with the live
objects, and adds mismatches or pending loads to a `_Plan`. The loads run only if nothing
mismatches. Otherwise one error lists all mismatches, and the live objects are unchanged.

Weights are matched by name. Optimizer state is matched by name if the source has names, otherwise
by parameter order. The step and the data position are not loaded here. Unless the loop takes them
over itself (`StartFrom.goes_on`), the run starts at step 0, at the beginning of its data.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from msgspec import Struct
from msgspec.structs import replace

from unbroken.checkpoint.importing import into_deepspeed
from unbroken.checkpoint.importing.deferred import DeferredTensor, loaded
from unbroken.checkpoint.importing.files import printable, short_name
from unbroken.checkpoint.importing.foreign import Foreign, open_source
from unbroken.checkpoint.importing.optimizers import Unfit, fitted
from unbroken.checkpoint.importing.parts import Parts, understand
from unbroken.checkpoint.importing.random_states import as_streams
from unbroken.checkpoint.importing.spec import StartFrom
from unbroken.checkpoint.importing.weights import Live, pair
from unbroken.core.errors import Damaged, LayoutMismatch, Refused
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.core.tensors.boxes import whole
from unbroken.core.tensors.ownership import shard_piece
from unbroken.state import local_shards, sharded
from unbroken.state.deepspeed.engine import DeepSpeedView
from unbroken.state.restore import differences, load_into, load_optimizer
from unbroken.state.tensors import host_bytes
from unbroken.state.training_state import TrainingState
from unbroken.state.tree import flatten

_MAX_LISTED = 40
_LOOSE = frozenset({"verbose", "_is_initial", "_get_lr_called_within_step", "_initial_step"})
"""Scheduler state keys that only some torch versions have."""


class StartReport(Struct, frozen=True, kw_only=True):
    """The result of `start_from`: the parts `taken` and `missing`, the names `left_over`, and
    `notes` on the matching.

    `lost` describes the quantisation error, and is "" for an exact source.
    """

    source: str
    format: str
    step: int | None
    root: str = ""
    taken: list[str] = []
    missing: list[str] = []
    left_over: list[str] = []
    notes: list[str] = []
    lost: str = ""
    # Damage that was found in this rank's shards. All ranks must then load an older checkpoint.
    damage: str = ""

    def lines(self) -> list[str]:
        """Format the report for the startup banner."""
        at = "" if self.step is None else f", step {self.step} there"
        rest = ", ".join(_first(self.left_over))
        told = [
            f"started from {self.source} ({self.format}{at}): {', '.join(self.taken) or 'nothing'}",
            *([f"it is quantised, not what was saved: {self.lost}"] if self.lost else []),
            *_first(self.missing),
            *([f"left over in the source: {rest}"] if rest else []),
            *_first(self.notes),
        ]
        return [printable(line) for line in told]

    def facts(self) -> dict[str, Any]:
        """Return the origin to store permanently with the run. It is identical on every rank."""
        origin = {
            "source": short_name(self.source),
            "format": self.format,
            "step": self.step,
            "root": self.root,
        }
        return (
            origin | {"taken": list(self.taken)} | ({"quantised": self.lost} if self.lost else {})
        )


def _first(lines: list[str]) -> list[str]:
    return lines[:_MAX_LISTED] + (
        [f"and {len(lines) - _MAX_LISTED} more"] if len(lines) > _MAX_LISTED else []
    )


@dataclass
class _Plan:
    """The pending loads, and the mismatches found."""

    report: dict[str, list[str]] = field(
        default_factory=lambda: {"taken": [], "missing": [], "left_over": [], "notes": []}
    )
    missing: list[str] = field(default_factory=list)
    unexpected: list[str] = field(default_factory=list)
    wrong: list[str] = field(default_factory=list)
    acts: list[Callable[[], None]] = field(default_factory=list)

    def lacks(self, part: str) -> None:
        self.report["missing"].append(f"{part}: not in the source, starts fresh")


def start_from(
    state: TrainingState,
    spec: StartFrom,
    rank: int,
    *,
    lazy: bool = False,
    below: int | None = None,
) -> StartReport:
    """Load a source into the live objects of a new run.

    Args:
        state: The live objects.
        spec: The source, and the parts to take.
        rank: This rank, which gets its own random state.
        lazy: Read only this rank's shards. The caller must then check the report's `damage` on all
            ranks.
        below: Take a checkpoint before this step, at which an earlier call has found `damage`.

    Returns:
        What was taken, missing and left over.

    Raises:
        LayoutMismatch: It names every mismatch, and the live objects are unchanged. See
            `open_source` for other errors.
    """
    if state.parts.divider is not None:
        raise Refused(
            "start_from cannot fill a Megatron model. Start the new run with Megatron's --load or "
            "--pretrained-checkpoint"
        )
    sharded.reshard(state.parts.models)
    foreign = open_source(spec.source, spec.step, lossy=spec.allow_lossy, lazy=lazy, below=below)
    try:
        return _load(state, foreign, spec, rank)
    except Damaged as error:
        if not foreign.is_newest:
            raise
        return StartReport(
            source=spec.source, format=foreign.format, step=foreign.step, damage=str(error)
        )


def load_weights(state: TrainingState, source: Foreign) -> None:
    """Load only the weights of an open source into the live models."""
    sharded.reshard(state.parts.models)
    _load(state, source, StartFrom(source=source.path, take=("model",)), rank=0)


def _load(state: TrainingState, foreign: Foreign, spec: StartFrom, rank: int) -> StartReport:
    parts, plan = understand(foreign), _Plan()
    plan.report["left_over"] += parts.left_over
    plan.report["notes"] += parts.notes
    _weights(state, parts, spec, plan)
    _optimizers(state, parts, spec, plan)
    _schedulers(state, parts, spec, plan)
    _scaler(state, parts, spec, plan)
    _extras(state, foreign, spec, plan)
    _streams(state, foreign, spec, rank, plan)
    if plan.missing or plan.unexpected or plan.wrong:
        lines = [f"missing in the source: {name}" for name in plan.missing]
        lines += [f"not in the live model: {name}" for name in plan.unexpected]
        raise LayoutMismatch(
            f"{spec.source} does not fit the live objects, which are untouched; a dict takes "
            "parts, or what fits: start_from={'source': ..., 'take': ['model'], 'strict': "
            "False}:\n"
            "  " + "\n  ".join(map(printable, lines + plan.wrong)),
            tuple(plan.missing),
            tuple(plan.unexpected),
            tuple(plan.wrong),
        )
    try:
        for act in plan.acts:
            act()
    except Damaged:
        raise
    except Exception as error:  # re-raised: a user's object rejected state that looked compatible
        raise LayoutMismatch(
            f"{spec.source}: a live object could not load its state ({type(error).__name__}: "
            f"{error}); create them all again, and leave that part out with take="
        ) from error
    if parts.progress and not spec.goes_on:
        saved_at = ", ".join(f"{name} {value}" for name, value in parts.progress.items())
        plan.report["notes"].append(
            f"the source was saved at {saved_at}; this run counts its own steps from 0, and starts "
            "its data from the beginning"
        )
    report = StartReport(
        source=spec.source,
        format=foreign.format,
        step=foreign.step,
        root=foreign.root,
        lost=foreign.lost,
    )
    return replace(report, **plan.report)


def _weights(state: TrainingState, parts: Parts, spec: StartFrom, plan: _Plan) -> None:
    if "model" not in spec.take:
        return
    if not parts.model:
        plan.wrong.append(
            "model: the source holds no recognizable weights (a dict of names and tensors)"
        )
        return
    live = Live.of(state, parts.model.keys())
    engines = list(_deepspeed_engines(state).values())
    # DeepSpeed's master weights keep the source's precision, so its dtype may be converted.
    found = pair(live, parts.model, cast=spec.cast or any(engine.partitions for engine in engines))
    plan.report["notes"] += into_deepspeed.excuse_frozen(live, found) if engines else []
    if spec.strict or not found.pairs:
        plan.missing += found.missing
        plan.unexpected += found.unexpected
        plan.wrong += found.mismatched
        if not found.pairs:
            plan.wrong.append("model: no name in the source is one of the live model's")
    else:
        plan.report["missing"] += [
            f"weights {name}: not in the source, keep their initial values"
            for name in found.missing
        ]
        plan.report["left_over"] += found.unexpected
        plan.report["notes"] += [f"not taken: {text}" for text in found.mismatched]
    bad = {text.partition(":")[0] for text in found.mismatched}
    use = {name: source for name, source in found.pairs.items() if name not in bad}
    plan.report["notes"] += [found.stripped] if found.stripped else []
    plan.report["taken"].append(f"weights ({len(use)} tensors)")

    def put() -> None:
        with torch.no_grad():
            for name, source in use.items():
                tensor: Any = live.tensors[name]
                if torch.nn.parameter.is_lazy(tensor):
                    tensor.materialize(parts.model[source].shape)
                sharded.local(tensor).copy_(sharded.part_of(parts.model[source], tensor))

    def put_into_engines() -> None:
        into_deepspeed.put_weights(
            engines, [(live.tensors[name], parts.model[source]) for name, source in use.items()]
        )

    plan.acts += [put_into_engines if engines else put, state.mark_imported]


def _optimizers(training_state: TrainingState, parts: Parts, spec: StartFrom, plan: _Plan) -> None:
    live = training_state.parts.optimizers
    if "optimizer" not in spec.take:
        plan.report["left_over"] += ["optimizer state (not asked for)"] if parts.optimizers else []
        return
    if not parts.optimizers:
        plan.lacks("optimizer state")
        return
    if live.keys() != parts.optimizers.keys():
        plan.wrong.append(
            f"optimizers: {_keys(parts.optimizers)} in the source, {_keys(live)} live"
        )
        return
    for key, optimizer in live.items():
        label, notes = f"optimizer {key}".strip(), plan.report["notes"]
        saved, listed = parts.optimizers[key], parts.names.get(key, [])
        fit, put = partial(fitted, optimizer), partial(_put_optimizer, optimizer)
        if (
            engine := _deepspeed_engines(training_state).get(key)
        ) is not None and engine.partitions:
            fit = partial(into_deepspeed.fitted_to_engine, engine)
            put = partial(into_deepspeed.put_optimizer, engine)
        try:
            state = fit(training_state.names, saved, listed, notes)
        except Unfit as error:
            plan.wrong += [f"{label}: {line}" for line in error.lines]
            continue
        if not _has_names(saved, listed):
            notes.append(
                f"{label}: matched by the order of its parameters, since the source has no names; "
                "shapes agree"
            )
        plan.report["taken"].append(
            f"{label} state ({len(state['state'])} of "
            f"{sum(len(g['params']) for g in state['param_groups'])})"
        )
        plan.acts.append(partial(put, state))


def _deepspeed_engines(state: TrainingState) -> dict[str, DeepSpeedView]:
    return {
        key: engine
        for key, engine in state.parts.engines.items()
        if isinstance(engine, DeepSpeedView)
    }


def _put_optimizer(optimizer: torch.optim.Optimizer, state: dict[str, Any]) -> None:
    load_optimizer(optimizer, loaded(local_shards.placed_like(optimizer, state)))


def _has_names(saved: Mapping[str, Any], listed: list[str]) -> bool:
    groups = saved["param_groups"]
    return bool(listed) or all(
        "param_names" in g or all(isinstance(p, str) and not p.isdecimal() for p in g["params"])
        for g in groups
    )


def _schedulers(training_state: TrainingState, parts: Parts, spec: StartFrom, plan: _Plan) -> None:
    live = training_state.parts.schedulers
    if "scheduler" not in spec.take or not live:
        plan.report["left_over"] += ["scheduler state"] if parts.schedulers else []
        return
    if not parts.schedulers:
        plan.lacks("scheduler")
        return
    if live.keys() != parts.schedulers.keys():
        plan.wrong.append(
            f"schedulers: {_keys(parts.schedulers)} in the source, {_keys(live)} live"
        )
        return
    for key, scheduler in live.items():
        label = f"scheduler {key}".strip()
        now, saved = scheduler.state_dict(), loaded(parts.schedulers[key])
        only_saved, only_live = (
            sorted(set(saved) - set(now) - _LOOSE),
            sorted(set(now) - set(saved) - _LOOSE),
        )
        of_other_kind = [
            name for name in sorted(set(saved) & set(now)) if not _same_kind(now[name], saved[name])
        ]
        differences = {
            "has {}, which the live one lacks": only_saved,
            "lacks {}": only_live,
            "has values of another kind for {}": of_other_kind,
        }
        if why := "; ".join(text.format(names) for text, names in differences.items() if names):
            plan.wrong.append(f"{label}: another class or version: the source {why}")
            continue
        plan.report["taken"].append(label)
        state = now | {name: value for name, value in saved.items() if name in now}
        plan.acts.append(lambda scheduler=scheduler, state=state: scheduler.load_state_dict(state))  # type: ignore[misc]


def _same_kind(live: Any, value: Any) -> bool:
    if isinstance(live, int | float) and isinstance(value, int | float):
        return True
    if isinstance(live, list | tuple) and isinstance(value, list | tuple):
        return len(live) == len(value)
    return (
        live is None
        or value is None
        or isinstance(value, type(live))
        or isinstance(live, type(value))
    )


def _scaler(state: TrainingState, parts: Parts, spec: StartFrom, plan: _Plan) -> None:
    scaler = state.parts.scaler
    if "scaler" not in spec.take or scaler is None:
        plan.report["left_over"] += ["loss scaler"] if parts.scaler is not None else []
        return
    saved, now = parts.scaler, scaler.state_dict()
    if saved is None or not now:
        plan.lacks("loss scaler")
        return
    if set(saved) != set(now) or not all(
        isinstance(value, int | float) for value in saved.values()
    ):
        plan.wrong.append(
            f"scaler: {sorted(map(str, saved))} in the source, {sorted(now)} live, of numbers"
        )
        return
    plan.report["taken"].append("loss scaler")
    plan.acts.append(lambda: scaler.load_state_dict(dict(saved)))


def _extras(state: TrainingState, foreign: Foreign, spec: StartFrom, plan: _Plan) -> None:
    """Plan to load the extras, the script's further state. Only unbroken's runs have them in a
    known location.
    """
    saved = (
        foreign.state.get("extras")
        if foreign.format == "unbroken" and isinstance(foreign.state, Mapping)
        else None
    )
    if not state.parts.extras or "extras" not in spec.take:
        return
    if not isinstance(saved, dict):
        plan.lacks("extras")
        return
    saved, live = into_deepspeed.common_extras(saved, state.parts.extras)
    pieces = _own_pieces(state, saved)
    found = differences(pieces, live, pointer="/extras")
    plan.missing += [f"extras.{name}" for name in found.missing]
    plan.wrong += [f"extras.{name}: in the source, not here" for name in found.unexpected]
    plan.wrong += [f"extras.{text}" for text in found.mismatched]
    plan.report["left_over"] = [name for name in plan.report["left_over"] if name != "extras"]
    plan.report["taken"].append(f"extras ({', '.join(map(str, saved))})")

    def put() -> None:
        load_into(pieces, live, pointer="/extras")

    plan.acts.append(put)


def _own_pieces(state: TrainingState, extras: dict[Any, Any]) -> dict[str, tuple[Piece, Buffer]]:
    """Flatten the source's extras, with only this rank's box of each tensor that is
    sharded here.
    """
    deferred: dict[int, DeferredTensor] = {}

    def stand_in(tensor: DeferredTensor) -> torch.Tensor:
        # One element in the tensor's shape, so that `flatten` describes it without reading it.
        made = torch.empty((), dtype=tensor.dtype, device="cpu").expand(tensor.shape)
        deferred[made.data_ptr()] = tensor
        return made

    items = flatten(loaded(extras, stand_in), "/extras")
    boxes = state.shares(item.piece for item in items)
    pieces: dict[str, tuple[Piece, Buffer]] = {}
    for item in items:
        piece, box = item.piece, boxes.get(item.piece.pointer)
        if isinstance(item.data, bytes):
            pieces[piece.pointer] = piece, item.data
        else:
            part = deferred.get(item.data.data_ptr(), item.data)[
                (box or whole(piece.shape)).slices(whole(piece.shape))
            ]
            pieces[piece.pointer] = (
                piece if box is None else shard_piece(piece, box),
                host_bytes(part),
            )
    return pieces


def _streams(
    training_state: TrainingState, foreign: Foreign, spec: StartFrom, rank: int, plan: _Plan
) -> None:
    """Plan to load the RNG state that is used outside units.

    Inside units, it derives from the seed.
    """
    if "rng" not in spec.take or not foreign.rng:
        return
    if rank not in foreign.rng:
        plan.report["notes"].append("random state: the source has none for every rank of this run")
        return
    try:
        state = as_streams(foreign.rng[rank], training_state.streams.device)
    except ValueError as error:
        plan.wrong.append(f"random state of rank {rank}: {error}")
        return
    plan.report["taken"].append("random state")
    plan.acts.append(lambda: training_state.streams.write(state))


def _keys(parts: Mapping[str, Any]) -> str:
    return "one" if set(parts) == {""} else str(sorted(parts))
