"""What the guard says about a step whose loss is bad; what it does is in
tests/e2e/run/test_anomalies.py.
"""

from __future__ import annotations

import math

from tests.rigs.thread_exchange import all_ranks
from unbroken.core.codec.losses import bits
from unbroken.training.run_loop.anomaly_guard import _whose
from unbroken.training.run_loop.step.facts import RankFacts, UnitFacts, share_facts
from unbroken.training.run_loop.step.reduce import Reduced


def unit(number: int, weight: int, loss: str) -> UnitFacts:
    return UnitFacts(number, "0" * 32, weight, loss, weight)


def reduced(facts: list[RankFacts]) -> Reduced:
    return Reduced(
        all_ranks(len(facts), lambda exchange: share_facts(exchange, facts[exchange.rank], 2))[0]
    )


def test_the_unit_and_its_rank_are_named_and_losses_that_nobody_told_are_none() -> None:
    facts = [
        RankFacts((unit(0, 0, ""), unit(1, 5, bits(1.0)))),
        RankFacts((unit(2, 3, bits(math.nan)), unit(3, 0, bits(math.nan)))),
    ]
    assert _whose(reduced(facts)) == " (that of unit 2 on rank 1 is nan)"
    untold = [RankFacts((unit(0, 4, ""), unit(1, 5, bits(1.0))))]
    assert _whose(reduced(untold)) == "" and reduced(untold).loss is None
