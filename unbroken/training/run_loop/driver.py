"""What a `Session` asks of `Run` when it opens or recovers a run.

The driver refuses unsupported models, and chooses the options that affect the results' bits, such
as the number of units. Those are stored with a new run, and a resume must use the same ones.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import msgspec
import torch

from unbroken.core.errors import Refused
from unbroken.core.order.scaling import BatchScaling
from unbroken.core.protocol.messages import Plan
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.connections import Connections
from unbroken.training.progress import Counters
from unbroken.training.run_loop.data.loader import OrderedSource
from unbroken.training.run_loop.replay import ReplayChecker
from unbroken.training.run_loop.step.ring import require_equal_shares, require_fixed_buckets
from unbroken.training.run_loop.step.roles import roles_of
from unbroken.training.run_loop.step.sharded import max_shards, require_known_sharding
from unbroken.training.session.driver import Driver, Scaling
from unbroken.training.session.generation import Generation
from unbroken.training.settings import INTEGER_NORM, TORCH_NORM, RunSettings


class RunDriver(Driver):
    """Reduces the gradients in a fixed order, or through DDP under `reduce="ring"`."""

    is_followed = False

    def require_supported(self, settings: RunSettings, exchange: Exchange) -> None:
        state = self.live.state
        is_ring = settings.config.reduce == "ring"
        if state.is_staged:
            raise Refused(
                "unbroken.Run supports neither FSDP1 nor ZeroRedundancyOptimizer: shard with "
                "fully_shard(), or use unbroken.follow"
            )
        if state.is_sharded and is_ring:
            raise Refused(
                'reduce="ring" with a sharded model is not supported: remove it. The default '
                "reduces shards in a fixed order"
            )
        if state.is_sharded:
            require_known_sharding(state)
            roles_of(state, exchange)
        elif is_ring:
            require_fixed_buckets(state.parts.models, exchange.world_size)

    def new_options(self, settings: RunSettings, exchange: Exchange) -> dict[str, Any]:
        units = settings.config.units or self._default_units(settings, exchange)
        threads = 1 if settings.device.type == "cpu" else torch.get_num_threads()
        return {
            **self._scaling_options(settings, units, exchange.world_size),
            **self._step_options(settings),
            "units": units,
            "threads": settings.config.threads or threads,
        }

    def contradictions(self, settings: RunSettings, plan: Plan, world_size: int) -> list[str]:
        config, wrong = settings.config, []
        grad_norm = "sharded" if plan.options.get("clip") == INTEGER_NORM else "torch"
        if config.grad_norm not in (None, grad_norm):
            wrong.append(f"grad_norm: created with {grad_norm!r}, now {config.grad_norm!r}")
        scaling = BatchScaling.of(plan.options)
        rule = scaling.rule if scaling else "keep"
        if config.batch_scaling != rule:
            wrong.append(f"batch_scaling: created with {rule!r}, now {config.batch_scaling!r}")
        if config.reduce == "ring" and plan.stored_world_size not in (0, world_size):
            wrong.append(
                f"world size: {plan.stored_world_size} at the checkpoint, now "
                f"{world_size} (reduce='ring' keeps it)"
            )
        return wrong

    def accept(self, plan: Plan) -> Plan:
        if isinstance(self.live.source, OrderedSource):
            self.live.source.extend(plan.options.get("data"))
        return plan

    def adopt(self, settings: RunSettings, plan: Plan, world_size: int) -> RunSettings:
        scaling = BatchScaling.of(plan.options)
        num_units = scaling.units_at(world_size) if scaling else plan.options["units"]
        if settings.config.reduce == "ring":
            require_equal_shares(num_units, world_size)
        return replace(
            settings,
            num_units=num_units,
            clip_version=plan.options.get("clip", 1),
            stored_interleave=plan.options.get("interleave", 0),
        )

    def parallelism(self, exchange: Exchange) -> dict[str, str]:
        return self.live.state.split(roles_of(self.live.state, exchange).degree)

    def scale_batch(
        self, settings: RunSettings, plan: Plan, counters: Counters, world_size: int
    ) -> Scaling | None:
        """Resize the batch under `batch_scaling`. The data continues at the first unused sample."""
        scaling, source = BatchScaling.of(plan.options), self.live.source
        if scaling is None or not isinstance(source, OrderedSource):
            return None
        units_before = counters.resizes[-1][1] if counters.resizes else scaling.units
        if settings.num_units != units_before:
            counters.resizes.append([counters.step, settings.num_units])
        source.resize(counters.resizes, scaling.unit_size)
        factor = scaling.lr_factor(world_size)
        return Scaling(factor, () if factor == 1 else (scaling.describe(world_size),))

    def step_checker(
        self, settings: RunSettings, connections: Connections, generation: Generation
    ) -> ReplayChecker | None:
        if settings.config.replay is None:
            return None
        return ReplayChecker(settings, connections, self.live, generation)

    def _default_units(self, settings: RunSettings, exchange: Exchange) -> int:
        num_ranks = roles_of(self.live.state, exchange).world_size
        if settings.policy.shadows:  # they get no units of their own
            num_ranks -= settings.policy.shadows * max_shards(self.live.state)
        return self.live.source.default_units(max(num_ranks, 1))

    def _step_options(self, settings: RunSettings) -> dict[str, int]:
        """Return the choices that depend on sharding and affect the bits, so that a resume on any
        mesh repeats them.
        """
        state, grad_norm = self.live.state, settings.config.grad_norm
        options = {}
        if state.is_sharded and self.live.source.grade != "exact":
            options["interleave"] = max_shards(state)
        if grad_norm == "sharded" or (grad_norm is None and state.is_sharded):
            options["clip"] = INTEGER_NORM
        elif len({p.dtype for p in state.parameters().values()}) > 1:
            options["clip"] = TORCH_NORM
        return options

    def _scaling_options(
        self, settings: RunSettings, units: int, world_size: int
    ) -> dict[str, Any]:
        """Return the options to store for `batch_scaling`. Raises ValueError if the data cannot
        follow its rule.
        """
        rule, source = settings.config.batch_scaling, self.live.source
        if rule == "keep":
            return {}
        if rule == "per_rank":
            raise ValueError(
                'batch_scaling="per_rank" is for loops outside unbroken.Run: use "linear" or '
                '"sqrt", or leave it out'
            )
        if not isinstance(source, OrderedSource):
            raise ValueError(
                f"batch_scaling={rule!r} needs unbroken.Run with unbroken.Batches or "
                "unbroken.Sampler: use those, or leave it out"
            )
        global_batch = source.facts()["global_batch"]
        if global_batch % units:
            raise ValueError(
                f"batch_scaling={rule!r} needs units of equal size: make "
                f"global_batch={global_batch} a multiple of units={units}"
            )
        scaling = BatchScaling(
            rule=rule, world_size=world_size, units=units, unit_size=global_batch // units
        )
        return {"batch_scaling": msgspec.to_builtins(scaling)}
