"""The main job as a user runs it: `unbroken demo --json`."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from unbroken.checkpoint.certificate.certify import certify
from unbroken.cli.demo.plan import plan_faults
from unbroken.cli.demo.story import PHASES, read_accounts
from unbroken.core.launch.faults import read_strikes
from unbroken.health.drains import read_drains
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier
from unbroken.training.rescue.rescuer import TOO_SHORT

pytestmark = pytest.mark.long


def run_demo(folder: Path, seed: int, ranks: int) -> dict[str, Any]:
    """Run one demo, check everything that it promises, and return its JSON."""
    command = [
        sys.executable,
        "-m",
        "unbroken",
        "demo",
        "--json",
        "--dir",
        str(folder),
        "--seed",
        str(seed),
        "--ranks",
        str(ranks),
    ]
    environment = os.environ | {"OMP_NUM_THREADS": "1"}
    done = subprocess.run(
        command, capture_output=True, text=True, timeout=600, env=environment, check=False
    )
    assert done.returncode == 0, f"{done.stdout[-2000:]}\n{done.stderr[-6000:]}"
    result: dict[str, Any] = json.loads(done.stdout.splitlines()[-1])
    plan = plan_faults(seed, ranks)
    assert (result["certified"], result["grade"], result["fell_back"]) == (True, "exact", True)
    assert result["losses_equal"] and result["state_root_equal"] and result["samples_exactly_once"]
    assert result["kills"] == 3
    assert result["steps_lost_total"] > 0
    # The flip costs a rollback and then a restart, and the broken GPU two restarts.
    assert result["world_sizes"] == [ranks] * (1 + len(result["faults"]) + 2)
    assert result["problems"] == []
    assert Path(result["report"]).read_text().startswith("<!doctype html>")
    for spread in (result["capture_s"], result["stall_s"]):
        assert spread["n"] >= 8
        assert 0 < spread["median"] <= spread["max"]
    assert [recovery["at"] for recovery in result["recovery_s"]] == [plan.kill.at, "node", "power"]
    for recovery in result["recovery_s"]:
        phases = [recovery[f"{name}_s"] for name in PHASES]
        assert all(seconds >= 0 for seconds in phases), recovery
        assert abs(sum(phases) - recovery["total_s"]) < 0.005, recovery
        assert recovery["base_step"] < recovery["step"]
        assert recovery["world_size"] == ranks
    worker, _, power = result["recovery_s"]
    assert (worker["source"], power["source"]) == ("memory", "disk")
    assert power["kills"] >= ranks * len(("launcher", "fork server", "worker", "agent"))
    killed, frozen, node_lost, damaged, drained, flipped, broken = (
        fault["steps_redone"] for fault in result["faults"]
    )
    assert damaged and flipped and not (killed or drained or broken)
    # By then, the job may have found its steps too short for a rescue.
    assert not node_lost or TOO_SHORT in Path(result["report"]).read_text()
    # The frozen rank is woken for its stack, which may let the others finish the step that hung.
    after_hang = read_accounts(Repository.open(DiskTier(str(folder / "interrupted"))))[2]
    assert frozen <= 1 and after_hang.base_step >= plan.hang.step - 1
    assert (
        all(fault["lost_s"] > 0 for fault in result["faults"])
        and 0 < result["ettr"] < 1
        and result["cost"]["spent"] > 0
    )
    (*_, flip, first, second), (found,) = (
        read_strikes(str(folder / "interrupted-faults.jsonl")),
        result["corruptions"],
    )
    assert (first.action, second.step) == (
        "raise",
        first.step,
    ) and "device 0 of node0 is set aside" in " ".join(done.stderr.split())
    assert (flip.action, found["kind"]) == ("flip", "state")
    assert found["ranks"] == [flip.rank] or (ranks, found["ranks"]) == (2, [])
    assert "synthetic" in done.stderr
    assert (
        f"The watchdog reports: Rank {plan.hang.rank} is frozen by a signal at train.py:"
        in " ".join(done.stderr.split())
    )
    return result


@pytest.mark.timeout(900)
def test_I13_the_demo_is_certified_exact_on_three_ranks(tmp_path: Path) -> None:
    result = run_demo(tmp_path / "demo", seed=1, ranks=3)
    interrupted = DiskTier(str(tmp_path / "demo" / "interrupted"))
    certificate = certify(interrupted)
    assert (certificate.grade, certificate.superseded_equal) == ("sequence", True)
    output, plain_output = (
        (tmp_path / "demo" / f"{name}-output.txt").read_text() for name in ("interrupted", "plain")
    )
    assert "unbroken: Attached to the loop" in output and "unbroken" not in plain_output
    (condemned,) = certificate.condemned
    accounts = read_accounts(Repository.open(interrupted))
    assert accounts[4].base_step < condemned.step
    assert output.count(condemned.reason) == 1, "one warning says what was wrong"
    (drain,) = read_drains(tmp_path / "demo" / "interrupted").values()
    # On an overloaded machine, a real straggler may come before the trace.
    assert drain.cause == "risk"
    assert accounts[5].base_step == max(accounts[4].applied), "the drain lost no step"
    assert "standbys run the set-up" in output
    kills = [
        struck
        for struck in read_strikes(str(tmp_path / "demo" / "interrupted-faults.jsonl"))
        if struck.action == "kill"
    ]
    for struck, recovery in zip(kills, result["recovery_s"], strict=True):
        assert accounts[struck.generation + 1].applied[
            recovery["step"]
        ] - struck.time_s == pytest.approx(recovery["total_s"], abs=0.05)


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("ranks", [2, 3, 4])
@pytest.mark.parametrize("seed", range(5))
def test_campaign_any_seed_on_two_three_and_four_ranks(
    seed: int, ranks: int, tmp_path: Path
) -> None:
    run_demo(tmp_path / "demo", seed=seed, ranks=ranks)
