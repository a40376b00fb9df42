"""Freed gradients stay in the heap.

The measurement has its own process, because the allocator's settings are permanent.
"""

import platform
import subprocess
import sys

import pytest

from tests.rigs.tiny_run import end_agent, train
from unbroken.training.session import restore

SCRIPT = """
import resource, torch
from unbroken.state.tree import flatten
from unbroken.training.session.heap import keep_heap

keep_heap(flatten([torch.empty(1 << 20) for _ in range(64)], "/p", kind="parameter"))
for step in range(4):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    gradients = [torch.ones(1 << 20) for _ in range(40)]
    del gradients
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.long
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="tunes glibc")
def test_a_later_step_takes_few_page_faults():
    faults = int(
        subprocess.run(
            [sys.executable, "-c", SCRIPT], capture_output=True, check=True, timeout=120
        ).stdout
    )
    assert faults < 40 * 1024 / 4, "a quarter of the gradients' pages"


def test_new_and_resumed_runs_both_tune_the_allocator(tmp_path, monkeypatch):
    kinds = []
    monkeypatch.setattr(
        restore, "keep_heap", lambda items: kinds.append({item.piece.kind for item in items})
    )
    for steps in (1, 2):
        train(tmp_path / "run", steps)
    end_agent(tmp_path / "run")
    assert ["parameter" in found for found in kinds] == [True, True]
