"""The options that a run is created with, and the checks of each start against them."""

from __future__ import annotations

import os
from typing import Any

import torch

from unbroken.core.errors import LayoutMismatch, Refused
from unbroken.core.messages import Plan, Rules
from unbroken.core.order.ledger import check_same
from unbroken.core.order.scaling import BatchScaling
from unbroken.data.loader import OrderedSource
from unbroken.store.logs.log import Log, replay_of
from unbroken.store.tiers.choose import tier_at
from unbroken.training.batch_scaling import scaling_options
from unbroken.training.config import RunConfig, peer_bytes_per_s
from unbroken.training.external_source import ExternalSource
from unbroken.training.progress import Counters
from unbroken.training.run_loop.step.clipping import INTEGER_NORM, TORCH_NORM
from unbroken.training.run_loop.step.ring import require_equal_shares, require_fixed_buckets
from unbroken.training.run_loop.step.roles import roles_of
from unbroken.training.run_loop.step.sharded import max_shards, require_known_sharding
from unbroken.training.session.context import RunContext


def require_sound_parts(context: RunContext) -> None:
    """Raise TypeError for state that cannot be stored, and Refused or ValueError for gradients that
    cannot be reduced.
    """
    if not context.is_followed:
        _require_reducible(context)
    context.state.collect({}, {}, {})


def _require_reducible(context: RunContext) -> None:
    state, is_ring = context.state, context.config.reduce == "ring"
    if state.is_staged:
        raise Refused(
            "unbroken.Run supports neither FSDP1 nor ZeroRedundancyOptimizer: shard with "
            "fully_shard(), or use unbroken.follow"
        )
    if state.is_sharded and is_ring:
        raise Refused(
            'reduce="ring" with a sharded model is not supported: remove it. The default reduces '
            "shards in a fixed order"
        )
    if state.is_sharded:
        require_known_sharding(state)
        roles_of(state, context.exchange)
    elif is_ring:
        require_fixed_buckets(state.parts.models, context.exchange.world_size)


def require_place(context: RunContext) -> None:
    """Raise Refused if a replay opens another folder, or ordinary training opens a replay's
    lineage. Reads the lineage's log.
    """
    directory = context.directory
    lineage = context.config.lineage
    replay = context.config.replay
    if replay is not None and os.path.realpath(directory) != os.path.realpath(replay.directory):
        raise Refused(
            f"this process recomputes step {replay.step} of {replay.directory}, but the script "
            f"opens a Run in {directory}: give `unbroken materialize` the script and the "
            "arguments of that run"
        )
    step = replay_of(Log.open(tier_at(directory), lineage).state)
    if replay is None and step is not None:
        raise Refused(
            f"lineage {lineage!r} holds step {step} as a recomputation and cannot be trained: "
            f"`unbroken branch {directory} {step} NAME --lineage {lineage}` creates a branch that "
            "can"
        )


def new_run_options(context: RunContext) -> dict[str, Any]:
    """Return the options to store if the run is new.

    An existing run keeps its stored ones. Call on all ranks.
    """
    config = context.config
    source = context.source
    world_size = context.exchange.world_size
    of_loop = {}
    if isinstance(source, ExternalSource):
        source.agree_on_length(context.exchange)
        of_loop = source.loop_options(world_size)
    units = config.units or _default_units(context)
    has_one_thread = context.device.type == "cpu" and not context.is_followed
    return {
        **scaling_options(config.batch_scaling, source, units, world_size),
        **_step_options(context),
        "units": units,
        "seed": context.state.streams.seed,
        "threads": config.threads or (1 if has_one_thread else torch.get_num_threads()),
        "reduce": config.reduce,
        "keep": config.keep,
        "data": source.facts(),
        "grade": source.grade,
        **of_loop,
    }


def _default_units(context: RunContext) -> int:
    if context.is_followed:  # the loop divides the work, so any mesh will do
        return context.source.default_units(context.exchange.world_size)
    primaries = roles_of(context.state, context.exchange).world_size
    if context.policy.shadows:
        primaries -= context.policy.shadows * max_shards(context.state)
    return context.source.default_units(max(primaries, 1))


def _step_options(context: RunContext) -> dict[str, int]:
    """Return the choices that depend on sharding and affect the bits, so that a resume on any mesh
    repeats them.
    """
    state, grad_norm = context.state, context.config.grad_norm
    is_sharded = state.is_sharded and not context.is_followed
    options = {}
    if is_sharded and context.source.grade != "exact":
        options["interleave"] = max_shards(state)
    if grad_norm == "sharded" or (grad_norm is None and is_sharded):
        options["clip"] = INTEGER_NORM
    elif len({p.dtype for p in state.parameters().values()}) > 1:
        options["clip"] = TORCH_NORM
    return options


