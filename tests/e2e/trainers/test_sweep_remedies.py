"""Each remedy that an edited sweep is given leads to the plain command's models."""

import re
import shlex
import shutil

import pytest

from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.refusals import variables_in

pytestmark = [pytest.mark.long, pytest.mark.warm]

ATTACH = ("--loops", "--max-restarts", "0")


def sweep(folder, *trainings, attach=ATTACH, env=None):
    folder.mkdir(exist_ok=True)
    lines = [f"python {UNMODIFIED / 'tuned.py'} {arguments}" for arguments in trainings]
    (folder / "sweep.sh").write_text("\n".join(["set -e", *lines]))
    return Job(folder, ["sh", "sweep.sh"], attach=attach, env=env)


def interrupt(folder, *trainings, at):
    (folder / f"fail-{at}").touch()
    assert sweep(folder, *trainings).process.wait(600)
    (folder / f"fail-{at}").unlink()


def models(folder):
    return {path.name: path.read_text() for path in folder.glob("model-*.txt")}


@pytest.mark.parametrize("remedy", ["move", "word", "command"])
def test_a_training_that_finds_the_unfinished_run_of_another(tmp_path, runtime, remedy):
    interrupt(tmp_path, "--lr 0.01", at="1-6")
    edited = "--lr 0.02"
    refusal = sweep(tmp_path, edited).finish(4).errors

    if remedy == "move":
        folder = re.search(r"(/\S+) holds step 6 .* move that folder away", refusal)[1]
        shutil.move(folder, tmp_path / "earlier")
        job = sweep(tmp_path, edited)
    elif remedy == "word":
        job = sweep(tmp_path, edited, env=variables_in(refusal))
    else:
        command = re.search(r"This command trains anew:\n +(.*)", refusal)[1]
        job = Job(tmp_path, ["python", "-m", *shlex.split(command)])

    assert ("Resumed from step 6" in job.finish().errors) == (remedy == "word")
    # A resume takes the learning rate from the checkpoint.
    in_effect = "--lr 0.01" if remedy == "word" else edited
    plain = sweep(tmp_path / "plain", in_effect, attach=None).finish()
    assert models(tmp_path) == models(plain.folder) != {}


FOLDS = """
import sys
from pathlib import Path
import torch

for fold in map(int, sys.argv[1:]):
    torch.manual_seed(fold)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    for step in range(8):
        assert not Path(f"fail-{fold}-{step}").exists()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        torch.save(model.state_dict(), "best.pt")
    Path(f"model-{fold}.txt").write_text(str(torch.load("best.pt")["weight"].tolist()))
"""


def test_the_last_fold_continues_alone_in_its_own_run_folder(tmp_path, runtime):
    """The remedy for a file that a later training has overwritten."""

    def folds(folder, *numbers, attach):
        folder.mkdir(exist_ok=True)
        (folder / "folds.py").write_text(FOLDS)
        return Job(folder, ["python", "folds.py", *numbers], attach=attach)

    (tmp_path / "fail-2-6").touch()
    assert folds(tmp_path, 1, 2, attach=ATTACH).process.wait(600)
    (tmp_path / "fail-2-6").unlink()
    job = folds(tmp_path, 2, attach=[*ATTACH, "--attach", tmp_path / "run-2"]).finish()
    assert "Resumed from step 6" in job.errors
    assert models(tmp_path) == models(folds(tmp_path / "plain", 1, 2, attach=None).finish().folder)
