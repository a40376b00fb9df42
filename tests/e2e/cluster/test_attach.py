"""`unbroken run --attach` with real trainers and launchers, on scripts that know nothing of
unbroken.
"""

import contextlib
import json
import os
import random
import signal
import sys
import time
from pathlib import Path

import psutil
import pytest

import unbroken
from tests.rigs.attached import FORKING_TORCHRUN, ROOT, UNMODIFIED, Job
from tests.rigs.plain_results import plain_result
from tests.rigs.ports import reserve_port
from tests.rigs.waiting import Gate, wait_for_exit, wait_until

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]

TRAINER, LIGHTNING = UNMODIFIED / "trainer_script.py", UNMODIFIED / "lightning_script.py"
ENGINES = Path(sys.prefix, "engines")
TORCHRUN = ["torchrun", "--nproc-per-node", "3", TRAINER, "out"]
IMPORT_ONCE = {"UNBROKEN_PRELOAD": "torch,transformers.trainer"}
"""For tests of the launcher inside a command, in which each rank's imports would take most time."""
ENDLESS_LOOP = """
import torch
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
for step in range(10**9):
    optimizer.zero_grad()
    model(torch.ones(2)).square().sum().backward()
    optimizer.step()
    if step == 3:
        print("step 3", flush=True)
"""


def weights(job):
    return (job.folder / "out" / "model.safetensors").read_bytes()


def shell(folder, text):
    folder.mkdir(exist_ok=True)
    (folder / "job.sh").write_text(text)
    return ["sh", "job.sh"]


@plain_result
def plain_weights(folder):
    return weights(Job(folder, [*FORKING_TORCHRUN, *TORCHRUN[1:]]).finish())


@pytest.fixture(scope="module")
def reference(tmp_path_factory):
    return plain_weights(tmp_path_factory.mktemp("reference"))


def launchers(port):
    return {
        "torchrun": ([], TORCHRUN),
        "module": ([], ["python", "-m", "torch.distributed.run", *TORCHRUN[1:]]),
        "legacy": (
            [],
            ["python", "-m", "torch.distributed.launch", "--master-port", port, *TORCHRUN[1:]],
        ),
        # The `accelerate` program itself imports timm, which is installed here without torchvision.
        "accelerate": (
            [],
            [
                "accelerate-launch",
                "--multi_gpu",
                "--num_processes",
                "3",
                "--main_process_port",
                port,
                TRAINER,
                "out",
            ],
        ),
        "deepspeed": (
            [],
            [
                "python",
                "-m",
                "deepspeed.launcher.runner",
                "--hostfile",
                "hosts",
                "--no_ssh_check",
                "--master_addr",
                "127.0.0.1",
                TRAINER,
                "out",
            ],
        ),
        "ours": (["--nproc-per-node", "3"], [TRAINER, "out"]),
    }


@pytest.mark.real("torchrun")
@pytest.mark.parametrize("launcher", launchers(0))
def test_a_killed_trainer_script_ends_with_the_bits_of_the_plain_script(
    tmp_path, reference, launcher
):
    flags, command = launchers(reserve_port())[launcher]
    (tmp_path / "hosts").write_text("localhost slots=3\n")
    path = [ENGINES] if launcher == "deepspeed" else []
    job = Job(
        tmp_path,
        command,
        attach=flags,
        kills="forward:8:1",
        env={"DS_ACCELERATOR": "cpu"} | ({} if launcher == "torchrun" else IMPORT_ONCE),
        path=path,
    ).finish()
    assert weights(job) == reference
    assert job.steps() == list(range(1, 13)), "no step was repeated"
    assert (job.outcome["restarts"], job.outcome["directory"]) == (1, str(job.run))
    assert (
        "Attached to Trainer of transformers." in job.errors
        and f"Starting a new run in {job.run}, with" in job.errors
    )


@pytest.mark.warm
def test_a_trainer_script_restarts_from_hot_standbys_that_hold_its_state(tmp_path, reference):
    flags, patient = ["--nproc-per-node", "3", "--standby", "3"], {"UNBROKEN_HANG_TIMEOUT": "10m"}
    job = Job(tmp_path, [TRAINER, "out"], attach=flags, kills="step:6:1:hold,step:7:1", env=patient)
    job.wait_for(
        lambda: job.errors.count("waits with the state of step") == 3, "the standbys hold the state"
    )
    standbys = job.standbys()
    job.release()
    assert weights(job.finish()) == reference
    assert job.steps().count(1) == 1 and job.events()[-1][3] in standbys


