"""`unbroken run --attach --loops`: unchanged scripts without a trainer end in the plain command's
bits after kills.
"""

import json
import os
import random
import signal
import subprocess
import sys
import textwrap
import time

import pytest

import unbroken
from tests.rigs.attached import ROOT, UNMODIFIED, Job
from tests.rigs.forked_ranks import ENGINES
from tests.rigs.loop_scripts import LOOPS, loop_results
from tests.rigs.nodes import Cluster
from tests.rigs.ports import reserve_port
from tests.rigs.rescues import restarts

pytestmark = pytest.mark.long

GPT, EPOCHS = LOOPS / "gpt_loop.py", LOOPS / "epoch_loop.py"
ENV = {
    "DS_ACCELERATOR": "cpu",
    "UNBROKEN_LOSE_AT_MOST": "60s",
    "UNBROKEN_SNAPSHOT_EVERY": "2 steps",
}

CASES = {
    "gpt": (3, [GPT, "out"]),
    "fsdp2": (3, [GPT, "out", "fsdp2"]),
    "accelerate": (3, [EPOCHS, "out", "accelerate", 0]),
    "persistent workers": (2, [EPOCHS, "out", "ddp", 2]),
    "fabric": (2, [EPOCHS, "out", "fabric", 0]),
    "zero2": (2, [EPOCHS, "out", "zero2", 0]),
    "zero3": (3, [EPOCHS, "out", "zero3", 0]),
    "zero2 in modules": (2, [LOOPS / "held_engines.py", "out", 2]),
    "zero3 in modules": (2, [LOOPS / "held_engines.py", "out", 3]),
}


def kill_from_outside(job, after_step, rng):
    """Kill a random rank at whatever it does once the step is passed."""
    job.wait_for(lambda: max(job.steps(), default=0) >= after_step, f"step {after_step}")
    pid = int(
        rng.choice(sorted(job.folder.glob("worker-*"))).read_text().splitlines()[-1].split()[0]
    )
    os.kill(pid, signal.SIGKILL)


@pytest.mark.parametrize("case", CASES)
@pytest.mark.warm
def test_a_script_that_is_killed_three_times_ends_in_the_plain_bits(tmp_path, case):
    num_ranks, script = CASES[case]
    path, rng = [ENGINES] * case.startswith("zero"), random.Random(case)
    torchrun = [
        "python",
        "-m",
        "torch.distributed.run",
        "--standalone",
        "--nproc-per-node",
        num_ranks,
    ]
    plain = Job(tmp_path / "plain", [*torchrun, *script], env=ENV, path=path).finish()
    flags = ["--loops", "--nproc-per-node", num_ranks]
    job = Job(
        tmp_path / "job",
        script,
        attach=flags,
        env=ENV | {"SABOTAGE_WORKERS": "1", "SABOTAGE_STEP_S": "0.1"},
        path=path,
    )
    for step in (rng.randint(3, 5), rng.randint(9, 11), rng.randint(16, 18)):
        kill_from_outside(job, step, rng)
    assert loop_results(job.finish()) == loop_results(plain)
    assert job.outcome["restarts"] == 3 and "Attached to the loop at" in job.errors
    assert job.errors.count("Resumed from step") - job.errors.count("Resumed from step 0 ") >= 2
    certificate = unbroken.open(job.run).certify()
    assert (certificate.grade, certificate.steps) == ("sequence", 24), certificate.differences


