"""`srun unbroken run` and the sbatch example on a real Slurm cluster of four nodes."""

import json
import os
import shlex

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED
from tests.rigs.hosts import PATH
from tests.rigs.journals import journal
from tests.rigs.launch import fault
from tests.rigs.paths import ROOT
from tests.rigs.slurm import slurm_cluster
from tests.rigs.torture_nodes import (
    STEPS,
    assert_exact,
    start_sources,
    whole,  # noqa: F401
)
from tests.rigs.torture_runs import SCRIPT
from tests.rigs.warm import run_python

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SHOW = [
    "--preload=",
    "--no-python",
    "sh",
    "-c",
    "echo rank $RANK/$WORLD_SIZE local $LOCAL_RANK $(hostname) gpus $CUDA_VISIBLE_DEVICES",
]


@pytest.fixture
def slurm():
    with slurm_cluster() as cluster:
        yield cluster


def test_I13_the_example_survives_a_dead_node_a_requeue_and_the_time_limit(slurm, tmp_path, whole):  # noqa: F811
    """Users have copies of the released file, so it must keep working as it is."""
    run, log = tmp_path / "run", tmp_path / "faults"
    faults = [fault("stop", 0, 5, 0), fault("stop", 0, 11, 1), fault("stop", 0, 17, 2)]
    env = {
        "UNBROKEN_FAULTS": json.dumps(faults),
        "UNBROKEN_FAULT_LOG": log,
        "UNBROKEN_HANG_TIMEOUT": "1h",
        "TORTURE_SLEEP": 0.2,
    }
    job = slurm.submit(
        "--gpus-per-node=1",
        ROOT / "examples/slurm/train.sbatch",
        "--nnodes=3",
        SCRIPT,
        run,
        str(STEPS),
        env=env,
    )

    def halt(count):
        slurm.until(
            lambda: (
                log.exists() and log.read_text().count("\n") == count and unbroken.open(run).steps()
            ),
            f"halt {count}",
            job,
        )

    def resume_after(name):
        slurm.until(
            lambda: slurm.output(job).count(f"{name}: workers finish their step") == 3, name, job
        )
        slurm.nodes["n1"].resume()

    halt(1)
    slurm.until(lambda: "waits as a spare" in slurm.output(job), "a spare", job)
    # A spare has no agent.
    victim = next(
        name for name in ("n2", "n3") if slurm.nodes[name].run("find", "/run", "-name", "*.sock")
    )
    slurm.kill(victim)
    halt(2)
    assert slurm.show("job", job)["Restarts"] == "0" and "the loss of its node" in slurm.output(job)

    slurm.boot(victim)
    slurm.run("scontrol", "requeue", job)  # sends SIGCONT and SIGTERM, as preemption does
    halt(3)
    assert slurm.show("job", job)["NumNodes"] == "4"

    slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=3")
    resume_after("SIGUSR1")
    slurm.until(
        lambda: slurm.show("job", job)["Restarts"] == "2", "the script requeues its job", job
    )
    slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=60")

    assert slurm.wait(job)["JobState"] == "COMPLETED"
    assert [size for _, size in start_sources(tmp_path)] == [3, 3, 3, 3]
    steps = [record["step"] for record in journal(run) if "units" in record]
    assert [step for step in steps if step > 5] == list(range(6, STEPS + 1)), (
        "a signal repeats no step"
    )
    assert_exact(tmp_path, whole)


@pytest.mark.slow
@pytest.mark.parametrize("victim", ["n1", "n2"], ids=["the batch host", "too few nodes"])
def test_I13_the_example_is_requeued_if_it_cannot_do_without_a_node(slurm, tmp_path, whole, victim):  # noqa: F811
    run, log = tmp_path / "run", tmp_path / "faults"
    env = {"UNBROKEN_FAULTS": json.dumps([fault("stop", 0, 5, 0)]), "UNBROKEN_FAULT_LOG": log}
    script = [
        ROOT / "examples/slurm/train.sbatch",
        "--rdzv-conf=on_signal=leave,join_timeout=15",
        SCRIPT,
        run,
        str(STEPS),
    ]
    job = slurm.submit("--nodes=2", "--gpus-per-node=1", *script, env=env)
    slurm.until(lambda: log.exists() and unbroken.open(run).steps(), "a checkpoint", job)
    slurm.kill(victim)
    ended = slurm.wait(job)
    assert (ended["JobState"], ended["Restarts"], ended["NumNodes"]) == ("COMPLETED", "1", "2")
    assert_exact(tmp_path, whole)