@pytest.mark.parametrize("script", [[TRAINER, "out"], [LIGHTNING, "out", "3"]], ids=["hf", "pl"])
@pytest.mark.warm
def test_a_trainer_restarts_from_standbys_and_again_while_the_next_ones_start(tmp_path, script):
    command = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=3", *script]
    plain = Job(tmp_path / "plain", command).finish()
    job = Job(
        tmp_path / "job",
        command,
        attach=["--standby", "hot"],
        kills="step:3:1:hold,step:5:1,step:9:2:hold,step:10:2",
        env={"UNBROKEN_HANG_TIMEOUT": "10m"},
    )
    job.wait_until_held()
    job.wait_for(lambda: "a hot standby for" in job.errors, "the standbys wait")
    first = job.standbys()
    job.release()
    job.wait_for(lambda: 4 in job.steps(), "the gate is passed")
    Gate(job.folder).close()
    job.wait_for(lambda: len(job.standbys() - first) == 3, "the next standbys start")
    second = job.standbys()
    job.wait_until_held()
    job.release()
    assert weights(job.finish()) == weights(plain)
    pids = list(dict.fromkeys(pid for what, *_, pid in job.events() if what == "step"))
    assert len(pids) == 3 and pids[1] in first and pids[2] in second


def test_a_command_without_a_launcher_is_restarted_and_each_training_has_a_run(tmp_path):
    command = (
        f'test -z "$RANK$LOCAL_RANK$WORLD_SIZE$MASTER_ADDR" && python {TRAINER} out 2 && python '
        f"{TRAINER} other"
    )
    plain = Job(tmp_path / "plain", ["python", TRAINER, "out", "2"]).finish()
    job = Job(
        tmp_path / "job", shell(tmp_path / "job", command), attach=[], kills="step:7:0"
    ).finish()
    assert weights(job) == weights(plain)
    assert job.outcome["restarts"] == 1 and job.steps().count(1) == 3
    assert [
        unbroken.open(f"{job.run}{suffix}").steps()[-1].step for suffix in ("", "-2", "-3")
    ] == [12, 12, 12]


@pytest.mark.parametrize(
    "flags", [[], ["--nproc-per-node", "2"]], ids=["its own ranks", "our ranks"]
)
def test_a_lightning_script_survives_kills_in_a_step_an_evaluation_and_a_save(tmp_path, flags):
    command = ["python", LIGHTNING, "out", "2"]
    plain = Job(tmp_path / "plain", command).finish()
    job = Job(
        tmp_path / "job", command, attach=flags, kills="step:5:1,evaluate:8:1,save:8:0"
    ).finish()
    assert weights(job) == weights(plain)
    assert job.outcome["restarts"] == 3 and job.steps().count(1) == 1


@pytest.mark.parametrize("start", ["python", "torchrun"])
def test_a_stop_signal_reaches_the_trainer_behind_a_shell_which_goes_no_further(tmp_path, start):
    job = Job(
        tmp_path,
        shell(tmp_path, f"{start} {UNMODIFIED}/light_trainer.py | cat\ntouch merged\n"),
        attach=[],
        kills="step:3:0:hold",
    )
    job.wait_until_held()
    job.process.send_signal(signal.SIGTERM)
    job.wait_for(lambda: "workers finish their step" in job.errors, "the signal is passed on")
    job.release()
    outcome = job.finish(143).outcome
    assert outcome["end_signal"] == "SIGTERM" and outcome["committed"] == job.steps()[-1] < 12
    assert not (tmp_path / "merged").exists()


def test_the_command_dies_with_the_supervisor_and_a_final_error_is_not_retried(tmp_path):
    (tmp_path / "wait.py").write_text(
        "import os, signal; open('pid', 'w').write(f'{os.getpid()} {os.getppid()} '); "
        "signal.pause()"
    )
    job = Job(tmp_path, shell(tmp_path, "torchrun wait.py; true"), attach=["--preload", ""])
    pids = wait_until(
        lambda: (tmp_path / "pid").exists() and (tmp_path / "pid").read_text().split(),
        "the worker",
        300,
    )
    job.process.kill()
    wait_for_exit(job.process.pid, *map(int, pids))
    job.finish(-signal.SIGKILL)

    (tmp_path / "wrong.py").write_text("open('starts', 'a').write('x'); raise SystemExit(4)")
    job = Job(
        tmp_path, shell(tmp_path, "torchrun wrong.py || exit 1"), attach=["--preload", ""]
    ).finish(4)
    assert (tmp_path / "starts").read_text() == "x" and "a restart cannot fix that" in job.outcome[
        "reason"
    ]


