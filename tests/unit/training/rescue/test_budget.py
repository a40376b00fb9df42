"""What steps of different lengths spend on their records, on a virtual clock."""

from types import SimpleNamespace

import pytest

from tests.rigs.agent_end import HandClock
from unbroken.training.rescue.budget import ALLOWANCE_S, RECORD_SHARE, REPORT_S, TRIAL_STEPS, Budget


def test_records_pause_while_they_cost_more_than_their_share():
    clock = SimpleNamespace(now_s=0.0)
    budget, spent_s, charged_s = (
        Budget(SimpleNamespace(monotonic=lambda: clock.now_s)),
        0.0,
        0.0,
    )

    def step(step_s, record_s):
        nonlocal spent_s, charged_s
        clock.now_s += step_s
        is_recorded = budget.allows()
        budget.spend(record_s * is_recorded)
        spent_s, charged_s = spent_s + record_s * is_recorded, charged_s + budget.take_charge()
        return is_recorded

    assert all(step(1.0, 0.002) for _ in range(5000))
    assert all(step(1.0, 0.009) for _ in range(100))  # beyond their share, within the allowance
    assert charged_s == pytest.approx(spent_s + 5100 * REPORT_S)
    recorded = [step(0.1, 0.01) for _ in range(20_000)]
    assert recorded[:180] == [True] * 180 and 0.05 < sum(recorded) / len(recorded) < 0.1
    assert spent_s <= ALLOWANCE_S + RECORD_SHARE * clock.now_s


def recorded(steps_s, record_s, has_replicas=False):
    clock, found = HandClock(), []
    budget = Budget(clock)
    budget.has_replicas = has_replicas
    for number, step_s in enumerate(steps_s):
        clock.sleep(step_s)
        budget.stepped()
        if not budget.are_steps_short:
            assert budget.allows(), "a pause is reported to the user"
            budget.spend(record_s)
            found.append(number)
        assert bool(budget.take_charge()) != budget.are_steps_short
    return found


@pytest.mark.parametrize(
    ("record_s", "count"), [(0.003, 22), (0.06, TRIAL_STEPS), (0.3, 7), (0.0005, 5000)]
)
def test_short_steps_that_cannot_pay_for_records_leave_the_budget_to_snapshots(record_s, count):
    assert recorded([0.1] * 5000, record_s) == list(range(count))


@pytest.mark.parametrize(
    ("step_s", "has_replicas", "is_recorded"),
    [(0.4, True, True), (0.4, False, False), (0.2, True, False)],
)
def test_replicas_buy_their_records_with_a_larger_share(step_s, has_replicas, is_recorded):
    assert (len(recorded([step_s] * 5000, 0.018 * step_s, has_replicas)) == 5000) == is_recorded


@pytest.mark.parametrize(("record_s", "count"), [(0.007, 32), (0.06, 25), (0.1, 21)])
def test_replicas_keep_their_records_for_longer_before_their_steps_count_as_short(record_s, count):
    assert recorded([0.1] * 5000, record_s, has_replicas=True) == list(range(count))


def test_records_return_with_long_steps_but_not_for_one_evaluation():
    steps_s = [0.1] * 200 + [30] + [0.1] * 99 + [2] * 50
    assert recorded(steps_s, 0.007)[TRIAL_STEPS:] == list(range(304, 350))