def adopt_options(context: RunContext, plan: Plan) -> None:
    """Adopt the options that the run was created with, and reject arguments that
    contradict them.
    """
    if isinstance(context.source, ExternalSource):
        plan = context.source.accept_split(plan)
    created_options, config = plan.options, context.config
    if "units" not in created_options:
        raise Refused(
            f"{context.directory} holds checkpoints of a Store, not a run: use another folder"
        )
    mine = {
        "seed": config.seed,
        "units": config.units,
        "threads": config.threads,
        "reduce": config.reduce,
    }
    wrong = [
        f"{k}: created with {created_options.get(k)!r}, now {v!r}"
        for k, v in mine.items()
        if v is not None and created_options.get(k) != v
    ]
    context.clip_version, context.stored_interleave = (
        created_options.get("clip", 1),
        created_options.get("interleave", 0),
    )
    grad_norm = "sharded" if context.clip_version == INTEGER_NORM else "torch"
    if config.grad_norm not in (None, grad_norm):
        wrong.append(f"grad_norm: created with {grad_norm!r}, now {config.grad_norm!r}")
    scaling = BatchScaling.of(created_options)
    rule = scaling.rule if scaling else "keep"
    if config.batch_scaling not in (rule, "per_rank"):  # any launch may choose the latter
        wrong.append(f"batch_scaling: created with {rule!r}, now {config.batch_scaling!r}")
    if config.reduce == "ring" and plan.stored_world_size not in (0, context.exchange.world_size):
        wrong.append(
            f"world size: {plan.stored_world_size} at the checkpoint, now "
            f"{context.exchange.world_size} (reduce='ring' keeps it)"
        )
    try:
        if isinstance(context.source, OrderedSource):
            context.source.extend(created_options.get("data"))
        check_same(created_options.get("data", {}), context.source.facts())
    except LayoutMismatch as error:
        if not wrong:
            raise
        wrong.append(str(error))
    if wrong:
        text = (
            "these settings differ from the ones that the run was created with:\n  "
            + "\n  ".join(wrong)
            + "\nPass the original values, or use a new folder"
        )
        raise LayoutMismatch(text, mismatched=tuple(wrong))
    context.num_units = (
        scaling.units_at(context.exchange.world_size) if scaling else created_options["units"]
    )
    if context.is_followed and context.num_units % context.exchange.world_size:
        raise ValueError(
            f"the launcher has started {context.exchange.world_size} processes, but the script "
            "trains as a single one. Call torch.distributed.init_process_group before the run is "
            "opened, or start one process"
        )
    if config.reduce == "ring":
        require_equal_shares(context.num_units, context.exchange.world_size)
    context.state.streams.seed = created_options["seed"]
    torch.set_num_threads(created_options["threads"])


def scale_batch(context: RunContext, plan: Plan, counters: Counters) -> tuple[str, ...]:
    """Follow the run's `batch_scaling` rule, if it has one, and return notes.

    The data continues at the first unused sample.
    """
    scaling, world_size = BatchScaling.of(plan.options), context.exchange.world_size
    if scaling is None or not isinstance(context.source, OrderedSource):
        return ()
    units_before = counters.resizes[-1][1] if counters.resizes else scaling.units
    if context.num_units != units_before:
        counters.resizes.append([counters.step, context.num_units])
    context.source.resize(counters.resizes, scaling.unit_size)
    context.lr_factor = scaling.lr_factor(world_size)
    return () if context.lr_factor == 1 else (scaling.describe(world_size),)


def rules_of(config: RunConfig) -> Rules:
    """Return the storage settings to send to the agent."""
    full, every = config.full_every, config.copy_every
    return Rules(
        allow_nonfinite=config.anomalies.nan == "ignore",
        keep=config.rules,
        full_steps=None if full is None else full.steps,
        full_s=None if full is None else full.seconds,
        peer_bytes_per_s=peer_bytes_per_s(config.peer_mb_per_s),
        persists_all=config.snapshot_every == "off",
        scrub_s=config.scrub_every,
        copy_to=config.copies_to or "",
        copy_steps=None if every is None else every.steps,
        copy_s=None if every is None else every.seconds,
        copy_keep=config.copy_keep,
        allow_lossy=config.allow_lossy,
    )