@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
@pytest.mark.warm
@pytest.mark.deadline
def test_a_spare_replaces_the_first_node(tmp_path, kind):
    torchrun = ["python", "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", 3]
    plain = Job(tmp_path / "plain", [*torchrun, GPT, "out", kind]).finish()
    env = {
        "FORWARD_S": "1",
        "SABOTAGE_DIR": str(tmp_path),
        "PYTHONPATH": f"{UNMODIFIED / 'saboteur'}{os.pathsep}{ROOT}",
    }
    # Shards survive only in a peer copy, and the default pace of those depends on the machine's
    # load.
    if kind == "fsdp2":
        env["UNBROKEN_SNAPSHOT_EVERY"] = "1 steps"
    events = tmp_path / "events"
    with Cluster(
        tmp_path,
        ["--attach", tmp_path / "run", "--loops", GPT, tmp_path / "out", kind],
        workers=1,
        env=env,
    ) as cluster:
        first, *others = (cluster.start(index, nodes="3:3") for index in range(4))
        cluster.until(lambda: events.exists() and "step 9 " in events.read_text(), "step 9")
        time.sleep(0.5)
        first.kill()
        assert [node.wait() for node in others] == [0, 0, 0]
    assert {path.name: path.read_text() for path in tmp_path.glob("out-*")} == loop_results(plain)
    (restart,) = restarts(tmp_path / "run")
    assert restart.resumed >= (9 if kind == "ddp" else 8)
    assert unbroken.open(tmp_path / "run").certify().grade == "sequence"


@pytest.mark.warm
def test_a_script_that_a_shell_starts_resumes_and_repeats_no_finished_step(tmp_path):
    plain = Job(tmp_path / "plain", ["python", GPT, "out"]).finish()
    env = ENV | {"UNBROKEN_SNAPSHOT_EVERY": "1 steps", "SABOTAGE_STEP_S": "0.05"}
    job = Job(
        tmp_path / "job",
        ["sh", "-c", f"python {GPT} out && true"],
        attach=["--loops"],
        kills="step:9:0",
        env=env,
    ).finish()
    assert loop_results(job) == loop_results(plain)
    assert job.steps().count(1) == 1 and job.steps().count(8) == 1
    assert unbroken.open(job.run).certify().grade == "sequence"


@pytest.mark.warm
def test_ranks_that_the_script_spawns_resume(tmp_path):
    text = EPOCHS.read_text().partition('if __name__ == "__main__":')[0]
    text += f"""
def worker(rank):
    os.environ.update(RANK=str(rank), WORLD_SIZE="2", MASTER_ADDR="127.0.0.1", MASTER_PORT="{reserve_port()}")
    main("out", "ddp", 0)

if __name__ == "__main__":
    torch.multiprocessing.spawn(worker, nprocs=2)
"""  # noqa: E501
    (script := tmp_path / "train.py").write_text(text)
    plain = Job(tmp_path / "plain", ["python", script], path=[LOOPS]).finish()
    job = Job(
        tmp_path / "job", ["python", script], attach=["--loops"], kills="step:13:1", path=[LOOPS]
    ).finish()
    assert loop_results(job) == loop_results(plain)
    assert job.outcome["restarts"] == 1 and job.steps().count(1) == 1


def test_check_names_a_variable_that_cannot_be_saved_even_if_it_has_not_mattered_yet(tmp_path):
    text = GPT.read_text().replace(
        "while True:",
        "import queue\n\nlate = queue.SimpleQueue()\nwhile True:\n    late.put(iteration)",
    )
    (tmp_path / "train.py").write_text(text)
    command = ["python", "-m", "unbroken", "check", "--attach", "run", "--loops", "train.py", "out"]
    job = Job(tmp_path, command, path=[LOOPS]).finish(1)
    assert job.output.startswith("not verified") and "late could not be restored" in job.output


def test_a_loop_beside_an_import_of_unbroken_is_given_two_commands_that_work(tmp_path):
    (script := tmp_path / "train.py").write_text(f"{GPT.read_text()}import unbroken\n")
    job = Job(tmp_path, [script, "out"], attach=[], path=[LOOPS]).finish()
    check, run = (
        line.strip() for line in job.errors.splitlines() if line.startswith("    unbroken ")
    )
    assert run == f"unbroken run --loops --json --attach {job.run} -- {script} out"
    done = subprocess.run(
        f"{sys.executable} -m {check}",
        shell=True,
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(LOOPS)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, json.loads(done.stdout)["verdict"]) == (0, "exact"), (
        done.stdout + done.stderr
    )


