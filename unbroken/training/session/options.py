"""The options that a run is created with, and the checks of each start against them."""

from __future__ import annotations

import os
from shlex import quote
from typing import Any

import torch

from unbroken.core.errors import LayoutMismatch, Refused
from unbroken.core.order.ledger import check_same
from unbroken.core.order.scaling import RULES, BatchScaling
from unbroken.core.protocol.messages import Plan, Rules
from unbroken.data.loader import OrderedSource
from unbroken.store.logs.log import Log, replay_of
from unbroken.store.tiers.choose import tier_at
from unbroken.training.batch_scaling import scaling_options
from unbroken.training.config import RunConfig, peer_bytes_per_s
from unbroken.training.external_source import ExternalSource
from unbroken.training.progress import Counters
from unbroken.training.session.context import RunContext
from unbroken.training.settings import INTEGER_NORM, TORCH_NORM


def require_sound_parts(context: RunContext) -> None:
    """Raise TypeError for state that cannot be stored, and Refused or ValueError for gradients that
    cannot be reduced.
    """
    context.reduction.require_supported(context.settings, context.exchange)
    context.live.state.collect({}, {}, {})


def require_place(context: RunContext) -> None:
    """Raise Refused if a replay opens another folder, or ordinary training opens a replay's
    lineage. Reads the lineage's log.
    """
    directory = context.settings.directory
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
            f"`unbroken branch {quote(str(directory))} {step} NAME --lineage {lineage}` "
            "creates a branch that can"
        )


def new_run_options(context: RunContext) -> dict[str, Any]:
    """Return the options to store if the run is new.

    An existing run keeps its stored ones. Call on all ranks.
    """
    config = context.config
    source = context.live.source
    world_size = context.exchange.world_size
    of_loop = {}
    if isinstance(source, ExternalSource):
        source.agree_on_length(context.exchange)
        of_loop = source.loop_options(world_size)
    units = config.units or _default_units(context)
    has_one_thread = context.settings.device.type == "cpu" and not context.settings.is_followed
    return {
        **scaling_options(config.batch_scaling, source, units, world_size),
        **_step_options(context),
        "units": units,
        "seed": context.live.state.streams.seed,
        "threads": config.threads or (1 if has_one_thread else torch.get_num_threads()),
        "reduce": config.reduce,
        "keep": config.keep,
        "data": source.facts(),
        "grade": source.grade,
        **of_loop,
    }


def _default_units(context: RunContext) -> int:
    num_ranks = context.reduction.num_data_ranks(context.settings, context.exchange)
    return context.live.source.default_units(num_ranks)


def _step_options(context: RunContext) -> dict[str, int]:
    """Return the choices that depend on sharding and affect the bits, so that a resume on any mesh
    repeats them.
    """
    state, grad_norm = context.live.state, context.config.grad_norm
    is_sharded = state.is_sharded and not context.settings.is_followed
    options = {}
    if is_sharded and context.live.source.grade != "exact":
        options["interleave"] = context.reduction.num_shards()
    if grad_norm == "sharded" or (grad_norm is None and is_sharded):
        options["clip"] = INTEGER_NORM
    elif len({p.dtype for p in state.parameters().values()}) > 1:
        options["clip"] = TORCH_NORM
    return options


def adopt_options(context: RunContext, plan: Plan) -> None:
    """Adopt the options that the run was created with, and reject arguments that
    contradict them.
    """
    if isinstance(context.live.source, ExternalSource):
        plan = context.live.source.accept_split(plan)
    created_options, config = plan.options, context.config
    if "units" not in created_options:
        raise Refused(
            f"{context.settings.directory} holds checkpoints of a Store, not a run: "
            "use another folder"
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
    clip_version = created_options.get("clip", 1)
    grad_norm = "sharded" if clip_version == INTEGER_NORM else "torch"
    if config.grad_norm not in (None, grad_norm):
        wrong.append(f"grad_norm: created with {grad_norm!r}, now {config.grad_norm!r}")
    scaling = BatchScaling.of(created_options)
    rule = scaling.rule if scaling else "keep"
    if config.batch_scaling != rule and not isinstance(context.live.source, ExternalSource):
        wrong.append(f"batch_scaling: created with {rule!r}, now {config.batch_scaling!r}")
    if config.reduce == "ring" and plan.stored_world_size not in (0, context.exchange.world_size):
        wrong.append(
            f"world size: {plan.stored_world_size} at the checkpoint, now "
            f"{context.exchange.world_size} (reduce='ring' keeps it)"
        )
    try:
        if isinstance(context.live.source, OrderedSource):
            context.live.source.extend(created_options.get("data"))
        check_same(created_options.get("data", {}), context.live.source.facts())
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
    world_size = context.exchange.world_size
    context.change_settings(
        num_units=scaling.units_at(world_size) if scaling else created_options["units"],
        clip_version=clip_version,
        stored_interleave=created_options.get("interleave", 0),
    )
    context.reduction.require_units(context.settings, world_size)
    context.live.state.streams.seed = created_options["seed"]
    torch.set_num_threads(created_options["threads"])


def scale_batch(context: RunContext, plan: Plan, counters: Counters) -> tuple[str, ...]:
    """Follow the run's `batch_scaling` rule, if it has one, and return notes.

    The data continues at the first unused sample.
    """
    scaling, world_size = BatchScaling.of(plan.options), context.exchange.world_size
    if scaling is None or not isinstance(context.live.source, OrderedSource):
        return ()
    units_before = counters.resizes[-1][1] if counters.resizes else scaling.units
    if context.settings.num_units != units_before:
        counters.resizes.append([counters.step, context.settings.num_units])
    context.live.source.resize(counters.resizes, scaling.unit_size)
    context.change_settings(lr_factor=scaling.lr_factor(world_size))
    return () if context.settings.lr_factor == 1 else (scaling.describe(world_size),)


def scale_own_loop(context: RunContext, plan: Plan) -> tuple[str, ...]:
    """Follow `batch_scaling` in a loop whose ranks keep their batch, and return what it changes."""
    rule, source = context.config.batch_scaling, context.live.source
    if rule not in RULES or not isinstance(source, ExternalSource):
        return ()
    ratio = source.step_ratio(plan, context.exchange.world_size)
    context.change_settings(lr_factor=RULES[rule](ratio))
    text = (
        f"the global batch is {ratio:.3g} times the first, and the learning rate "
        f"{context.settings.lr_factor:.4g} times the script's (batch_scaling={rule!r})"
    )
    return () if ratio == 1 else (text,)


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
        archive="" if config.archive == "off" else config.archive,
        allow_lossy=config.allow_lossy,
    )
