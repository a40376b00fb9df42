"""The options that a run is created with, and the checks of each start against them.

The first start stores options such as the seed and the micro-batches per step. A later start adopts
them, and is refused if it passes another seed, for example.
"""

from __future__ import annotations

import os
from shlex import quote
from typing import Any

import torch

from unbroken.core.errors import LayoutMismatch, Refused
from unbroken.core.order.ledger import check_same
from unbroken.core.protocol.messages import Plan, Rules
from unbroken.store.logs.log import Log, replay_of
from unbroken.store.tiers.choose import tier_at
from unbroken.training.config import RunConfig, peer_bytes_per_s
from unbroken.training.session.context import RunContext


def require_sound_parts(context: RunContext) -> None:
    """Raise TypeError for state that cannot be stored, and Refused or ValueError for gradients that
    cannot be reduced.
    """
    context.driver.require_supported(context.settings, context.exchange)
    # Collect the state only for the TypeError that this may raise.
    context.live.state.collect({}, {}, {})


def require_place(context: RunContext) -> None:
    """Raise Refused if a replay (`unbroken materialize`) opens another folder than its run's, or
    ordinary training opens a replay's lineage. Reads the lineage's log.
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
    config, source = context.config, context.live.source
    of_loop = context.driver.new_options(context.settings, context.exchange)
    return {
        **of_loop,
        "seed": context.live.state.streams.seed,
        "reduce": config.reduce,
        "keep": config.keep,
        "history": config.keeps_history,
        "data": source.facts(),
        "grade": source.grade,
    }


def adopt_options(context: RunContext, plan: Plan) -> None:
    """Adopt the options that the run was created with, and reject arguments that
    contradict them.
    """
    created_options, config, driver = plan.options, context.config, context.driver
    world_size = context.exchange.world_size
    if "units" not in created_options:
        raise Refused(
            f"{context.settings.directory} holds checkpoints of a Store, not a run: "
            "use another folder"
        )
    # None means that the script has not passed the option.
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
    wrong += driver.contradictions(context.settings, plan, world_size)
    try:
        plan = driver.accept(plan)
        check_same(plan.options.get("data", {}), context.live.source.facts())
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
    context.settings = driver.adopt(context.settings, plan, world_size)
    context.live.state.streams.seed = created_options["seed"]
    torch.set_num_threads(created_options["threads"])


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