def install_package(folder):
    """Install `gpt_loop.py` as the module `fitter.cli`, and return the entries for the
    job's path.
    """
    package = folder / "site-packages" / "fitter"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "cli.py").write_text("def main():\n" + textwrap.indent(GPT.read_text(), "    "))
    return [package.parent, LOOPS]


@pytest.mark.parametrize(
    "command", [["./fit", "out"], ["sh", "-c", "./fit out && true"]], ids=["forked", "from a shell"]
)
@pytest.mark.warm
def test_a_console_script_resumes(tmp_path, command):
    path = install_package(tmp_path)
    (tmp_path / "fit").write_text(f"#!{sys.executable}\nfrom fitter.cli import main\nmain()\n")
    (tmp_path / "fit").chmod(0o755)
    plain = Job(tmp_path / "plain", ["python", GPT, "out"]).finish()
    job = Job(tmp_path, command, attach=[], kills="step:13:0", path=path).finish()
    assert loop_results(job) == loop_results(plain)
    assert job.steps().count(1) == 1 and "WARNING" not in job.errors


@pytest.mark.warm
def test_a_package_that_is_not_found_is_named_in_a_command_that_works(tmp_path):
    path = install_package(tmp_path)
    (tmp_path / "train.py").write_text(
        "import importlib\nimportlib.import_module('fitter.cli').main()\n"
    )
    job = Job(tmp_path, ["train.py", "out"], attach=[], path=path).finish()
    (command,) = (
        line.split()
        for line in job.errors.splitlines()
        if line.startswith("    unbroken run --loops-in fitter ")
    )
    assert (
        "Attached to the loop at cli.py"
        in Job(tmp_path, ["python", "-m", *command], path=path).finish().errors
    )


UNPROTECTED = {
    "an update of its own": ("    optimizer.step()\n", "", "unbroken cannot protect it"),
    "a bug of ours": (
        "first = ",
        "from unbroken.integrations.loops.run import LoopRun\nLoopRun.describe = None\nfirst = ",
        "turned off after an unexpected error",
    ),
}


@pytest.mark.parametrize("case", UNPROTECTED)
def test_a_loop_that_stays_unprotected_is_told_so_and_keeps_its_checkpoint(tmp_path, case):
    old, new, warning = UNPROTECTED[case]
    (tmp_path / "train.py").write_text(
        (UNMODIFIED / "saving_loop.py").read_text().replace(old, new)
    )
    job = Job(tmp_path, ["train.py", "torch"], attach=["--loops"]).finish(4)
    assert warning in job.errors.partition("SIGKILL")[0]
    assert job.output.count("saved 4") == 1 and "would overwrite" in job.errors
    assert "kernel log" not in job.errors


@pytest.mark.warm
@pytest.mark.parametrize(
    "last_step",
    [{}, {"UNBROKEN_SNAPSHOT_EVERY": "6 steps"}, {"UNBROKEN_LOSE_AT_MOST": "6 steps"}],
    ids=["as it comes", "has a memory snapshot", "has a checkpoint"],
)
def test_state_that_first_changes_on_one_rank_before_the_last_snapshot_is_saved(
    tmp_path, last_step
):
    def run():
        flags = ["--loops", "--nproc-per-node", 3]
        env = {"UNBROKEN_LOSE_AT_MOST": None} | last_step
        return Job(tmp_path, [LOOPS / "average_on_rank_0.py"], attach=flags, env=env).finish()

    first = run()
    assert "WARNING" not in first.errors
    expected = loop_results(first)
    (tmp_path / "out-0").unlink()
    again = run()
    assert loop_results(again) == expected and "Resumed from step 6 " in again.errors
