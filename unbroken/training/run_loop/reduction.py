"""What `Run` requires of a model and its ranks, because it reduces the gradients itself."""

from __future__ import annotations

from unbroken.core.errors import Refused
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.run_loop.step.ring import require_equal_shares, require_fixed_buckets
from unbroken.training.run_loop.step.roles import roles_of
from unbroken.training.run_loop.step.sharded import max_shards, require_known_sharding
from unbroken.training.session.reduction import Reduction
from unbroken.training.settings import RunSettings


class RunReduction(Reduction):
    """The ordered reduction, or DDP's under `reduce="ring"`."""

    def require_supported(self, settings: RunSettings, exchange: Exchange) -> None:
        state = self._state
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

    def require_units(self, settings: RunSettings, world_size: int) -> None:
        if settings.config.reduce == "ring":
            require_equal_shares(settings.num_units, world_size)

    def num_data_ranks(self, settings: RunSettings, exchange: Exchange) -> int:
        num_ranks = roles_of(self._state, exchange).world_size
        if settings.policy.shadows:
            num_ranks -= settings.policy.shadows * self.num_shards()
        return max(num_ranks, 1)

    def num_shards(self) -> int:
        return max_shards(self._state)

    def parallelism(self, exchange: Exchange) -> dict[str, str]:
        return self._state.split(roles_of(self._state, exchange).degree)
