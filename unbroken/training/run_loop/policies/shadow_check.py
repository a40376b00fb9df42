"""Compare the gradients of shadows with those of the ranks that they mirror.

Under `--policy shadow`, a redundant rank (the *shadow*) computes the same units as another rank
(their *owner*). Both hash each unit's gradient in the background, during its backward pass. The
hashes enter a sum that travels with the step's flags and is 0 if they agree, so agreement costs no
collective. After a mismatch the step is not applied but repeated `NUM_REPLAYS` times, which shows
who was wrong.
"""

from __future__ import annotations

import math

import torch
from xxhash import xxh3_64_intdigest

from unbroken.core.codec.digest import MODULUS
from unbroken.core.journal.corruption import Corruption
from unbroken.core.order.deal import Deal
from unbroken.training.connections import Connections
from unbroken.training.integrity.monitor import IntegrityMonitor
from unbroken.training.integrity.verdicts import judge_replay
from unbroken.training.live_state import LiveState
from unbroken.training.run_loop.step.micro import Micro
from unbroken.training.run_loop.step.update import Update
from unbroken.training.run_loop.verification.tap import GradientTap

NUM_REPLAYS = 3


class ShadowCheck:
    """Compares the gradient of each unit between a rank and its shadow, which computes the same
    unit.

    Call `begin` for each attempt at a step, `watch` and `computed` for each unit, and `must_repeat`
    after the reduction.
    """

    def __init__(
        self, connections: Connections, live: LiveState, monitor: IntegrityMonitor, update: Update
    ) -> None:
        self._connections = connections
        self._monitor = monitor
        self._tap = GradientTap(live.state, update)
        self._owners: dict[int, int] = {}  # by shadow
        self._weight = self._digest = 0
        self._is_enabled = True
        self._has_agreed = False
        self._pair: tuple[int, int] | None = None  # the shadow and the owner that have differed
        self._results: list[dict[int, int]] = []  # their digests, in each attempt since

    @property
    def is_due(self) -> bool:
        """True if this rank's gradients are compared in this attempt.

        They must then not be sent during backward.
        """
        return self._weight != 0

    @property
    def term(self) -> int:
        """This rank's part of `Flags.shadow_sum`."""
        return self._weight * self._digest % MODULUS

    def begin(self, deal: Deal) -> None:
        """Start an attempt."""
        rank = self._connections.exchange.rank
        self._owners = (
            {shadow: deal.units.index(units) for shadow, units in deal.mirrored.items()}
            if self._is_enabled
            else {}
        )
        # A shadow's digest counts +1 and its owner's -1 for each shadow, so equal digests cancel.
        self._weight = (rank in self._owners) - list(self._owners.values()).count(rank)
        self._digest = 0
        # The shadows take this many steps to mirror each other rank once.
        self._period = math.ceil(
            (len(deal.units) - len(deal.mirrored)) / max(1, len(deal.mirrored))
        )

    def watch(self, micro: Micro) -> None:
        """Call before a unit's forward pass."""
        self._tap.close()
        if self.is_due and not micro.is_padding:
            self._tap.open()

    def computed(self, micro: Micro, loss: torch.Tensor | None) -> None:
        """Call after a unit's backward pass, while its gradients are in place."""
        if self._tap.is_open and micro.weight:
            self._digest = xxh3_64_intdigest(f"{self._digest} {self._tap.read(loss)}".encode())
        self._tap.close()

    def close(self) -> None:
        """Remove our hooks from the model."""
        self._tap.close()

    def must_repeat(self, step: int, total: int) -> bool:
        """Return True if the step must be computed again, given the `total` of the ranks' terms.

        Call on all ranks. Raises ExchangeFailed if a collective fails.
        """
        if self._pair is None and not total % MODULUS:
            self._has_agreed |= bool(self._owners)
            return False
        if (
            self._pair is None and self._monitor.check_live_state()
        ):  # corrupt weights would also explain it
            return True
        digests = self._connections.exchange.share(self._digest, int)
        self._pair = self._pair or next(
            pair for pair in self._owners.items() if digests[pair[0]] != digests[pair[1]]
        )
        self._results.append({rank: digests[rank] for rank in self._pair})
        if len(self._results) <= NUM_REPLAYS:
            return True
        shadow, owner = self._pair
        first, *replays = self._results
        self._pair = None
        self._results = []
        verdict = judge_replay(
            first,
            {rank: [one[rank] for one in replays] for rank in first},
            trusts_steady=self._has_agreed,
        )
        reason = f"rank {owner} and its shadow, rank {shadow}, computed different gradients"
        if verdict.kind == "irreproducible":
            self._is_enabled = False
            self._monitor.report_irreproducible(
                step,
                f"{reason}, and replays disagree too. No device is blamed, and shadows stop "
                "comparing",
            )
            return False
        is_persistent = verdict.kind != "transient"
        # A lasting fault may have begun just after the rank was last mirrored, a period ago.
        corruption = Corruption(
            step=step,
            kind="gradient",
            reason=reason,
            verified_step=max(0, step - (self._period if is_persistent else 1)),
            ranks=verdict.ranks,
            evidence="replay" if verdict.ranks else "none",
            persistent=is_persistent,
        )
        self._monitor.schedule_rollback(corruption)
        return True
