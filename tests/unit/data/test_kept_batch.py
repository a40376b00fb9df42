"""The decision which batch to keep, and the dealing of planned micro-batches to other ranks."""

from itertools import product

import pytest

from unbroken.data.kept_batch import DealtBatchSampler, KeptBatch, StepSplit
from unbroken.data.split import SplitChange

PLAN = StepSplit(batch=2, accumulation=8, ranks=4)


@pytest.mark.parametrize(
    ("given", "is_kept"),
    [
        ((2, 8, 3), True),
        ((2, 8, 16), True),
        ((2, 32 // 3, 3), True),
        ((2, 16, 2), False),
        ((4, 8, 2), False),
        ((2, 4, 4), False),
    ],
)
def test_the_plan_is_kept_unless_the_script_asks_for_another_split(given, is_kept):
    given = StepSplit(*given)
    assert KeptBatch.choose(PLAN, given).plan == (PLAN if is_kept else given)
    assert KeptBatch.choose(None, given).plan == given


def test_each_planned_batch_counts_once_in_its_step_with_its_weight():
    for planned, ranks, accumulation, length in product(
        range(1, 6), range(1, 8), range(1, 4), (1, 6, 7)
    ):
        kept = KeptBatch(StepSplit(1, accumulation, planned), ranks, can_deal=True)
        counted = []
        for rank in range(ranks):
            sampler = DealtBatchSampler(
                [],
                kept,
                rank,
                length,
                lambda sources: [product([source], range(9)) for source in sources],
            )
            batches = list(sampler)
            assert len(batches) == len(sampler)
            for number, (source, index) in enumerate(batches):
                assert index // accumulation == number // kept.accumulation
                if weight := sampler.weight(number):
                    assert weight / ranks == pytest.approx(1 / planned)
                    counted.append((source, index))
        assert sorted(counted) == list(product(range(planned), range(length)))


def test_only_a_loader_that_cannot_be_dealt_limits_the_world_sizes():
    plan = StepSplit(batch=2, accumulation=3, ranks=4)
    assert KeptBatch(plan, 4).world_sizes(8) == (2, 4, 6, 8, 12, 24)
    assert KeptBatch(plan, 4, can_deal=True).world_sizes(8) == ()


def test_a_loop_whose_batch_follows_the_ranks_gets_a_warning():
    before = {"batch": 6, "world_size": 4}
    assert (
        "0.75 times as large" in SplitChange(before, {"batch": 6, "world_size": 3}).batch_warning()
    )
    assert (
        "0.75 times as large" in SplitChange({"world_size": 4}, {"world_size": 3}).batch_warning()
    )
    assert not SplitChange(before, {"batch": 8, "world_size": 3}).batch_warning()