def launcher_of(job, rank=0):
    """Return the parent of a worker, which its title names, or None while there is none."""
    with contextlib.suppress(psutil.Error):
        for process in psutil.Process(job.process.pid).children(recursive=True):
            if f"(rank {rank})" in " ".join(process.cmdline()):
                return process.parent()


@pytest.mark.parametrize("launcher", ["torchrun", "deepspeed", "shell"])
def test_the_death_of_the_launcher_inside_the_command_costs_no_step(tmp_path, reference, launcher):
    commands = {name: command for name, (_, command) in launchers(0).items()}
    commands["shell"] = shell(
        tmp_path,
        f"torchrun --nproc-per-node 3 {TRAINER} out | cat\nsleep 1; echo merged >> merged\n",
    )
    (tmp_path / "hosts").write_text("localhost slots=3\n")
    env = IMPORT_ONCE | {
        "DS_ACCELERATOR": "cpu",
        "UNBROKEN_LOSE_AT_MOST": "100 steps",
        "UNBROKEN_HANG_TIMEOUT": "10m",
    }
    job = Job(
        tmp_path,
        commands[launcher],
        attach=[],
        kills="forward:7:0:hold",
        env=env,
        path=[ENGINES] * (launcher == "deepspeed"),
    )
    job.wait_until_held()
    launcher_of(job).kill()
    job.wait_for(lambda: "has died" in job.errors, "the supervisor notices")
    job.release()
    assert weights(job.finish()) == reference
    assert job.steps() == list(range(1, 13)) and unbroken.open(job.run).certify().certified
    assert job.outcome["restarts"] == 1 and "had not opened an unbroken run" not in job.errors
    assert launcher != "shell" or (tmp_path / "merged").read_text() == "merged\n"


def test_the_launchers_inside_the_commands_of_three_nodes_die_in_turn(tmp_path, reference):
    port, env = reserve_port(), IMPORT_ONCE | {"SABOTAGE_STEP_S": "0.5"}
    torchrun = ["torchrun", "--nnodes=3", "--master-addr=127.0.0.1", f"--master-port={port}"]
    jobs = [
        Job(
            tmp_path,
            [*torchrun, f"--node-rank={n}", TRAINER, "out"],
            attach=[],
            env=env,
            name=f"node{n}",
        )
        for n in range(3)
    ]
    try:
        for node, step in ((2, 3), (0, 8)):
            jobs[0].wait_for(lambda step=step: step in jobs[0].steps(), f"step {step}")
            time.sleep(random.Random(node).random() / 2)
            launcher_of(jobs[node], node).kill()
        assert [job.finish(timeout_s=240).outcome["restarts"] > 0 for job in jobs] == [True] * 3
    finally:
        for job in jobs:
            job.process.kill()
    assert weights(jobs[0]) == reference and len(jobs[0].steps()) <= 12 + 2 * 2


def test_a_signal_to_one_nodes_command_stops_the_job_on_all_nodes(tmp_path):
    (tmp_path / "train.py").write_text(ENDLESS_LOOP)
    torchrun = ["torchrun", "--nnodes=3", "--master-addr=127.0.0.1"]
    torchrun.append(f"--master-port={reserve_port()}")
    jobs = [
        Job(tmp_path, [*torchrun, f"--node-rank={n}", "train.py"], attach=[], name=f"node{n}")
        for n in range(3)
    ]
    try:
        jobs[0].wait_for(lambda: "step 3" in jobs[0].output, "step 3")
        jobs[1].process.terminate()
        wait_until(
            lambda: jobs[0].process.poll() is not None or "restarting" in jobs[0].errors,
            "node 0 reacts",
            240,
        )
        assert "restarting" not in jobs[0].errors
        assert [job.finish(143).outcome["restarts"] for job in jobs] == [0, 0, 0]
    finally:
        for job in jobs:
            job.process.kill()


