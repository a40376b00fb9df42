"""The copy of an unchanged, attached job is made to fail from outside, and recovers."""

import json
import os

import pytest
from typer.testing import CliRunner

from tests.rigs.attached import UNMODIFIED, Job
from unbroken.cli.app import app

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("runtime")]

SCRIPT = f"torchrun --standalone --nproc-per-node 1 {UNMODIFIED / 'until_told.py'} .\n"


def test_a_failing_copy_is_told_in_the_output_by_status_and_in_an_alert(tmp_path):
    copy, received = tmp_path / "copy", tmp_path / "alerts"
    (tmp_path / "job.sh").write_text(SCRIPT)
    (tmp_path / "receive.sh").write_text(f'echo "$(cat)" >> {received}\n')
    env = {
        "UNBROKEN_COPY_TO": f"file://{copy}",
        "UNBROKEN_HEALTH_NOTIFY": f"sh {tmp_path / 'receive.sh'}",
        "UNBROKEN_LOSE_AT_MOST": "10 steps",
    }
    job = Job(tmp_path, ["sh", "job.sh"], attach=["--loops"], env=env)

    def status():
        done = CliRunner().invoke(app, ["status", str(job.run), "--json"])
        return json.loads(done.stdout) if done.exit_code == 0 else {"tiers": {}}

    def alerts():
        lines = received.read_text().splitlines() if received.exists() else []
        return [one for one in map(json.loads, lines) if "copy_failure" in one]

    def count(words):
        return job.errors.count(f"file://{copy} {words}")

    try:
        job.wait_for(lambda: "copy" in status()["tiers"], "a checkpoint is copied")
        assert not count("has failed") and status()["copy_failure"] is None

        packs = copy / "packs"
        packs.rename(tmp_path / "away")
        packs.write_text("in the way")
        job.wait_for(lambda: count("has failed"), "the warning", 120)
        job.wait_for(lambda: status()["copy_failure"], "status shows it", 120)
        job.wait_for(alerts, "the alert", 120)

        packs.unlink()
        os.rename(tmp_path / "away", packs)
        job.wait_for(lambda: count("works again"), "the recovery is told", 120)
        job.wait_for(lambda: status()["copy_failure"] is None, "status is clean", 120)
    finally:
        (tmp_path / "finish").touch()
        job.finish()
    assert (count("has failed"), count("works again"), len(alerts())) == (1, 1, 1)
    assert status()["copy_failure"] is None
