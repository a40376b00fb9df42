"""An edited, unseeded program that writes files is killed from outside, and ends as the plain
command does (I25, I26).
"""

import os
import random
import shutil
import signal
import time

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED, Job

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("runtime"),
]

COMMANDS = {
    "torchrun": ["torchrun", "--standalone", "--nproc-per-node", "3", "train.py"],
    "shell": ["bash", "train.sh"],
    "spawn": ["python", "train.py", "spawn"],
}
FILES = {
    "recipe.py": "def loss(x):\n    return x.square().mean()\n",
    "settings.json": '{"lr": 0.01}',
    "train.sh": "set -e; rm -rf out; exec python train.py\n",
}


def project(folder):
    folder.mkdir()
    shutil.copy(UNMODIFIED / "writes_files.py", folder / "train.py")
    for name, text in FILES.items():
        (folder / name).write_text(text)
    return folder


def attached(folder, command, **env):
    return Job(
        folder,
        command,
        attach=["--loops"],
        env={"STEP_S": "0.2", "UNBROKEN_LOSE_AT_MOST": ""} | env,
    )


def reach(job, step):
    """Return the pid of a rank that has finished this step."""

    def pids():
        path = job.folder / "progress"
        return (
            [
                int(pid)
                for at, pid in map(str.split, path.read_text().splitlines())
                if int(at) == step
            ]
            if path.exists()
            else []
        )

    job.wait_for(pids, f"step {step}")
    return pids()[-1]


def results(folder):
    names = sorted(path.name for path in (folder / "out").rglob("*") if not path.is_dir())
    return (
        names,
        (folder / "out/train.log").read_text(),
        sorted((folder / "out/all-ranks").read_text().splitlines()),
    )


@pytest.mark.parametrize("name", COMMANDS)
def test_I26_edits_and_kills_change_nothing(tmp_path, name):
    plain = Job(project(tmp_path / "plain"), COMMANDS[name]).finish()
    job = attached(project(tmp_path / "attached"), COMMANDS[name])
    moments = random.Random(name)
    for step in (4, 13):
        pid = reach(job, step)
        for file in (*FILES, "train.py"):
            (job.folder / file).write_text("the next experiment")
        time.sleep(moments.uniform(0, 0.4))  # a random moment in a step
        os.kill(pid, signal.SIGKILL)
    job.finish()

    assert job.outcome["restarts"] == 2
    assert results(job.folder) == results(plain.folder)
    assert "recipe.py has changed since this launch began" in job.errors
    assert "without the warm fork server" not in job.errors
    draws = {tuple(line.split()) for line in (job.folder / "draws").read_text().splitlines()}
    assert [len({row[column] for row in draws}) for column in range(4)] == [len(draws)] * 4
    certificate = unbroken.open(job.run).certify()
    assert (certificate.grade, certificate.finished) == ("sequence", True)


@pytest.mark.warm
def test_a_launch_by_hand_continues_and_without_the_record_its_refusal_is_a_failure(tmp_path):
    command = ["python", "train.py"]
    plain = Job(project(tmp_path / "plain"), command).finish()
    job = attached(project(tmp_path / "attached"), command)
    reach(job, 2)
    job.process.terminate()
    job.finish(143)
    assert (
        "the training is unfinished"
        in attached(job.folder, command, UNBROKEN_LAUNCH_RECORD="off").finish(4).errors
    )

    (job.folder / "settings.json").write_text('{"lr":  0.01}')
    for path in (job.folder / "out").glob("*/0.pt"):  # a changed command would see it
        path.unlink()
    attached(job.folder, command).finish()
    assert results(job.folder)[1:] == results(plain.folder)[1:]
    first, _, last = (job.folder / "draws").read_text().splitlines()
    assert first == last
    certificate = unbroken.open(job.run).certify()
    assert (
        f"generation 1: the file {job.folder / 'settings.json'} has changed"
        in certificate.differences
    )
    assert not any("settings files" in claim for claim in certificate.unchecked)
