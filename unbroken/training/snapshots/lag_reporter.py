"""Tell the user and the agent when this rank's memory snapshots or step records stay behind, and
when they have caught up.

For example, slow storage keeps all slots busy for a minute, so a failure would repeat more steps
than usual. The log and `unbroken status` then name the cause.
"""

from __future__ import annotations

from msgspec.structs import asdict

from unbroken.core.limits import MAX_REASON_CHARS
from unbroken.core.log import logger
from unbroken.core.ports import COST_CLOCK
from unbroken.core.protocol.lag import LAG, Lag, LagCause
from unbroken.training.connections import Connections

LAG_S = 30.0
LAG_STEPS = 3
"""A gap is reported once it has lasted this long, and this many steps."""


class _Gap:
    """The work since a kind of protection last succeeded."""

    def __init__(self, step: int, now_s: float) -> None:
        self.step = step
        self.began_s = now_s

    def is_long(self, step: int, now_s: float) -> bool:
        return now_s - self.began_s >= LAG_S and step - self.step >= LAG_STEPS


class LagReporter:
    """Reports one rank's lag to the agent whenever its cause changes. Uses no collectives."""

    def __init__(self, connections: Connections, step: int) -> None:
        self._connections = connections
        self._snapshots = self._records = _Gap(step, COST_CLOCK.monotonic())
        self._snapshot_lag: Lag | None = None
        self._sent: tuple[int, LagCause] | None = None
        self._logged: set[LagCause] = set()

    def review(
        self,
        step: int,
        generation: int,
        *,
        snapshot_step: int,
        obstacle: tuple[LagCause, str] | None,
        refusal: str,
    ) -> None:
        """Call at each boundary.

        Args:
            step: The step of this boundary.
            generation: The generation in progress.
            snapshot_step: The step of this rank's newest snapshot of any kind.
            obstacle: What keeps this rank from taking the next snapshot, if anything does.
            refusal: Why this boundary has no step record, or "".
        """
        now_s = COST_CLOCK.monotonic()
        is_long = self._snapshots.is_long(step, now_s)
        if snapshot_step > self._snapshots.step:
            self._snapshots = _Gap(snapshot_step, now_s)
            if not is_long:  # one snapshot between two long gaps has not caught up
                self._snapshot_lag = None
        elif is_long and obstacle is not None:
            self._snapshot_lag = self._lag(*obstacle)
            self._warn(self._snapshot_lag, step, now_s)

        if not refusal:
            self._records = _Gap(step, now_s)
        lag = self._snapshot_lag
        if lag is None and self._records.is_long(step, now_s):
            lag = self._lag("step_records", refusal)
        self._send(lag, generation)

    def _lag(self, cause: LagCause, reason: str) -> Lag:
        return Lag(
            rank=self._connections.exchange.rank,
            cause=cause,
            reason=reason[:MAX_REASON_CHARS].rstrip("."),
        )

    def _warn(self, lag: Lag, step: int, now_s: float) -> None:
        if lag.cause == "cost":  # the budget works as it should, and `status` shows the result
            return
        if lag.cause in self._logged or lag.rank != self._connections.nodes.first_rank:
            return
        self._logged.add(lag.cause)
        work = f"{step - self._snapshots.step} steps ({now_s - self._snapshots.began_s:.0f} s)"
        logger.warning(f"{lag}. The last {work} are in no snapshot.")

    def _send(self, lag: Lag | None, generation: int) -> None:
        state = None if lag is None else (generation, lag.cause)
        if state == self._sent or self._connections.link.lost is not None:
            return
        facts = {"rank": self._connections.exchange.rank} if lag is None else asdict(lag)
        # If the agent is gone, the next one has another generation, and is told then.
        self._connections.link.send_note(LAG, {"generation": generation, **facts})
        self._sent = state
