"""Quiet steps, combined and judged together, give what they would give one by one."""

import copy
import math
import random

import pytest
import torch

from tests.rigs.thread_exchange import all_ranks
from unbroken.core.codec.losses import all_loss_bits, loss_bits
from unbroken.core.order.ledger import UNKNOWN_UNIT
from unbroken.training.anomalies import Watch
from unbroken.training.collectives.flags import Flags
from unbroken.training.own_loops.quiet_steps import QuietStep, add_quiet_steps, gather_quiet_steps
from unbroken.training.own_loops.rank_step import MicroBatch, RankStep
from unbroken.training.own_loops.spike_detector import MIN_LOSS_RISE, Curve
from unbroken.training.own_loops.step_report import ReportGatherer, add_reports

CPU = torch.device("cpu")
ODD = (0.0, -0.0, 1e-45, 3e38, math.inf, -math.inf, math.nan)
FORMS = (
    torch.tensor,
    torch.tensor,
    lambda value: torch.tensor([[value]], dtype=torch.bfloat16),
    lambda value: torch.tensor(value, dtype=torch.float64),
    float,
    lambda value: None,
)


def random_step(dice):
    def loss():
        return (
            dice.choice(ODD) if dice.random() < 0.05 else dice.gauss(0, 10 ** dice.randint(-5, 5))
        )

    form = dice.choice(FORMS)
    units = [
        MicroBatch(UNKNOWN_UNIT, dice.randrange(9), form(loss())) for _ in range(dice.randrange(4))
    ]
    norm = None if dice.random() < 0.3 else torch.tensor(abs(loss()))
    return RankStep(units, dice.random() < 0.1, {}, norm)


def compared(total):
    norm = total.norm and pytest.approx(total.norm, rel=1e-6)
    return total.samples, loss_bits(total.loss_sum), total.num_losses, total.skipped, norm


@pytest.mark.parametrize("world_size", [1, 3])
@pytest.mark.parametrize("is_small", [True, False])
def test_a_quiet_step_gets_the_total_of_a_meeting(world_size, is_small):
    def act(exchange):
        exchange.add_up = lambda row: exchange.gather(row).view(world_size, -1).sum(0)
        dice = random.Random(exchange.rank)
        steps = [random_step(dice) for _ in range(60)]
        send = ReportGatherer() if is_small else add_reports
        reports = [step.report(CPU, Flags()) for step in steps]
        met = [
            send(exchange, *report, step.norm)()
            for report, step in zip(reports, steps, strict=True)
        ]
        combine = gather_quiet_steps if is_small else add_quiet_steps
        return met, combine(exchange, [QuietStep.of(step, CPU, 0.0) for step in steps])

    for met, quiet in all_ranks(world_size, act):
        assert [(*compared(total)[:4], total.norm) for total in quiet] == list(map(compared, met))
        assert {total.units for total in quiet} == {(UNKNOWN_UNIT,)}


def test_a_quiet_step_keeps_its_loss_when_the_script_overwrites_it():
    loss = torch.tensor(2.0)
    kept = QuietStep.of(RankStep([MicroBatch("", 1, loss)], False, {}), CPU, 0.0)
    loss.zero_()
    assert kept.own_loss() == 2.0


def windows(seed):
    """Yield the parts of a falling, noisy curve with rare spikes."""
    dice = random.Random(seed)
    noise = 10 ** dice.uniform(-3, -0.7)
    values = (
        (1 + 99 / (step + 20))
        * (1 + dice.gauss(0, noise))
        * (1 + (dice.random() < 0.005) * dice.random() * 3)
        for step in range(10_000)
    )
    for _ in range(20):
        yield [next(values) for _ in range(dice.randint(1, 60))]


@pytest.mark.parametrize("seed", range(20))
def test_steps_pass_together_only_if_none_is_a_spike(seed):
    curve, outcomes = Curve(MIN_LOSS_RISE), set()
    for values in windows(seed):
        together = copy.deepcopy(curve).if_calm(values, 4.0)
        has_spike = False
        for value in values:
            has_spike |= curve.judge(value, 4.0) is not None
            curve.add(value)
        assert together is None or (together == curve and not has_spike)
        outcomes.add(together is None)
    assert outcomes == {True, False}


@pytest.mark.parametrize("seed", range(20))
def test_steps_pass_together_only_if_none_is_high(seed):
    watch, num_passed = Watch(), 0
    for values in windows(seed):
        together = copy.deepcopy(watch)
        is_usual = together.is_usual(values)
        together.add_usual(values)
        was_high = [watch.diverges(value, 3) or bool(watch.high) for value in values]
        assert not is_usual or (together == watch and not any(was_high))
        num_passed += is_usual
    assert num_passed


def test_losses_get_the_same_bits_together_as_one_by_one():
    losses = [0.1, None, -0.0, float("inf"), float("nan"), -float("nan"), 5e-324]
    assert all_loss_bits(losses) == list(map(loss_bits, losses))
    assert all_loss_bits([]) == []
