"""The shadow policy: redundant replicas recompute the others' units, and take over when one is
lost.
"""

from __future__ import annotations

from unbroken.core.order.deal import Deal, shadow_deal
from unbroken.training.run_loop.policies.asynchronous import Async


class Shadow(Async):
    """As `Async`, but the last `shadows` replicas contribute no units, so the loss of that many
    does not slow training down.

    In each step a shadow *mirrors* another replica: it computes the same units. It also applies
    every update. If it has mirrored the lost rank in the failed step, its unsharded gradients
    replace the lost ones.
    """

    def deal(self, step: int, regular: Deal) -> Deal:
        replica_size = self._membership.replica_size
        primaries = self._membership.world_size - self.options.shadows * replica_size
        return shadow_deal(
            step, self._context.settings.num_units, len(regular.units), primaries, replica_size
        )
