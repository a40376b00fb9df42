"""A real run, its agent and its launcher together: what the launcher learns of the run, and what
the run learns of the launcher.
"""

import contextlib
import signal

import pytest
import torch

from tests.rigs.journals import journal
from tests.rigs.simulated_job import simulated
from tests.rigs.simulated_training import STEPS, committing_script
from tests.rigs.tiny_run import bits_of, commits, end_agent, loss_of, open_run

pytestmark = pytest.mark.usefixtures("runtime")


def kill_at(*steps):
    return lambda worker, step: (
        -signal.SIGKILL * (steps[worker.attempt : worker.attempt + 1] == (step,))
    )


def failures(job):
    return [(failure.step, failure.committed) for failure in job.launchers["a"].launcher.history]


def test_I13_new_commits_refill_the_budget_and_each_recovery_is_in_the_journal(tmp_path, directory):
    with simulated(
        tmp_path, committing_script(directory, kill_at(2, 3)), "--max-restarts 1"
    ) as job:
        assert job.finish().exit_code == 0
    assert failures(job) == [(2, 1), (3, 2)]
    recoveries = [record for record in journal(directory) if record.get("name") == "recovery"]
    assert [(one["facts"]["attempt"], one["facts"]["signals"]) for one in recoveries] == [
        (n, {"0": "SIGKILL"}) for n in (1, 2)
    ]

    torch.manual_seed(0)
    whole = open_run(tmp_path / "whole", total_steps=STEPS)
    for batch in whole:
        for micro in batch:
            micro.backward(loss_of(whole.model, micro))
        whole.step()
    assert bits_of(job.workers[-1].run.model) == bits_of(whole.model)


def raise_at(at, error):
    def fault(worker, step):
        if step == at:
            raise error

    return fault


def test_the_same_step_and_error_three_times_stops_and_names_both(tmp_path, directory):
    with simulated(
        tmp_path, committing_script(directory, raise_at(2, ValueError("bad batch"))), ""
    ) as job:
        end = job.finish()
    assert (end.exit_code, failures(job)) == (5, [(2, 1)] * 3)
    assert (
        "step 2 failed 3 times with the same error" in end.reason
        and "ValueError: bad batch" in end.reason
    )


def test_a_mistake_in_the_first_step_is_not_tried_again(tmp_path, directory):
    with simulated(
        tmp_path, committing_script(directory, raise_at(1, NameError("no_such_name"))), ""
    ) as job:
        end = job.finish()
    assert (end.exit_code, len(job.workers)) == (
        1,
        1,
    ) and "no step was done yet, and a restart cannot fix that" in end.reason


def test_a_second_run_of_the_script_that_gets_on_is_not_given_up(tmp_path, directory):
    def script(worker):
        yield from committing_script(tmp_path / "first", steps=1)(worker)
        return (yield from committing_script(directory, kill_at(1, 2, 3))(worker))

    with simulated(tmp_path, script, "") as job:
        assert job.finish().exit_code == 0
    assert [(failure.run, failure.step) for failure in job.launchers["a"].launcher.history] == [
        (f"{directory}@main", n) for n in (1, 2, 3)
    ]


def test_I10_a_restart_does_not_start_afresh_in_another_folder(tmp_path, directory):
    script = committing_script(
        lambda worker: tmp_path / "elsewhere" if worker.attempt else directory, kill_at(2)
    )
    with simulated(tmp_path, script, "") as job:
        assert job.finish().exit_code == 3
    end_agent(tmp_path / "elsewhere")
    assert commits(directory)[-1].step == 1 and not (tmp_path / "elsewhere" / "run.json").exists()


def test_a_stop_signal_that_the_script_has_consumed_still_ends_the_run(tmp_path, directory):
    def script(worker):
        worker.handles_signals = True
        while not worker.signals:
            yield
        with contextlib.suppress(SystemExit):
            yield from committing_script(directory)(worker)

    with simulated(tmp_path, script, "") as job:
        job.launchers["a"].signal(signal.SIGTERM)
        assert job.finish().exit_code == 0
    assert [record["step"] for record in journal(directory) if record.get("name") == "stopped"] == [
        0
    ]
