"""Judge a network link as ok, lossy, slow or unreachable from its recent probes, and rank links.

`prober.py` calls these pure functions. Both judging and ranking have hysteresis: a link becomes
lossy at 2 % packet loss, and stays lossy until the loss is below 0.5 %. Whether a link is slow is
judged by each probe's *ceiling*, the highest rate that the link could have had (`probe.py`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import fmean, median
from typing import Literal, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from unbroken.health.network.probe import Probe

LinkState = Literal["ok", "lossy", "slow", "unreachable"]

WINDOW = 4
LOSSY_FROM, LOSSY_UNTIL = 0.02, 0.005
SLOW_FROM, SLOW_UNTIL = 0.25, 0.5
"""A link becomes slow below the first share of good links' rate, and recovers at the second."""
OVERTAKE_RATIO = 2.0

T = TypeVar("T")


class Link(Struct, frozen=True):
    """The path from `address` on the node with index `peer` to this node's `interface`."""

    peer: int
    address: str
    interface: str
    state: LinkState = "ok"
    latency_s: float | None = None
    loss: float | None = None
    bytes_per_s: float | None = None

    @property
    def is_degraded(self) -> bool:
        """True if the link is measurably bad. A silent peer may only have lost its monitor."""
        return self.state in ("lossy", "slow")

    @property
    def symptom(self) -> str:
        """What is wrong with a degraded link."""
        return (
            f"{self.loss or 0:.1%} packet loss"
            if self.state == "lossy"
            else f"only {(self.bytes_per_s or 0) * 8e-6:,.0f} Mb/s"
        )


def is_unusual(probe: Probe | None, reference_bytes_per_s: float) -> bool:
    """Return True if a probe should be repeated at once to confirm it."""
    return (
        probe is None
        or bool(probe.loss)
        or probe.ceiling_bytes_per_s < SLOW_FROM * reference_bytes_per_s
    )


def judge(link: Link, probes: Sequence[Probe | None], reference_bytes_per_s: float) -> Link:
    """Update a link. A single burst of loss or a single slow block does not degrade it.

    Args:
        link: The link as it was last judged.
        probes: Its last `WINDOW` probes or fewer, oldest first. None stands for no answer.
        reference_bytes_per_s: The rate of good links on the same interface, or 0 if unknown.
    """
    answered = [probe for probe in probes if probe is not None]
    if not any(probes[-2:]):
        return Link(link.peer, link.address, link.interface, "unreachable")
    losses = [probe.loss for probe in answered if probe.loss is not None]
    loss = fmean(losses) if losses else 0.0
    ceilings = [probe.ceiling_bytes_per_s for probe in answered]
    is_lossy = loss >= LOSSY_FROM and sum(map(bool, losses)) >= WINDOW - 1
    is_slow = len(answered) == WINDOW and max(ceilings) < SLOW_FROM * reference_bytes_per_s
    state: LinkState = "ok"
    if is_lossy or (link.state == "lossy" and loss >= LOSSY_UNTIL):
        state = "lossy"
    elif is_slow or (link.state == "slow" and min(ceilings) < SLOW_UNTIL * reference_bytes_per_s):
        state = "slow"
    return replace(
        link,
        state=state,
        latency_s=median(probe.latency_s for probe in answered),
        loss=round(loss, 4) if losses else None,
        bytes_per_s=round(median(probe.bytes_per_s for probe in answered)),
    )


def rank(previous: Sequence[T], links: Mapping[T, Link]) -> list[T]:
    """Order the keys of `links` from best to worst.

    Good links come first, then unmeasured, degraded and unreachable ones. Within a class, a link
    overtakes another in the `previous` order only if it is twice as fast.
    """
    ranking: list[T] = []
    for key in dict.fromkeys(key for key in (*previous, *links) if key in links):
        position = next(
            (index for index, other in enumerate(ranking) if _overtakes(links[key], links[other])),
            len(ranking),
        )
        ranking.insert(position, key)
    return ranking


def _overtakes(link: Link, other: Link) -> bool:
    own, others = (
        (one.state == "unreachable", one.is_degraded, one.bytes_per_s is None)
        for one in (link, other)
    )
    return own < others or (
        own == others and (link.bytes_per_s or 0) > OVERTAKE_RATIO * (other.bytes_per_s or 0)
    )
