"""Bit flips in live runs: each is found, the right rank is named, and the run ends in the bits of
an undisturbed one.
"""

from __future__ import annotations

import json

import pytest
from typer.testing import CliRunner

import unbroken
from tests.rigs.launch import start_job
from tests.rigs.tiny_run import commits
from tests.scripts.flipped_run import flip, launch
from unbroken.cli.app import app

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]

STEPS = 16


def finish(folder, ranks, faults=(), **options):
    codes, output = launch(folder, ranks, faults, steps=STEPS, **options)
    assert codes == [0] * ranks, output
    return output


def found(folder, reference):
    """Certify the run as exact, and return its corruptions."""
    certificate = unbroken.open(str(folder)).certify(str(reference))
    assert (certificate.grade, certificate.final_step) == ("exact", STEPS), certificate
    return [(one.step, one.kind, one.ranks, one.evidence) for one in certificate.corruptions]


@pytest.fixture
def reference(tmp_path):
    finish(tmp_path / "reference", 1)
    return tmp_path / "reference"


@pytest.mark.real
def test_flips_on_three_ranks_are_named_and_undone(tmp_path, reference):
    faults = [
        flip(3, 0, "weights"),
        flip(5, 2, "optimizer"),
        flip(8, 1, "gradients"),
        flip(10, 2, "gradients", skip=1),  # while it checks another rank
        flip(13, 1, "weights", at="step.forward"),
        flip(STEPS, 1, "optimizer"),
    ]
    output = finish(tmp_path / "run", 3, faults, verify="100%")
    assert "SaveWarning" not in output and " cpu), by majority" in output
    assert found(tmp_path / "run", reference) == [
        (3, "state", (0,), "majority"),
        (5, "state", (2,), "majority"),
        (8, "gradient", (1,), "replay"),
        (10, "gradient", (2,), "replay"),
        (12, "state", (1,), "majority"),
        (STEPS, "state", (1,), "majority"),
    ]
    for command in ("report", "certify"):
        assert (
            "silent data corruption at step 8"
            in CliRunner().invoke(app, [command, str(tmp_path / "run")]).output
        )
    assert (
        len(
            json.loads(CliRunner().invoke(app, ["report", str(tmp_path / "run"), "--json"]).stdout)[
                "corruptions"
            ]
        )
        == 6
    )


def test_two_ranks_need_the_replay_and_memory_snapshots_are_compared(tmp_path, reference):
    faults = [flip(3, 0, "weights"), flip(7, 1, "optimizer"), flip(11, 1, "gradients")]
    finish(
        tmp_path / "run",
        2,
        faults,
        verify="100%",
        lose_at_most="1h",
        snapshot_every="1 steps",
        manual=True,
    )
    named = [
        (kind, ranks, evidence) for _, kind, ranks, evidence in found(tmp_path / "run", reference)
    ]
    assert named == [
        ("state", (0,), "replay"),
        ("state", (1,), "replay"),
        ("gradient", (1,), "replay"),
    ]


def test_a_persistent_fault_discards_unverified_checkpoints_and_does_not_loop(tmp_path, reference):
    folder, faults = tmp_path / "run", [flip(6, 1, "gradients", persistent=True)]
    _, output = launch(folder, 3, faults, steps=STEPS, verify="20%")
    assert "persistent fault on rank 1" in output and "so that the device can be replaced" in output
    assert commits(folder)[-1].step < 6
    codes, output = launch(folder, 3, faults, steps=STEPS, verify="20%")
    assert codes == [unbroken.GaveUp.exit_code] * 3 and "The device is still in the job" in output
    finish(folder, 2)
    assert [ranks for _, _, ranks, _ in found(folder, reference)] == [(1,), (1,)]


@pytest.mark.parametrize(
    ("noise", "outlook"),
    [("backward", "Only losses are compared"), ("rank", "No more units are recomputed")],
)
def test_irreproducible_results_blame_no_device(tmp_path, noise, outlook):
    output = finish(tmp_path, 3, verify="100%", noise=noise)
    certificate = unbroken.open(str(tmp_path)).certify()
    assert (certificate.generations, certificate.corruptions) == (1, [])
    assert outlook in output and outlook in certificate.differences[-1]
    assert ("No more units" in output) == (noise == "rank")


@pytest.mark.parametrize("mesh", [[3], [2, 2]])
def test_sharded_gradients_and_replicated_shards_are_verified(tmp_path, reference, mesh):
    ranks = 3 if mesh == [3] else 4
    faults = [flip(5, 2, "gradients"), *[flip(9, 3, "optimizer")] * (ranks == 4)]
    finish(tmp_path / "run", ranks, faults, mesh=mesh, verify="100%")
    assert found(tmp_path / "run", reference) == [
        (5, "gradient", (2,), "replay"),
        *[(9, "state", (3,), "replay")] * (ranks == 4),
    ]


def test_tensor_parallel_groups_check_each_other(tmp_path):
    options = {"mesh": [2, 2], "tensor_parallel": True}
    finish(tmp_path / "reference", 4, **options)
    finish(tmp_path / "run", 4, [flip(5, 3, "gradients")], verify="100%", **options)
    assert found(tmp_path / "run", tmp_path / "reference") == [(5, "gradient", (3,), "replay")]


def test_the_launcher_gives_up_on_a_device_that_stays_in_the_job(tmp_path):
    faults = json.dumps([flip(6, 1, "optimizer", persistent=True)])
    script = ["-m", "tests.scripts.flipped_run", tmp_path / "run", json.dumps({"steps": STEPS})]
    process = start_job(
        "--nproc-per-node", "3", "--steer", *script, env={"UNBROKEN_FAULTS": faults}
    )
    output = "".join(process.communicate(timeout=240))
    assert (
        process.returncode == unbroken.GaveUp.exit_code
        and "The device is still in the job" in output
    ), output
    corruptions = unbroken.open(str(tmp_path / "run")).certify().corruptions
    assert [(one.ranks, one.persistent) for one in corruptions] == [
        ((1,), False),
        ((1,), False),
        ((1,), True),
    ] * 2
    assert commits(tmp_path / "run")[-1].step <= 5
    assert (
        len(json.loads((tmp_path / "run/health/jobs/main/steering.json").read_text())["failures_s"])
        == 1
    )


@pytest.mark.parametrize(
    ("ranks", "reduces", "evidence"),
    [(3, True, "majority"), (2, True, "replay"), (3, "by hand", "majority")],
)
def test_an_own_loop_restarts_from_the_verified_step(tmp_path, ranks, reduces, evidence):
    options = {"own_loop": True, "reduces": reduces}
    finish(tmp_path / "reference", ranks, **options)
    codes, output = launch(
        tmp_path / "run", ranks, [flip(6, 1, "optimizer")], steps=STEPS, **options
    )
    assert 0 not in codes and "A restart resumes from the verified step" in output, output
    finish(tmp_path / "run", ranks, **options)
    assert found(tmp_path / "run", tmp_path / "reference") == [(6, "state", (1,), evidence)]


def test_a_loop_that_never_reduces_is_warned_and_continues(tmp_path):
    output = finish(tmp_path, 2, own_loop=True, reduces=False)
    assert (
        "WARNING: weights differ between the ranks" in output
        and "silent data corruption" not in output
    )
    assert commits(tmp_path)[-1].step == STEPS
