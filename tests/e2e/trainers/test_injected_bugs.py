"""A bug of unbroken on one of three ranks neither ends nor hangs an attached trainer, and changes
no bit (I23).
"""

import json

import pytest

from tests.rigs.attached import Job
from tests.scripts import own_faults

pytestmark = [
    pytest.mark.long,
    pytest.mark.warm,
    pytest.mark.usefixtures("runtime"),
]


def start(folder, stack, *words, is_attached=True):
    flags = ["--attach", folder / "run"] * is_attached + ["--nproc-per-node", 3]
    command = ["python", "-m", "unbroken", "run", *flags, "--max-restarts", 0]
    env = {"UNBROKEN_LOSE_AT_MOST": "2 steps"}
    return Job(folder, [*command, own_faults.__file__, stack, folder, *words], env=env)


def check_results(job, targets):
    lines = job.finish(timeout_s=280).output.splitlines()
    assert [json.loads(line) for line in lines if line.startswith('{"target"')] == [
        {"target": target, "equal": 3, "warnings": 1} for target in targets
    ]


@pytest.mark.parametrize("stack", own_faults.OWN)
def test_a_bug_in_each_hook_in_turn_leaves_the_plain_bits(tmp_path, stack):
    check_results(start(tmp_path, stack), own_faults.SHARED + own_faults.OWN[stack])


@pytest.mark.parametrize("stack", own_faults.OWN)
def test_a_bug_while_an_attached_run_is_created_leaves_the_plain_bits(tmp_path, stack):
    check_results(start(tmp_path, stack, "opening"), own_faults.OPENING)


def test_a_bug_stops_a_script_that_relies_on_our_callback(tmp_path):
    job = start(tmp_path, "trainer", is_attached=False).finish(5)
    assert "KeyError: 'injected'" in job.errors and "Training continues" not in job.errors
