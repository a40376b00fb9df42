"""Which values of a restart count as logged already."""

import pytest

from unbroken.worker.attach.logged_values import LoggedValues


def after_restart(values, resumed_at, killed_at, noise=0):
    logged = LoggedValues()
    for entry in values[:killed_at]:
        logged.add(*entry)
    again = [(series, step, value + noise) for series, step, value in values[resumed_at:]]
    return values[:killed_at] + [entry for entry in again if not logged.is_repeat(*entry)]


@pytest.mark.parametrize(("resumed_at", "killed_at"), [(0, 3), (2, 8), (9, 13), (12, 19), (20, 20)])
def test_a_script_that_counts_from_0_in_each_epoch_loses_no_value(resumed_at, killed_at):
    values = [
        entry
        for step in range(16)
        for entry in (("loss", step % 4, 1 / (step + 1)), ("rate", step % 4, 0.1))
    ]
    assert after_restart(values, resumed_at, killed_at) == values


def test_a_repeated_step_is_logged_once_although_noise_has_changed_it():
    values = [("loss", step, 1.0) for step in range(9)]
    assert [step for _, step, _ in after_restart(values, 2, 6, noise=1e-6)] == list(range(9))
