"""An attached loop whose ranks make different numbers of steps ends in the plain bits."""

import pytest

from tests.rigs.attached import Job
from tests.rigs.loop_scripts import LOOPS, loop_results

pytestmark = [pytest.mark.long, pytest.mark.warm]


def command(where):
    return ["torchrun", "--nproc-per-node", 3, LOOPS / "uneven_inputs.py", where]


@pytest.mark.parametrize(
    ("where", "kills"),
    [
        ("around the loop", "step:7:1,step:13:2"),
        ("around a range", "step:5:0"),
        ("around a break", ""),
        ("in each epoch", "step:7:1,step:16:1"),
    ],
)
def test_a_loop_with_uneven_inputs_is_protected(tmp_path, where, kills):
    expected = loop_results(Job(tmp_path / "plain", command(where)).finish())
    job = Job(tmp_path / "job", command(where), attach=[], kills=kills).finish()
    assert loop_results(job) == expected and "warning" not in job.errors.lower()
    assert job.outcome["restarts"] == kills.count("step")

    again = Job(tmp_path / "job", command(where), attach=[], name="again").finish()
    assert loop_results(again) == expected and "already finished" in again.errors


def test_a_loop_that_other_code_follows_in_the_block_runs_as_the_plain_command(tmp_path):
    expected = loop_results(Job(tmp_path / "plain", command("around a call")).finish())
    job = Job(tmp_path / "job", command("around a call"), attach=[]).finish()
    assert loop_results(job) == expected
    assert job.errors.count("is not the last statement of its `Join` block") == 1


@pytest.mark.parametrize(
    ("kind", "more", "kills", "is_protected"),
    [
        ("independent", 2, "", False),
        ("federated", 1, "step:13:2", False),
        ("federated", 0, "step:7:1", True),
        ("sampled", 0, "", False),
        ("in step", 1, "step:7:1", True),
    ],
)
def test_ranks_with_their_own_steps_finish_as_in_the_plain_command(
    tmp_path, kind, more, kills, is_protected
):
    words = ["torchrun", "--nproc-per-node", 3, LOOPS / "local_steps.py", kind, more]
    expected = loop_results(Job(tmp_path / "plain", words).finish())
    job = Job(tmp_path / "job", words, attach=[], kills=kills).finish()
    assert loop_results(job) == expected and job.outcome["restarts"] == bool(kills)
    assert ("different numbers of steps" in job.errors) != is_protected
    assert "bug in unbroken" not in job.errors
    assert ("Resumed from step" in job.errors) == bool(kills)