PREEMPTION = """
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=low Nodes=ALL PriorityTier=0 GraceTime=120
"""


def test_the_example_is_requeued_if_it_exits_within_the_grace_time_of_a_preemption(tmp_path):
    launcher = tmp_path / "unbroken"  # it ends as a real one does after SIGTERM, but starts at once
    launcher.write_text(
        "#!/bin/sh\n[ $SLURM_RESTART_COUNT ] && exit 0\ntrap 'exit 143' TERM\necho training\n"
        "sleep 200 & wait\n"
    )
    launcher.chmod(0o755)
    with slurm_cluster(1, PREEMPTION) as slurm:
        flags = ["--partition=low", "--nodes=1", "--gpus-per-node=1"]
        job = slurm.submit(
            *flags, ROOT / "examples/slurm/train.sbatch", env={"PATH": f"{tmp_path}:{PATH}"}
        )
        slurm.until(lambda: "training" in slurm.output(job), "the job runs", job)
        slurm.submit("--exclusive", "--wrap=true")
        ended = slurm.wait(job)
    assert (ended["JobState"], ended["Restarts"]) == ("COMPLETED", "1")


def test_the_components_of_a_heterogeneous_step_meet_in_any_order():
    command = ["unbroken", "run", "--nnodes=2", "--rdzv-conf=join_timeout=60", *SHOW]
    with slurm_cluster(2) as slurm:
        shown = slurm.run(
            "srun",
            "--nodelist=n2",
            "--gpus=1",
            *command,
            ":",
            "--nodelist=n1",
            "--gpus=2",
            *command,
        )
    assert sorted(shown.splitlines()) == [
        "rank 0/3 local 0 n1 gpus 0,1",
        "rank 1/3 local 1 n1 gpus 0,1",
        "rank 2/3 local 0 n2 gpus 0",
    ]


def test_one_task_per_gpu_shares_a_launcher(slurm):
    shown = slurm.run(
        "srun",
        "--nodes=2",
        "--ntasks-per-node=2",
        "--gpus-per-node=2",
        "unbroken",
        "run",
        "--nnodes=2",
        *SHOW,
    )
    assert sorted(shown.splitlines()) == [
        f"rank {rank}/4 local {rank % 2} n{1 + rank // 2} gpus 0,1" for rank in range(4)
    ]


def test_an_attached_command_trains_as_one_job_and_resumes(slurm, tmp_path):
    saboteur = [
        "env",
        f"PYTHONPATH={UNMODIFIED}/saboteur:{ROOT}",
        "SABOTAGE=step:7:1",
        f"SABOTAGE_DIR={tmp_path}",
    ]
    attach = [
        "UNBROKEN_LOSE_AT_MOST=2 steps",
        "unbroken",
        "run",
        "--attach",
        tmp_path / "run",
        "--nnodes=2",
    ]
    slurm.run(
        "srun", "--nodes=2", *saboteur, *attach, "--", "torchrun", UNMODIFIED / "light_trainer.py"
    )
    assert start_sources(tmp_path) == [("fresh", 2), ("memory", 2)]
    assert unbroken.open(tmp_path / "run").certify().final_step == 12


@pytest.mark.parametrize("nodes", [1, 2])
def test_lightnings_task_for_each_gpu_has_the_plain_bits_when_attached(tmp_path, nodes):
    srun = [
        "srun",
        f"--nodes={nodes}",
        "--ntasks-per-node=2",
        "--gpus-per-node=2",
        f"--chdir={tmp_path}",
        "env",
        "OMP_NUM_THREADS=1",
    ]
    saboteur = [
        f"PYTHONPATH={UNMODIFIED}/saboteur:{ROOT}",
        "SABOTAGE=step:7:1",
        f"SABOTAGE_DIR={tmp_path}",
    ]
    script = ["python", UNMODIFIED / "lightning_script.py"]
    with slurm_cluster(nodes) as slurm:
        slurm.run(*srun, "GLOO_SOCKET_IFNAME=eth0", *script, "plain", "2", str(nodes))
        slurm.run(
            *srun,
            *saboteur,
            "unbroken",
            "run",
            "--attach",
            "run",
            "--",
            *script,
            "out",
            "2",
            str(nodes),
        )
    assert (tmp_path / "out/model.safetensors").read_bytes() == (
        tmp_path / "plain/model.safetensors"
    ).read_bytes()
    assert start_sources(tmp_path) == [("fresh", 2 * nodes), ("memory", 2 * nodes)]


