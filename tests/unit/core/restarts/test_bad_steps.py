"""Which steps qualify for skipping."""

from unbroken.core.restarts.bad_steps import Skip, StepError, refusal, repeated


def error(generation, text="OSError: image 7 is truncated", step=4, rank=1):
    return StepError(step=step, generation=generation, rank=rank, error=text)


def skips(*steps, **more):
    return [Skip(first=step, last=step, reason="", **more) for step in steps]


def test_a_step_must_fail_in_the_same_way_in_two_generations():
    assert repeated([error(0), error(0, rank=2)], []) is None
    assert repeated([error(0), error(1, step=5)], []) is None
    assert repeated([error(0), error(1, "KeyError: 'x'")], []) is None
    found = repeated(
        [
            error(0, "OutOfMemoryError: 71 GiB in use"),
            error(3, "OutOfMemoryError: 73 GiB in use", rank=2),
        ],
        [],
    )
    assert (found.first, found.last, found.ranks) == (4, 4, (1, 2))
    assert repeated([error(0), error(1)], skips(4)) is None


def test_the_limit_and_a_row_of_skips_stop_further_ones_and_spikes_do_not_count():
    assert "skip_bad_steps=N" in refusal([], 9, 0)
    assert "used up" in refusal(skips(2, 5), 9, 2)
    assert "not in the data" in refusal(skips(6, 7, 8), 9, 100)
    assert refusal(skips(5, 7, 8), 9, 100) == refusal(skips(6, 7, 8, is_spike=True), 9, 1) == ""
