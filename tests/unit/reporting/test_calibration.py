"""The simulator and the plan, calibrated on runs whose every second is known."""

from __future__ import annotations

import json
import random
from pathlib import Path

import pytest
from typer.testing import CliRunner

from tests.rigs.timed_run import TimedRun
from unbroken.cli.app import app
from unbroken.reporting.calibration import calibrate


def printed(*arguments: object) -> dict:
    result = CliRunner().invoke(app, [*map(str, arguments), "--json"])
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def train(run: TimedRun, steps: int, *, snapshot_every: int, stall_s: float) -> None:
    """Every fourth snapshot is a checkpoint."""
    for _ in range(steps):
        run.train(1)
        if run.step % snapshot_every == 0:
            run.snapshot(stall_s)
        if run.step % (4 * snapshot_every) == 0:
            run.commit()


@pytest.fixture
def metered(tmp_path: Path) -> Path:
    """A run without failures. Its meter has 10 % of the time, and its stalls have 2 %."""
    run = TimedRun(tmp_path, ranks=1)
    run.start()
    train(run, 201, snapshot_every=5, stall_s=0.1)
    run.event("overhead", seconds=20.5, of_s=205.0)
    return tmp_path


def test_the_twin_takes_the_intervals_and_the_meter(metered: Path) -> None:
    twin = printed("simulate", "--from", metered, "--explain")
    inputs = {one["name"]: one["value"] for one in twin["inputs"] if one["source"] == "measured"}
    assert inputs["interval_s"] / inputs["step_s"] == pytest.approx(20)
    assert inputs["snapshot_s"] / inputs["step_s"] == pytest.approx(5, abs=0.1)
    assert 1 - twin["ettr"] == pytest.approx(0.1, abs=0.002)
    assert twin["lost_s"]["snapshot"] / twin["wall_s"] == pytest.approx(0.02, abs=0.002)


def test_the_plan_forecasts_the_run_as_it_is_and_still_chooses_an_interval(metered: Path) -> None:
    plan = printed("plan", "--from", metered, "--set", "failure_rate=0")
    strategies = {one["name"]: one for one in plan["strategies"]}
    assert 1 - plan["current"]["ettr"] == pytest.approx(0.1, abs=0.002)
    assert strategies["barrier"]["interval_s"] > 10 * plan["current"]["interval_s"]
    assert strategies["full"]["ettr"] > 0.99, "a job without unbroken has no such overhead"
    assert printed("plan", "--gpus", 8)["current"] is None


def test_a_given_interval_replaces_the_measured_one(metered: Path) -> None:
    twin = printed("simulate", "--from", metered, "--set", "interval_s=10min")
    assert twin["interval_s"] == pytest.approx(600, abs=1)


@pytest.mark.parametrize(("snapshot_every", "restart_s"), [(2, 1), (2, 40), (20, 10)])
def test_calibrated_on_one_half_the_twin_forecasts_the_other(
    tmp_path: Path, snapshot_every: int, restart_s: float
) -> None:
    run, chance = TimedRun(tmp_path, ranks=1), random.Random(0)

    def half() -> dict:
        for _ in range(12):
            train(run, chance.randrange(60, 100), snapshot_every=snapshot_every, stall_s=0.2)
            run.train(1, step_s=4)
            run.start(run.step - run.step % snapshot_every, after_s=restart_s, killed=True)
        return printed("report", tmp_path)

    run.start()
    first = half()
    twin = printed("simulate", "--from", tmp_path, "--days", 1)
    whole = half()
    second = (whole["productive_s"] - first["productive_s"]) / (whole["wall_s"] - first["wall_s"])
    assert twin["ettr"] == pytest.approx(second, abs=0.03)


def test_a_run_without_snapshots_gives_no_intervals(tmp_path: Path) -> None:
    run = TimedRun(tmp_path)
    run.start()
    run.train(5)
    assert not {"interval_s", "snapshot_s"} & calibrate(run.repository).keys()


@pytest.mark.parametrize("write_s", [0, 500])
def test_a_run_without_a_checkpoint_keeps_its_snapshots(tmp_path: Path, write_s: float) -> None:
    """Each restart begins the checkpoint interval anew, so frequent failures leave none."""
    run = TimedRun(tmp_path, ranks=1)
    run.start()
    for _ in range(3):
        for _ in range(2):
            run.train(20)
            run.snapshot(0.01)
        run.train(9)
        run.start(run.step - 9, after_s=1, killed=True)
    inputs = ["--set", "operator_s=0", "--set", f"write_s={write_s}"]
    twin = printed("simulate", "--from", tmp_path, "--days", 0.1, *inputs)
    assert twin["lost_s"]["recomputed"] / twin["failures"] == pytest.approx(10, abs=2)