TASK = (
    r"import os; os.write(1, os.path.expandvars('$RANK $WORLD_SIZE $SLURM_PROCID "
    r"$SLURM_LOCALID\n').encode())"
)


@pytest.mark.parametrize(
    ("tasks", "command", "shown"),
    [
        ("-N1 -n2", "--attach run --nnodes $SLURM_NNODES -- python", ["0 2 0 0", "1 2 1 1"]),
        ("-N2 -n2", "--attach run -- torchrun --standalone", ["0 2 0 0", "1 2 1 0"]),
        ("-N1 -n2", "--attach run$SLURM_PROCID -- python", ["0 1 0 0", "0 1 1 1"]),
        ("-N2 -n2", "--attach /run/own-disk -- python", ["0 1 0 0", "0 1 1 0"]),
    ],
    ids=["one node", "a launcher for one node", "other folders", "other disks"],
)
def test_only_tasks_that_attach_the_same_folder_are_one_job(tmp_path, tasks, command, shown):
    (tmp_path / "task.py").write_text(TASK)
    with slurm_cluster(2) as slurm:
        output = slurm.run(
            "srun",
            *tasks.split(),
            f"--chdir={tmp_path}",
            "sh",
            "-c",
            f"unbroken run --preload= {command} task.py; true",
        )
    assert sorted(output.splitlines()) == shown


WORKER = """[ "$SLURM_RESTART_COUNT" ] && exit 0
trap 'echo committed; exit 0' TERM USR1
echo training
while :; do sleep 1; done
"""


def submit_attached(slurm, tmp_path, flags, *sbatch):
    """Submit a job of two nodes, and return it when it runs.

    Its workers end as real ones do, and finish after a requeue.
    """
    (tmp_path / "worker.sh").write_text(WORKER)
    options = " ".join(["--nodes=2", "--time=60", "--open-mode=append", *sbatch])
    (tmp_path / "job.sh").write_text(
        f"#!/bin/sh\n#SBATCH {options}\nsrun unbroken run --attach run --preload= {flags} sh "
        "worker.sh\n"
    )
    job = slurm.submit(f"--chdir={tmp_path}", tmp_path / "job.sh")
    slurm.until(lambda: slurm.output(job).count("training") == 2, "the workers run", job)
    return job


def test_a_job_that_stops_before_its_time_limit_is_not_completed(tmp_path):
    with slurm_cluster(2) as slurm:
        job = submit_attached(slurm, tmp_path, "-- torchrun --no-python", "--signal=USR1@120")
        slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=2")
        ended = slurm.wait(job)
    assert (ended["JobState"], ended["ExitCode"], ended["Restarts"]) == ("FAILED", "138:0", "0")


@pytest.mark.parametrize(
    ("sbatch", "limit"), [(["--signal=USR1@120"], 2), ([], 1)], ids=["warned", "not warned"]
)
def test_a_job_is_requeued_at_its_time_limit(tmp_path, sbatch, limit):
    with slurm_cluster(2) as slurm:
        job = submit_attached(slurm, tmp_path, "--requeue --no-python", *sbatch)
        slurm.run("scontrol", "update", f"JobId={job}", f"TimeLimit={limit}")
        slurm.until(lambda: slurm.show("job", job)["Restarts"] == "1", "the requeue", job)
        slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=60")
        ended = slurm.wait(job)
        assert (ended["JobState"], ended["Restarts"]) == ("COMPLETED", "1")
        assert slurm.output(job).count("committed") >= 2


