"""A person changes a setting between two launches (I29)."""

import dataclasses
import os
import shlex
import subprocess
import sys

import pytest
import torch

import unbroken
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.noisy_loaders import SLOW_DISK
from tests.rigs.waiting import wait_until
from tests.scripts import held_state as scripts
from tests.scripts.held_state import Keeper, Net
from unbroken.store.logs.lease import holder

pytestmark = [pytest.mark.long, pytest.mark.filterwarnings(SLOW_DISK)]


@dataclasses.dataclass
class LoraConfig:
    """Stands in for PEFT's, which is installed apart."""

    lora_alpha: int


def with_lora(alpha):
    def make_model():
        model = Net()
        model.peft_config = {"default": LoraConfig(alpha)}
        return model

    return make_model


@pytest.fixture
def set_rate(monkeypatch):
    def build(rate, kind, make_model):
        scripts.seed()
        model = make_model()
        return model, kind(model), torch.optim.AdamW(model.parameters(), lr=rate)

    return lambda rate: monkeypatch.setattr(scripts, "build", lambda *given: build(rate, *given))


@pytest.mark.parametrize("driver", scripts.DRIVERS)
def test_a_trainer_begins_anew_and_then_refuses_another_rate(directory, driver, set_rate):
    scripts.fail(driver, directory, Keeper, 0)
    set_rate(0.02)
    assert driver(directory, Keeper) == driver(None, Keeper)
    set_rate(0.03)
    for steps in (8, 12):
        with pytest.raises(unbroken.Refused, match=r"lr=0\.03 in the script is not used"):
            driver(directory, Keeper, steps=steps)
    set_rate(0.02)
    assert driver(directory, Keeper, steps=12) == driver(None, Keeper, steps=12)


def test_lora_alpha_is_named_when_it_is_applied_and_when_it_is_refused(directory, capfd):
    scripts.fail(scripts.hugging_face, directory, Keeper, 4, make_model=with_lora(16))
    scripts.hugging_face(directory, Keeper, make_model=with_lora(32))
    assert "newly applied: lora_alpha=32 (was 16)" in capfd.readouterr().err
    with pytest.raises(unbroken.Refused, match=r"lora_alpha=64 \(was 32\)"):
        scripts.hugging_face(directory, Keeper, make_model=with_lora(64))


def launch(folder, arguments="", *, ranks=1, attach=("--loops",), **env):
    start = ["torchrun", "--standalone", "--nproc-per-node", ranks] if ranks > 1 else ["python"]
    command = [*start, UNMODIFIED / "tuned.py", *arguments.split()]
    return Job(folder, command, attach=attach, env=env | {"UNBROKEN_HANG_TIMEOUT": "600s"})


def models(folder):
    return {path.name: path.read_text() for path in folder.glob("model-*.txt")}


def plain(folder, arguments="", **options):
    return models(launch(folder / "plain", arguments, attach=None, **options).finish().folder)


@pytest.mark.warm
@pytest.mark.timeout(900)
def test_three_ranks_begin_anew_and_a_finished_run_is_refused(tmp_path, runtime):
    (tmp_path / "fail-1-0").touch()
    launch(tmp_path, ranks=3, attach=["--loops", "--max-restarts", "0"]).process.wait(600)
    (tmp_path / "fail-1-0").rename(tmp_path / "kill-1-7")
    launch(tmp_path, "--lr 0.02 --seed 1", ranks=3).finish()
    assert models(tmp_path) == plain(tmp_path, "--lr 0.02", ranks=3)
    (tmp_path / "model-1.txt").unlink()
    said = launch(tmp_path, "--lr 0.02 --seed 1", ranks=3, NOISE="2").finish(4).errors
    assert "the variable NOISE has changed" in said and f"--attach {tmp_path}/run.2 " in said
    assert not models(tmp_path)


