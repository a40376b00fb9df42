"""The stored form of what the launchers of a job with a budget have counted."""

from pathlib import Path

from tests.rigs.memory_tier import MemoryTier
from unbroken.planner.quantities import Money
from unbroken.reporting.spending import Spending, read_spending


def test_a_stored_spending_stays_readable():
    tier = MemoryTier()
    tier.create(".spending/000000000001", [Path(__file__).with_name("spending.json").read_bytes()])
    assert read_spending(tier) == Spending(
        time_s=1_750_000_000,
        hours=40.5,
        spare_hours=8,
        price=Money(2.5, "EUR"),
        budget=100,
        is_alerted=True,
        is_stopped=True,
    )
