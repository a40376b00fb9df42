"""What the newest releases must pass, beyond `jobs.py`."""

import json
import subprocess
import sys

import pytest

from tests.rigs.attached import FORKING_TORCHRUN, UNMODIFIED, Job
from unbroken.integrations.versions import SHORTCUTS_BELOW, untested_for_shortcuts

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]

JOBS = {
    "lightning": (["lightning_script.py", "out", "3"], [], ["out/model.safetensors"]),
    "loops-ddp": (["loops/gpt_loop.py", "out"], ["--loops"], ["out-0", "out-1", "out-2"]),
    "loops-fsdp2": (
        ["loops/gpt_loop.py", "out", "fsdp2"],
        ["--loops"],
        ["out-0", "out-1", "out-2"],
    ),
}
"""The script with its arguments, the flags of `unbroken run`, and the files with the results."""


def test_the_patches_fit_the_installed_libraries():
    command = [sys.executable, "-m", "unbroken", "doctor", "--patches", "--json"]
    tried = json.loads(subprocess.check_output(command, timeout=240))["patches"]
    errors = {one["module"]: one["error"] for one in tried if one["error"]}
    errors.pop("torch.utils.tensorboard.writer", None)  # it needs tensorboard
    assert errors == {}
    assert {"transformers.trainer", "deepspeed.launcher.runner"} <= {one["module"] for one in tried}


def test_the_shortcuts_are_on():
    assert not untested_for_shortcuts(*SHORTCUTS_BELOW), (
        "raise SHORTCUTS_BELOW, and keep that if test_restart_broadcasts.py passes"
    )


@pytest.mark.parametrize("name", JOBS)
def test_an_attached_job_ends_in_the_plain_bits_after_a_kill(tmp_path, name):
    (script, *arguments), flags, results = JOBS[name]
    ranks = ["--nproc-per-node=3", UNMODIFIED / script, *arguments]
    plain = Job(tmp_path / "plain", [*FORKING_TORCHRUN, *ranks]).finish()
    job = Job(tmp_path / "job", ["torchrun", *ranks], attach=flags, kills="step:9:1").finish()
    for result in results:
        assert (job.folder / result).read_bytes() == (plain.folder / result).read_bytes()
    assert job.outcome["restarts"] == 1 and job.steps().count(1) == 1
    assert "unbroken: WARNING" not in job.errors
