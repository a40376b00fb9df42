"""Print the few end-to-end files that run nearly all recorded functions: `make test-daily`.

The choice follows `tests/coverage_record.py`, so it changes when the record does. Running a
function does not find every fault in it, and a release still needs `make test-all`.
"""

from tests import coverage_record
from tests.rigs.paths import ROOT

SHARE = 0.95


def choose(record, share=SHARE):
    """Return files that together run `share` of the record's functions.

    Each one adds the most functions to those before it.
    """
    missing = set().union(*record.values())
    may_miss = (1 - share) * len(missing)
    chosen = []
    while len(missing) > may_miss:
        chosen.append(max(sorted(record), key=lambda test: len(record[test] & missing)))
        missing -= record[chosen[-1]]
    return chosen


def candidates():
    """Return the record of the end-to-end files, except those that `make test-cuda` runs."""
    return {
        test: functions
        for test, functions in coverage_record.load().items()
        if test.startswith("tests/e2e/")
        and not test.startswith("tests/e2e/cuda/")
        and (ROOT / test).exists()
    }


if __name__ == "__main__":
    print(*choose(candidates()), sep="\n")
