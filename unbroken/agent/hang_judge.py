"""The coordinator's side of hang detection: time a stall of the whole job, and raise the alarm.

Each node's `Watchdog` reports a `Stall` when its ranks have sent no heartbeat for a while. Once all
nodes have, `status` names the *late* ranks, which hold the others up. When the time limit of
`hang.py` has passed, an `Alarm` orders the watchdogs to end the workers.
"""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable
from typing import Any

from msgspec.structs import asdict, replace

from unbroken.agent.hang import Alarm, Stall, Timer, advance, is_timed, judge
from unbroken.core.journal.events import LINK_DOWN
from unbroken.core.journal.records import EventRecord
from unbroken.core.limits import HANG_PATIENCE, HEARTBEAT_S, LOOK_GAP
from unbroken.core.ports import Clock, unix_time
from unbroken.core.restarts.silence import LinkDown
from unbroken.diagnosis.hangs import Late

MAX_RANKS_ENDED = 64
"""Limit on the ranks that an alarm names."""

REMEMBER_S = 10.0
"""How long the late ranks of a stall are still reported after it has ended.

When a collective's timeout ends a stall, the launcher asks for the cause within this time.
"""

LOOK_S = 0.1
SECONDS_PER_RANK = 5e-5
"""A look visits every rank, so a larger job is judged less often."""


class HangJudge:
    """Combines all nodes' reports of late ranks, and declares a hang when the whole job has stalled
    for too long.

    The coordinator's event loop calls `look` at every turn. No other thread may use this object.

    Attributes:
        alarm: The order for the watchdogs, for as long as the hang lasts.
        restart_s: The launcher's estimate of the cost of going on without one node, or None if the
            job cannot do that.
    """

    def __init__(self, clock: Clock, stalls: Callable[[], Iterable[Stall | None]]) -> None:
        self.alarm: Alarm | None = None
        self.restart_s: float | None = None
        self._link_down: LinkDown | None = None
        self._clock = clock
        self._stalls = stalls
        self._timer: Timer | None = None
        self._late: Late | None = None
        self._late_s = 0.0
        self._step: int | None = None
        self._stepped_s: float | None = None
        self._looked_s = 0.0
        self._interval_s = LOOK_S
        self._num_alarms = 0
        self._slow = (-1, 0)  # the step of the last alarm, and how many there were at it in a row

    def facts(self) -> dict[str, Any]:
        """Return the Unix time of the last step, and who is `late` now or `was_late` a
        moment ago.
        """
        facts: dict[str, Any] = {"stepped_s": self._stepped_s}
        if self._late is not None and self._clock.monotonic() - self._late_s < REMEMBER_S:
            facts["was_late" if self._timer is None else "late"] = asdict(self._late)
        return facts

    def take_events(self) -> list[EventRecord]:
        """Return a journal event for a link that was down, once training has made another step."""
        down = self._link_down
        if down is None or self._step == down.after:
            return []
        self._link_down = None
        return [] if self._step is None else [LINK_DOWN.record(self._step, asdict(down))]

    def look(self, step: int | None) -> None:
        """Note the last step that this generation has applied, and judge the nodes' reports if that
        is due.
        """
        if step is not None and step != self._step:
            self._stepped_s = unix_time(self._clock)
        self._step = step
        now_s = self._clock.monotonic()
        since_s = now_s - self._looked_s
        if since_s < self._interval_s:
            return
        self._looked_s = now_s
        try:
            self._judge(min(since_s, LOOK_GAP * max(HEARTBEAT_S, self._interval_s)))
        except Exception:  # noqa: BLE001
            # The agent holds the snapshots, and must outlive a fault of the watchdog (I9).
            traceback.print_exc()

    def _judge(self, since_s: float) -> None:
        """Judge the job, `since_s` after the last time. It is not stalled unless all nodes are."""
        stalls: list[Stall] = []
        for stall in self._stalls():
            if stall is None:
                stalls.clear()
                break
            if stall.ranks:
                stalls.append(stall)
        if not is_timed(stalls):
            self._timer = self.alarm = None
            return
        self._interval_s = max(LOOK_S, SECONDS_PER_RANK * stalls[0].world_size)
        timer = advance(self._timer, stalls, since_s)
        if self._timer is not None and timer.marks != self._timer.marks:
            self.alarm = None
        self._timer = timer
        step = min(stall.step for stall in stalls)
        earlier_alarms = self._slow[1] if step == self._slow[0] else 0
        is_behind_hang = step < self._slow[0] and any(
            one.is_warming_up for stall in stalls for one in stall.ranks
        )
        # Each alarm at this step multiplies a learned limit by HANG_PATIENCE. A restart that is
        # still warming up, at a step before the one that hung, gets that factor once.
        patience = HANG_PATIENCE ** max(earlier_alarms, is_behind_hang)
        judgement = judge(stalls, timer, patience, self.restart_s)
        if judgement.link and self._step is not None:
            seconds = round(timer.stalled_s, 1)
            self._link_down = LinkDown(link=judgement.link, seconds=seconds, after=self._step)
        diagnosis = judgement.diagnosis
        self._late = Late.of(diagnosis, timer.stalled_s)
        self._late_s = self._looked_s
        if judgement.is_overdue and self.alarm is None:
            self._num_alarms += 1
            self._slow = step, earlier_alarms + 1
            named = replace(diagnosis, ranks=diagnosis.ranks[:MAX_RANKS_ENDED])
            self.alarm = Alarm(
                number=self._num_alarms, step=step, seconds=timer.stalled_s, diagnosis=named
            )