def test_the_example_requeues_itself_once_at_the_time_limit(tmp_path):
    (tmp_path / "worker.sh").write_text(WORKER)
    with slurm_cluster(2) as slurm:
        example = [
            ROOT / "examples/slurm/train.sbatch",
            "--preload=",
            "--no-python",
            "sh",
            "worker.sh",
        ]
        job = slurm.submit("--nodes=2", "--gpus-per-node=1", f"--chdir={tmp_path}", *example)
        slurm.until(lambda: slurm.output(job).count("training") == 2, "the workers run", job)
        slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=3")
        slurm.until(lambda: slurm.show("job", job)["Restarts"] == "1", "the requeue", job)
        slurm.run("scontrol", "update", f"JobId={job}", "TimeLimit=60")
        ended = slurm.wait(job)
    assert (ended["JobState"], ended["Restarts"]) == ("COMPLETED", "1")


@pytest.mark.parametrize(
    ("flags", "state"),
    [([], "CANCELLED"), (["--signal=USR1"], "FAILED")],
    ids=["cancelled", "signalled"],
)
def test_a_job_is_not_requeued_after_scancel(tmp_path, flags, state):
    with slurm_cluster(2) as slurm:
        job = submit_attached(slurm, tmp_path, "--requeue --no-python", "--signal=USR1@120")
        slurm.run("scancel", *flags, job)
        ended = slurm.wait(job)
        assert (ended["JobState"], ended["Restarts"]) == (state, "0")
        assert "is not requeued" in slurm.output(job)


SWEEP = """
import os, sys, torch, unbroken
task = int(os.environ["SLURM_PROCID"])
model = torch.nn.Linear(2, 2)
data = unbroken.Batches(torch.utils.data.TensorDataset(torch.ones(8, 2)), global_batch=2, seed=0)
run = unbroken.Run(sys.argv[1].format(task), model=model, optimizer=torch.optim.SGD(model.parameters()), data=data, total_steps=2)
for batch in run:
    for micro in batch:
        micro.backward(model(micro.data[0]).sum())
    run.step()
print(task, os.environ["RANK"], os.environ["WORLD_SIZE"], run.completed)
"""  # noqa: E501


@pytest.mark.parametrize("folder", ["{tmp_path}/run{{}}", "/run/own-disk"])
def test_tasks_with_folders_of_their_own_are_a_sweep(slurm, tmp_path, folder):
    (tmp_path / "sweep.py").write_text(SWEEP)
    sweep = [
        "unbroken",
        "run",
        "--preload=",
        "--max-restarts=0",
        tmp_path / "sweep.py",
        folder.format(tmp_path=tmp_path),
    ]
    assert sorted(slurm.run("srun", "--nodes=2", "--gpus-per-node=2", *sweep).splitlines()) == [
        "0 0 1 2",
        "1 0 1 2",
    ]


COMPETING = """
import os, sys, time, pathlib, torch, unbroken
torch.manual_seed(0)
model = torch.nn.Linear(2, 2)
data = unbroken.Batches(torch.utils.data.TensorDataset(torch.ones(8, 2)), global_batch=2, seed=0)
for folder in map(pathlib.Path, sys.argv[1:]):
    try:
        run = unbroken.Run(folder, model=model, optimizer=torch.optim.SGD(model.parameters()), data=data, total_steps=2)
        break
    except unbroken.Fenced:
        if str(folder) == sys.argv[-1]:
            raise
if os.environ["RANK"] == "0":
    print(folder.name, os.environ["WORLD_SIZE"])
folder.with_suffix(".taken").touch()
while len(list(folder.parent.glob("*.taken"))) < 2 and os.environ["GROUP_WORLD_SIZE"] == "1":
    time.sleep(0.1)
run.close()
"""  # noqa: E501


@pytest.mark.parametrize(
    "task", ["exec {run} a b", "{run} a || {run} b"], ids=["in the script", "in the shell"]
)
def test_tasks_that_take_the_next_folder_when_refused_are_a_sweep(slurm, tmp_path, task):
    (tmp_path / "sweep.py").write_text(COMPETING)
    task = task.format(run="unbroken run --preload= --max-restarts=0 --nproc-per-node=2 sweep.py")
    assert sorted(
        slurm.run("srun", "--nodes=2", f"--chdir={tmp_path}", "sh", "-c", task).splitlines()
    ) == ["a 2", "b 2"]