@pytest.mark.warm
def test_a_comment_is_no_edit_and_a_repaired_evaluation_gets_the_weights_on_request(
    tmp_path, runtime
):
    def edit_and_launch(added, code=0, **env):
        (tmp_path / "train.py").write_text((UNMODIFIED / "tuned.py").read_text() + added)
        (tmp_path / "model-1.txt").unlink(missing_ok=True)
        return Job(tmp_path, ["python", "train.py"], attach=["--loops"], env=env).finish(code)

    trained = models(edit_and_launch("").folder)
    assert "this launch differs" not in edit_and_launch("\n# to do: evaluate\n").errors
    assert models(tmp_path) == trained != {}

    said = edit_and_launch("print('evaluated')\n", 4).errors
    assert "the file train.py has changed. If that does not affect the training" in said
    assert not models(tmp_path)
    job = edit_and_launch("print('evaluated')\n", UNBROKEN_IF_CHANGED="continue")
    assert models(tmp_path) == trained and "evaluated" in job.output


@pytest.mark.warm
def test_the_printed_command_applies_the_rate_from_here_on(tmp_path, runtime):
    (tmp_path / "fail-1-6").touch()
    once = ["--loops", "--max-restarts", "0"]
    launch(tmp_path, attach=once).process.wait(600)
    job = launch(tmp_path, "--lr 0.04", attach=once)
    job.process.wait(600)
    assert "initial_lr=0.04 in the script is not used" in job.errors, job.errors
    (line,) = (one for one in job.errors.splitlines() if "unbroken branch" in one)
    (tmp_path / "fail-1-6").unlink()
    wait_until(lambda: holder(str(job.run), "main") is None, "the refused launch's agent has left")
    path = f"{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    script = f"PATH={shlex.quote(path)}; {line}"
    done = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, check=False)
    assert done.returncode == 0 and b"is not used" not in done.stderr, done.stderr.decode()
    assert unbroken.open(job.run).steps()[-1].step == 12
    assert models(tmp_path) and models(tmp_path) != plain(tmp_path)


@pytest.mark.warm
@pytest.mark.timeout(900)
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_the_trainings_of_a_pool_keep_their_runs_in_another_order(tmp_path, runtime, method):
    for name in ("hold-set-up-1", "hold-2-8", "hold-1-4", "kill-1-5"):
        (tmp_path / name).touch()
    job = launch(tmp_path, f"--pool {method}")
    job.wait_for((tmp_path / "held-2-8").exists, "the second task trains first")
    (tmp_path / "held-set-up-1").unlink()
    job.wait_for((tmp_path / "held-1-4").exists, "both train")
    (tmp_path / "held-1-4").rename(tmp_path / "hold-set-up-2")
    (tmp_path / "hold-1-11").touch()
    job.wait_for((tmp_path / "held-1-11").exists, "the first task resumes first")
    for path in list(tmp_path.glob("held-*")):
        path.unlink()
    assert models(job.finish().folder) == plain(tmp_path, "--pool fork")
    assert job.errors.count("Resumed from step") == 2
    refused = launch(tmp_path, f"--pool {method}", NOISE="2").finish(4)
    assert "the variable NOISE has changed" in refused.errors


def launch_child(folder, child, added="", settings="width: 1", **env):
    (folder / "train.py").write_text((UNMODIFIED / "tuned.py").read_text() + added)
    (folder / "settings.yaml").write_text(settings)
    (folder / "model-1.txt").unlink(missing_ok=True)
    command = ["python", "train.py", "--child", child, "--settings", "settings.yaml"]
    return Job(folder, command, attach=["--loops"], env=env)


@pytest.mark.warm
@pytest.mark.timeout(900)
@pytest.mark.parametrize("child", ["spawn", "fork", "forkserver"])
def test_a_spawned_rank_is_judged_by_what_its_parent_has_read(tmp_path, runtime, child):
    trained = models(launch_child(tmp_path, child).finish().folder)
    assert models(launch_child(tmp_path, child, "# a comment\n").finish().folder) == trained != {}

    refused = launch_child(tmp_path, child, "print('evaluated')\n", "width: 2", NOISE="2").finish(4)
    # A warning comes first, because only the loop's range tells that no epoch is added.
    (error,) = (line for line in refused.errors.splitlines() if "ERROR" in line)
    for name in ("the file train.py", "the file settings.yaml", "the variable NOISE"):
        assert error.count(name) == 1
    assert refused.outcome["restarts"] == 0 and "Traceback" not in refused.errors
    assert not models(tmp_path)