def test_a_replacement_for_the_endpoints_node_finds_the_leader_in_the_folder(tmp_path):
    (tmp_path / "worker.sh").write_text("echo >> starts; until [ -e done ]; do sleep 0.2; done")
    meeting = ["--nnodes=2:2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{reserve_port()}"]

    def node(name, is_host):
        flags = ["--preload=", *meeting, f"--rdzv-conf=is_host={is_host}", "--local-addr=127.0.0.1"]
        command = ["python", "-m", "unbroken", "run", "--attach", "run", *flags, "--no-python"]
        return Job(tmp_path, [*command, "sh", "worker.sh"], name=name)

    def has_starts(number):
        return (path := tmp_path / "starts").exists() and len(path.read_text()) == number

    jobs = [node("first", True), node("second", False)]
    try:
        jobs[1].wait_for(lambda: has_starts(2) and any(tmp_path.glob("run/.leaders/*")), "a lease")
        lost = psutil.Process(jobs[0].process.pid)
        for process in [lost, *lost.children(recursive=True)]:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()
        jobs[1].wait_for(lambda: "leads the job" in jobs[1].errors, "the second node leads")
        jobs.append(node("replacement", False))
        jobs[2].wait_for(lambda: has_starts(4), "the workers run again")
        (tmp_path / "done").touch()
        for job in jobs[1:]:
            job.finish()
    finally:
        for job in jobs:
            job.process.kill()
            job.process.wait()


def test_the_leader_comes_back_if_it_dies_before_a_run_is_open(tmp_path):
    (tmp_path / "worker.sh").write_text(
        "echo $PPID >> starts$RANK; until [ -e done ]; do sleep 0.2; done"
    )
    torchrun = [
        "torchrun",
        "--nnodes=2",
        "--master-addr=127.0.0.1",
        f"--master-port={reserve_port()}",
        "--no-python",
    ]
    jobs = [
        Job(
            tmp_path,
            [*torchrun, f"--node-rank={n}", "sh", "worker.sh"],
            attach=["--preload="],
            name=f"node{n}",
        )
        for n in range(2)
    ]

    def starts():
        return [path.read_text().split() for path in sorted(tmp_path.glob("starts*"))]

    try:
        jobs[0].wait_for(lambda: list(map(len, starts())) == [1, 1], "the workers run")
        os.kill(int(starts()[0][0]), signal.SIGKILL)
        jobs[1].wait_for(lambda: list(map(len, starts())) == [2, 2], "the workers run again")
        (tmp_path / "done").touch()
        assert [job.finish().outcome["restarts"] for job in jobs] == [1, 1]
    finally:
        for job in jobs:
            job.process.kill()


def test_a_launchers_death_is_reported_as_a_failure(tmp_path):
    job = Job(
        tmp_path,
        ["torchrun", UNMODIFIED / "light_trainer.py"],
        attach=["--preload="],
        kills="step:3:0:hold",
    )
    job.wait_until_held()
    psutil.Process(job.events()[-1][3]).parent().kill()
    job.wait_for(lambda: "has died" in job.errors, "the supervisor notices")
    job.release()
    assert "1 failure" in job.finish().errors and job.steps() == list(range(1, 13))


def test_a_launcher_that_dies_at_random_moments_is_started_again(tmp_path):
    job = Job(
        tmp_path,
        ["torchrun", "--nproc-per-node=3", UNMODIFIED / "light_trainer.py"],
        attach=[],
        env={"SABOTAGE_STEP_S": "0.5"},
    )
    chance, killed = random.Random(0), []

    def command():
        with contextlib.suppress(psutil.Error):
            children = psutil.Process(job.process.pid).children()
            return next(
                (
                    one
                    for one in children
                    if "bin/torchrun" in " ".join(one.cmdline()) and one not in killed
                ),
                None,
            )

    for is_training in (False, True, False, True):
        num_steps = len(job.steps())
        victim = wait_until(command, "the command runs", 120)
        if is_training:
            job.wait_for(lambda num_steps=num_steps: len(job.steps()) > num_steps, "a step")
        time.sleep(chance.uniform(0, 1 if is_training else 4))
        victim.kill()
        killed.append(victim)
    assert job.finish().outcome["restarts"] == 4 and job.steps() == list(range(1, 13))
    assert unbroken.open(job.run).certify().certified


def test_a_launcher_that_keeps_dying_uses_up_the_restart_budget(tmp_path):
    (tmp_path / "kill.py").write_text(
        "import os, signal; open('starts', 'a').write('x'); os.kill(os.getppid(), 9); "
        "signal.pause()"
    )
    job = Job(
        tmp_path,
        shell(tmp_path, "torchrun kill.py; true"),
        attach=["--preload=", "--max-restarts=1"],
    ).finish(5)
    assert (tmp_path / "starts").read_text() == "xx" and job.outcome["restarts"] == 1


