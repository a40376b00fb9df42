"""After a restore, freed gradients stay in the heap. Runs in its own process, because the allocator's settings are permanent."""

import platform
import subprocess
import sys

import pytest

SCRIPT = """
import resource, torch
from unbroken.state.tree import flatten
from unbroken.training.recovery.heap import keep_heap

keep_heap(flatten([torch.empty(1 << 20) for _ in range(64)], "/p", kind="parameter"))
for step in range(4):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    gradients = [torch.ones(1 << 20) for _ in range(40)]
    del gradients
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="tunes glibc")
def test_a_later_step_takes_few_page_faults():
    faults = int(subprocess.run([sys.executable, "-c", SCRIPT], capture_output=True, check=True, timeout=120).stdout)
    assert faults < 40 * 1024 / 4, "a quarter of the gradients' pages"
