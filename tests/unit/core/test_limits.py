"""I12: the timeouts form one ladder, and a wrong one is named."""

from __future__ import annotations

import itertools

import pytest

from unbroken.core.limits import (
    COLLECTIVE_TIMEOUT_S,
    CONNECT_TIMEOUT_S,
    DUMP_WAIT_S,
    EXIT_TIMEOUT_S,
    GRACE_S,
    HANG_FLOOR_S,
    HEARTBEAT_S,
    LEAVE_WAIT_S,
    MIN_HANG_TIMEOUT_S,
    PERSIST_TIMEOUT_S,
    REPLACE_WAIT_S,
    REPLY_TIMEOUT_S,
    SLOT_WAIT_S,
    STEP_TIMEOUT_S,
    TASK_NEWS_S,
    VERDICT_TIMEOUT_S,
)

LADDER = (
    ("heartbeat", HEARTBEAT_S),
    ("collective", COLLECTIVE_TIMEOUT_S),
    ("quorum", COLLECTIVE_TIMEOUT_S + VERDICT_TIMEOUT_S),
    ("step", STEP_TIMEOUT_S),
)
"""Default seconds from a stall until each level reacts.

Each level must expire before the next (I12).

heartbeat: the agent has checked. collective: waiting ranks get an error. quorum: all ranks have
voted on the step, or the missing ones are known. step: the watchdog ends the group. With learned
step times the watchdog acts sooner on a stalled rank, which cannot vote anyway. Restart and
scheduler limits are not covered.
"""

ORDERS = (
    ("SLOT_WAIT_S", SLOT_WAIT_S, "LEAVE_WAIT_S", LEAVE_WAIT_S),
    ("LEAVE_WAIT_S", LEAVE_WAIT_S, "HANG_FLOOR_S", HANG_FLOOR_S),
    ("REPLACE_WAIT_S", REPLACE_WAIT_S, "VERDICT_TIMEOUT_S", VERDICT_TIMEOUT_S),
    ("VERDICT_TIMEOUT_S", VERDICT_TIMEOUT_S, "REPLY_TIMEOUT_S", REPLY_TIMEOUT_S),
    ("CONNECT_TIMEOUT_S", CONNECT_TIMEOUT_S, "REPLY_TIMEOUT_S", REPLY_TIMEOUT_S),
    ("TASK_NEWS_S", TASK_NEWS_S, "REPLY_TIMEOUT_S", REPLY_TIMEOUT_S),
    ("REPLY_TIMEOUT_S", REPLY_TIMEOUT_S, "COLLECTIVE_TIMEOUT_S", COLLECTIVE_TIMEOUT_S),
    ("DUMP_WAIT_S", DUMP_WAIT_S, "MIN_HANG_TIMEOUT_S", MIN_HANG_TIMEOUT_S),
    ("EXIT_TIMEOUT_S", EXIT_TIMEOUT_S, "PERSIST_TIMEOUT_S", PERSIST_TIMEOUT_S),
)
"""Other nested timeouts: a caller must wait longer than the operation it waits for."""


NAMES = ["heartbeat", "collective", "quorum", "step", "restart", "scheduler"]


def ladder_faults(ladder=LADDER, orders=ORDERS):
    """Describe the timeouts that are out of order (I12)."""
    pairs = [(*low, *high) for low, high in itertools.pairwise(ladder)]
    return [
        f"{low} waits {low_s:g} s and must be shorter than {high}, which waits {high_s:g} s"
        for low, low_s, high, high_s in (*pairs, *orders)
        if not 0 < low_s < high_s
    ]


def test_I12_the_timeouts_form_one_ladder() -> None:
    assert ladder_faults() == []
    names = [name for name, _ in LADDER]
    assert names == NAMES[: len(names)], (
        "levels are in the order of the invariant; none is left out in between"
    )
    assert len(names) >= 4


def test_I12_the_ladder_is_made_of_the_limits_that_are_waited_for() -> None:
    assert dict(LADDER) == {
        "heartbeat": HEARTBEAT_S,
        "collective": COLLECTIVE_TIMEOUT_S,
        "quorum": COLLECTIVE_TIMEOUT_S + VERDICT_TIMEOUT_S,
        "step": STEP_TIMEOUT_S,
    }
    assert HEARTBEAT_S < HANG_FLOOR_S < COLLECTIVE_TIMEOUT_S
    assert MIN_HANG_TIMEOUT_S <= HANG_FLOOR_S
    assert GRACE_S <= HANG_FLOOR_S, (
        "who was asked to end is killed by the launcher, not taken for a hang"
    )


@pytest.mark.parametrize("place", range(len(LADDER) - 1))
def test_I12_a_level_that_acts_too_early_is_named(place: int) -> None:
    wrong = list(LADDER)
    wrong[place + 1] = (wrong[place + 1][0], wrong[place][1])
    (fault, *_) = ladder_faults(wrong)
    assert fault.startswith(f"{LADDER[place][0]} waits ")
    assert f"must be shorter than {LADDER[place + 1][0]}" in fault


def test_I12_a_wait_that_contains_another_is_checked_too() -> None:
    low, low_s, high, _ = ORDERS[0]
    assert ladder_faults(LADDER, [(low, low_s, high, low_s)]) == [
        f"{low} waits {low_s:g} s and must be shorter than {high}, which waits {low_s:g} s"
    ]
    assert ladder_faults([("a", 0.0), ("b", 1.0)], []) != [], "no wait is nothing"
