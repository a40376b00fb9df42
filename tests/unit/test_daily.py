"""The choice of `make test-daily`, and the time limit of each file."""

from types import SimpleNamespace

import pytest

from tests import daily
from tests.recording import Sampler


def test_each_file_is_chosen_by_what_it_adds_until_the_share_is_reached():
    record = {
        "large": set(range(10)),
        "within_large": set(range(9)),
        "other": set(range(8, 15)),
        "rare": {0, 15},
    }
    assert daily.choose(record, 0.9) == ["large", "other"]
    assert daily.choose(record, 1) == ["large", "other", "rare"]


def test_a_few_of_the_recorded_files_run_nearly_all_functions():
    record = daily.candidates()
    chosen = daily.choose(record)
    reached = set().union(*(record[test] for test in chosen))
    assert len(reached) >= daily.SHARE * len(set().union(*record.values()))
    assert 0 < len(chosen) < len(record) / 3


def test_only_a_file_that_has_used_its_time_skips_its_other_tests():
    sampler = Sampler(30)
    for file, seconds in (("slow", 20), ("quick", 20), ("slow", 20)):
        test = SimpleNamespace(location=(file,), duration=seconds)
        sampler.pytest_runtest_setup(test)
        sampler.pytest_runtest_logreport(test)
    sampler.pytest_runtest_setup(SimpleNamespace(location=("quick",)))
    with pytest.raises(pytest.skip.Exception, match="has used its time"):
        sampler.pytest_runtest_setup(SimpleNamespace(location=("slow",)))
