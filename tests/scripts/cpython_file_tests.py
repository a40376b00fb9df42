"""Run CPython's own tests of files, and write each outcome to `outcomes.json` in a folder.

Usage: cpython_file_tests.py FOLDER [PHASE]. Without a phase, the hooks are not installed.
"""

import contextlib
import json
import os
import sys
import unittest
from pathlib import Path

from tests.rigs.phases import process_in
from tests.rigs.recorded import RecordedJob
from unbroken.patching.phase import ProcessPhase

MODULES = ["os", "shutil", "pathlib", "tempfile", "file", "fileio"]
IO_CLASSES = ["CIOTest", "PyIOTest", "CMiscIOTest", "CTextIOWrapperTest"]
SLOW = ("test_daemon_threads_shutdown", "test_large_file_ops", "test_threads")


def cases(suite):
    for one in suite:
        yield from cases(one) if isinstance(one, unittest.TestSuite) else [one]


def fill_gaps_in_descriptors():
    highest = max(map(int, os.listdir("/proc/self/fd")))
    while os.open(os.devnull, os.O_RDONLY) < highest:
        pass


def outcomes():
    """The modules are imported here, as a job would import them: after the hooks."""
    from test import support, test_io

    support.use_resources = []
    loader = unittest.TestLoader()
    tests = list(cases(loader.loadTestsFromNames([f"test.test_{name}" for name in MODULES])))
    # Only its `load_tests` tells each class which implementation it tests.
    of_io = cases(loader.loadTestsFromModule(test_io))
    tests += [test for test in of_io if type(test).__name__ in IO_CLASSES]
    tests = [test for test in tests if not test.id().rpartition(".")[2].startswith(SLOW)]
    # These skip themselves unless the next descriptors are free, so they come first.
    tests.sort(key=lambda test: "closerange" not in test.id())
    fill_gaps_in_descriptors()
    found = {test.id(): "passed" for test in tests}
    result = unittest.TestResult()
    unittest.TestSuite(tests).run(result)
    found |= {test.id(): "skipped" for test, _ in result.skipped}
    for test, text in result.failures + result.errors:
        found[test.id()] = "failed"
        print(test.id(), text, sep="\n")
    return found


def main(folder, phase=""):
    (folder / "project").mkdir()
    os.chdir(folder / "project")
    job = RecordedJob(folder)
    with process_in(job, ProcessPhase[phase]) if phase else contextlib.nullcontext():
        found = outcomes()
        assert not phase or not job.record._part.is_off
    (folder / "outcomes.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main(Path(sys.argv[1]), *sys.argv[2:])
