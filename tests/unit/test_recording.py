"""The marks from which `make test-record` learns what a test has run."""

import os
import signal
import subprocess
import sys

import pytest

from tests import coverage_record
from tests.recording import instrument

MODULE = '''"""Its docstring stays."""
from __future__ import annotations
import os, signal
class Job:
    def train(self):
        """So does this one."""
        def step():
            os.kill(os.getpid(), signal.SIGKILL)
        return step
    def unused(self): ...
def start():
    print(__doc__, Job.train.__doc__, len(os.listdir("/proc/self/fd")), flush=True)
    Job().train()()
'''


@pytest.mark.long
def test_a_process_that_is_killed_leaves_its_marks_and_sees_nothing_of_them(tmp_path):
    (tmp_path / "product").mkdir()
    (tmp_path / "product/job.py").write_text(MODULE)
    command = [sys.executable, "-B", "-c", "from product import job; job.start()"]
    options = {"cwd": tmp_path, "env": os.environ | {"PYTEST_XDIST_WORKER": "gw7"}}
    plain = subprocess.run(command, stdout=subprocess.PIPE, **options)

    names = instrument(tmp_path / "product", tmp_path)
    marked = subprocess.run(command, stdout=subprocess.PIPE, **options)

    assert (marked.returncode, marked.stdout) == (-signal.SIGKILL, plain.stdout)
    marks = dict(zip(names, (tmp_path / "marks-gw7").read_bytes(), strict=True))
    assert marks == {"job.py:Job.train": 1, "job.py:Job.unused": 0, "job.py:start": 1}


def test_the_record_comes_back_as_it_was_saved(tmp_path):
    record = {"test_a.py": {"a.py:f", "b.py:C.g"}, "test_b.py": {"a.py:f"}, "test_c.py": set()}
    coverage_record.save(record, tmp_path / "record")
    assert coverage_record.load(tmp_path / "record") == record