def test_tasks_that_open_no_run_are_jobs_with_their_own_exit_codes(slurm):
    task = (
        "unbroken run --preload= --max-restarts=0 --no-python sh -c 'echo -n $RANK/$WORLD_SIZE; "
        "exit $((3 * SLURM_PROCID))'; echo =$?"
    )
    task = f"unset SLURM_TASK_PID; {task}"  # the launchers vote as if no shell had started them
    shown = slurm.run("srun", "--nodes=1", "--ntasks=2", "--gpus-per-node=2", "sh", "-c", task)
    assert sorted(shown.splitlines()) == ["0/1=0", "0/1=3"]


def test_I13_tasks_of_one_node_that_open_the_same_run_train_together(slurm, tmp_path, whole):  # noqa: F811
    slurm.run(
        "srun",
        "--nodes=1",
        "--ntasks=2",
        "unbroken",
        "run",
        "--max-restarts=0",
        SCRIPT,
        tmp_path / "run",
        str(STEPS),
    )
    assert start_sources(tmp_path) == [("fresh", 2)] and os.listdir(tmp_path) == ["run"]
    assert_exact(tmp_path, whole)


def test_I13_tasks_with_a_bound_gpu_each_train_together(slurm, tmp_path, whole):  # noqa: F811
    slurm.run(
        "srun",
        "--nodes=2",
        "--ntasks=3",
        "--gpus-per-task=1",
        "unbroken",
        "run",
        "--max-restarts=0",
        SCRIPT,
        tmp_path / "run",
        str(STEPS),
    )
    assert start_sources(tmp_path) == [("fresh", 3)]
    assert_exact(tmp_path, whole)


def test_a_batch_script_runs_alone_even_if_it_inherits_the_variables_of_a_step(slurm, tmp_path):
    sbatch = [
        "sbatch",
        "--parsable",
        "--nodes=2",
        "--ntasks=2",
        "--gpus-per-node=2",
        f"--output={tmp_path}/out",
    ]
    job = slurm.run("srun", *sbatch, "--wrap", shlex.join(["unbroken", "run", *SHOW]))
    assert slurm.wait(job)["JobState"] == "COMPLETED"
    assert (tmp_path / "out").read_text().count("rank 0/1 ") == 1


def test_an_interactive_shell_runs_alone(slurm):
    # Only the first task has the terminal.
    typed = f"[ $SLURM_PROCID = 1 ] || unbroken run {shlex.join(SHOW)}"
    command = shlex.join(
        ["srun", "--pty", "--nodes=1", "--ntasks=2", "--gpus-per-node=2", "sh", "-c", typed]
    )
    assert "rank 0/1 " in slurm.run("script", "--quiet", "--command", command, "/dev/null")


def test_the_controller_follows_the_commands_of_plan(slurm, tmp_path):
    slurm.run("scontrol", "update", "PartitionName=main", "State=DOWN")
    last, named, first = (
        slurm.submit(*flags, "--wrap=true")
        for flags in (["-N3"], ["-N1", "--job-name=a b; $c"], ["-N2"])
    )
    (tmp_path / "jobs.csv").write_text(
        f"job,nodes,value,hours\n{last},3,1,1\na b; $c,1,10,1\n{first},2,100,1\n"
    )
    (tmp_path / "nodes.csv").write_text("node,risk\nn1,0.9\nn2,0.02\nn3,0.1\nn4,0.01\n")
    plan = run_python(
        "-m",
        "unbroken",
        "plan",
        "--jobs",
        tmp_path / "jobs.csv",
        "--node-risks",
        tmp_path / "nodes.csv",
    )
    commands = [line for line in plan.stdout.splitlines() if line.strip().startswith("scontrol")]
    assert len(commands) == 3, plan
    slurm.run("sh", "-ec", "\n".join(commands))
    assert slurm.run("squeue", "-h", "--sort=-p", "-o", "%i").split() == [first, named, last]
    slurm.run("scontrol", "update", "PartitionName=main", "State=UP")
    assert [slurm.wait(job)["NodeList"] for job in (first, named, last)] == [
        "n[2,4]",
        "n3",
        "n[2-4]",
    ]