@pytest.mark.parametrize("start", ["python", "torchrun"])
def test_under_slurm_a_signal_to_the_worker_alone_is_no_success(tmp_path, start):
    job = Job(
        tmp_path,
        [start, UNMODIFIED / "light_trainer.py"],
        attach=[],
        kills="step:3:0:hold",
        env={"SLURM_JOB_ID": "7"},
    )
    job.wait_until_held()
    os.kill(job.events()[-1][3], signal.SIGUSR1)
    job.release()
    assert job.finish(128 + signal.SIGUSR1).outcome["committed"] == job.steps()[-1] < 12


PROBE = """
import builtins, json, sys
ours = [name for name in sys.modules if name.partition(".")[0] in ("unbroken", "torch", "msgspec")]
import sitecustomize
print(json.dumps([builtins.SABOTEUR, sitecustomize.__file__, sys.path[1:], ours]))
"""

LOOP = """
import sys, torch
print("hooks:", any(hasattr(finder, "is_unbroken") for finder in sys.meta_path))
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters())
for _ in range(2):
    model(torch.ones(1)).backward()
    optimizer.step()
"""


def test_other_python_processes_and_the_users_sitecustomize_are_unaffected(tmp_path):
    (tmp_path / "probe.py").write_text(PROBE)
    command = shell(tmp_path, "python - < probe.py; python probe.py")
    plain = json.loads(Job(tmp_path, command).finish().output.splitlines()[0])
    job = Job(tmp_path, command, attach=[]).finish()
    snippet, script = map(json.loads, job.output.splitlines()[:2])
    assert snippet == plain
    # It may train, so it has the launch record.
    assert script[:3] == plain[:3] and "torch" not in script[3]
    assert "has opened no run" in job.errors


def test_a_plain_loop_is_attached_by_default_and_nothing_is_patched_without_attach(tmp_path):
    (tmp_path / "loop.py").write_text(LOOP)
    job = Job(tmp_path, ["loop.py"], attach=["--preload", ""]).finish()
    assert "Attached to the loop at loop.py" in job.errors and "hooks: True" in job.output
    job = Job(tmp_path, ["python", "-m", "unbroken", "run", "--preload", "", "loop.py"]).finish()
    assert "hooks: False" in job.output and "follow(" not in job.errors


PREPARE = """
import inspect, sys
def count(words):
    for word in words:
        if word == "stop":
            break
        yield len(word)
sizes = iter(count(["a", "bc", "stop"]))
while True:
    size = next(sizes, None)
    if size is None:
        break
    print(size, type(sizes).__name__, inspect.currentframe().f_lineno, __name__, sys.argv[1:])
print(sorted(name for name in globals() if not name.startswith("__")))
{}["absent"]
"""


def test_a_script_that_trains_nothing_runs_as_it_does_plainly(tmp_path):
    (tmp_path / "prepare.py").write_text(PREPARE)
    command = shell(tmp_path, "python prepare.py x > out 2>&1; echo $? >> out")
    Job(tmp_path, command).finish()
    plain = (tmp_path / "out").read_text()
    Job(tmp_path, command, attach=[]).finish()
    assert (tmp_path / "out").read_text() == plain and "KeyError" in plain


def test_check_takes_an_attached_command(tmp_path):
    job = Job(
        tmp_path,
        [
            "python",
            "-m",
            "unbroken",
            "check",
            "--json",
            "--attach",
            "run",
            "--",
            "torchrun",
            TRAINER,
            "out",
        ],
    ).finish()
    assert job.outcome["verdict"] == "exact" and not job.run.exists()


@pytest.mark.parametrize(
    "launch", ["--nnodes 2 -- torchrun", "-- torchrun --nnodes 2 --rdzv-backend c10d"]
)
def test_check_does_not_wait_for_a_second_node(tmp_path, launch):
    command = ["python", "-m", "unbroken", "check", "--attach", "run", *launch.split(), TRAINER]
    errors = Job(tmp_path, command).finish(1).errors
    assert "unbroken check runs on one node" in errors and "has failed" not in errors


@pytest.mark.warm
def test_the_tutorials_script_is_checked_and_survives_a_kill(tmp_path):
    command = ["python", ROOT / "examples" / "plain_trainer.py", "out", "12"]
    job = Job(tmp_path / "job", command, attach=[], kills="step:7:0").finish()
    assert weights(job) == weights(Job(tmp_path / "plain", command).finish())
    assert job.steps().count(1) == 1 and unbroken.open(job.run).certify().certified
    checked = Job(
        tmp_path / "check",
        ["python", "-m", "unbroken", "check", "--json", "--attach", "run", "--", *command],
    ).finish()
    assert checked.outcome["verdict"] == "exact"
