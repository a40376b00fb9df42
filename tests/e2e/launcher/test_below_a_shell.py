"""A program restarts while its shell waits, and the shell sees what it would see without us."""

import os
import random
import signal
import time
from collections import Counter

import pytest

from tests.rigs.attached import UNMODIFIED, Job
from unbroken.cluster.launcher.evidence import WEDGED_S
from unbroken.core.host.os import is_alive

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("runtime")]

TRAIN = f"python {UNMODIFIED}/seeded_loop.py"
MEMBER = f"python {UNMODIFIED}/unseeded_member.py"
TUNED = f"{UNMODIFIED}/tuned.py"
TORCHRUN = "torchrun --standalone --nproc-per-node 3"


def shell(folder, *lines, attach=("--loops",)):
    command = ["bash", "-c", "\n".join(lines)]
    return Job(folder, command, attach=attach, env={"UNBROKEN_HANG_TIMEOUT": "off"})


def weights(job):
    return {path.name: path.read_text() for path in job.folder.glob("weights-*")}


@pytest.fixture(scope="module")
def plain(tmp_path_factory):
    folder = tmp_path_factory.mktemp("plain")
    return weights(shell(folder, f"{TRAIN} 1; {TRAIN} 2", attach=None).finish())


def test_of_two_trainings_side_by_side_only_the_killed_one_restarts(tmp_path, plain):
    both = f"for seed in 1 2; do {TRAIN} $seed wait > $seed.log & done"
    job = shell(tmp_path, "echo once >> starts", both, "wait")
    job.wait_for(lambda: len(list(tmp_path.glob("waits-*"))) == 2, "both train")
    os.kill(int(next(tmp_path.glob("waits-1-*")).name.split("-")[2]), signal.SIGKILL)
    job.wait_for(lambda: len(list(tmp_path.glob("waits-1-*"))) == 2, "it has restarted")
    (tmp_path / "go").touch()
    assert weights(job.finish()) == plain and job.outcome["restarts"] == 1
    assert (tmp_path / "starts").read_text() == "once\n"
    assert (tmp_path / "2.log").read_text().split()[1::2] == list("01234567")
    assert (tmp_path / "1.log").read_text().count("step 0") == 1


def results(job):
    return {path.parent: path.read_text() for path in job.folder.glob("out-*/result")}


@pytest.mark.parametrize("variable", ["", "FOLD=$fold"])
def test_equal_commands_side_by_side_repeat_their_own_draws_and_folders(tmp_path, variable):
    both = f"for fold in 1 2; do {variable} {MEMBER} same & done; wait"
    first = results(shell(tmp_path, both).finish())
    for folder in first:
        (folder / "result").unlink()

    job = shell(tmp_path, both).finish()
    assert len(first) == 2 and results(job) == first and job.outcome["restarts"] == 0


def test_a_killed_training_repeats_its_own_draws_beside_an_equal_command(tmp_path):
    for name in ("hold-same-3", "kill-same-5"):
        (tmp_path / name).touch()
    job = shell(tmp_path, f"for fold in 1 2; do FOLD=$fold {MEMBER} same & done; wait")
    job.wait_for(lambda: len(list(tmp_path.glob("run*/run.json"))) == 2, "both train")
    job.wait_for((tmp_path / "held-same-3").exists, "one is held")
    (tmp_path / "held-same-3").unlink()

    targets = {text.split()[0] for text in results(job.finish()).values()}
    assert len(targets) == 2 and job.outcome["restarts"] == 1


def unkilled(folder, killed):
    """Return the seeds of the other trainings whose three ranks have begun."""
    marks = Counter(path.name.split("-")[1] for path in folder.glob("pid-*"))
    return [seed for seed, ranks in marks.items() if ranks == 3 and seed not in killed]


def test_equal_commands_of_three_ranks_are_killed_and_end_with_their_own_plain_weights(tmp_path):
    train = f"{TORCHRUN} {UNMODIFIED}/unseeded_ranks.py"
    job = shell(tmp_path, f"for fold in 1 2; do {train} & done; wait")
    draws, seeds = random.Random(0), []
    for rank in (0, 2):
        job.wait_for(lambda: unkilled(tmp_path, seeds), "another training has begun")
        seeds.append(unkilled(tmp_path, seeds).pop())
        time.sleep(draws.uniform(0.5, 2))  # the kill falls at any point of a step
        (mark,) = tmp_path.glob(f"pid-{seeds[-1]}-{rank}-*")
        os.kill(int(mark.name.split("-")[3]), signal.SIGKILL)
    (tmp_path / "go").touch()
    assert job.finish().outcome["restarts"] == 2

    plain = shell(tmp_path / "plain", "touch go", *(f"{train} {s}" for s in seeds), attach=None)
    assert weights(job) == weights(plain.finish()) and len(weights(job)) == 2


@pytest.mark.parametrize(
    ("then", "code", "restarts"),
    [
        (f"{TORCHRUN} {TUNED} --seed 2", 0, 1),
        (f"python {TUNED} --seed 2", 0, 1),
        (f"{TRAIN} 2 error", 5, 3),
    ],
    ids=["torchrun", "python", "given up"],
)
def test_the_outcome_has_the_restart_of_an_earlier_torchrun(tmp_path, then, code, restarts):
    (tmp_path / "kill-1-5").touch()
    job = shell(tmp_path, f"{TORCHRUN} {TUNED}", then).finish(code)
    killed, *errors = job.outcome["failures"]
    assert killed["error"] == "SIGKILL" and bool(errors) == bool(code)
    assert job.outcome["restarts"] == restarts
    assert f"see `unbroken report {job.run}`" in job.errors


def test_a_set_up_that_has_repeated_its_neighbours_draws_runs_again(tmp_path):
    (tmp_path / "fail-old-5").touch()
    shell(tmp_path, f"{MEMBER} old", attach=["--loops", "--max-restarts=0"]).finish(5)
    (old,) = tmp_path.glob("out-*")
    (tmp_path / "fail-old-5").rename(tmp_path / "hold-set-up-old")
    (tmp_path / "hold-set-up-new").touch()

    is_late = "until [ -e held-set-up-new ]; do sleep 0.1; done"
    job = shell(tmp_path, f"{MEMBER} new &", is_late, f"{MEMBER} old &", "wait")
    job.wait_for((tmp_path / "held-set-up-old").exists, "both are in their set-up")
    for held in tmp_path.glob("held-*"):
        held.unlink()

    found = {folder: text.split()[:2] for folder, text in results(job.finish()).items()}
    assert found[old][1] == "old" and len({target for target, _ in found.values()}) == 2


@pytest.mark.parametrize(("joint", "code"), [("||", 0), ("&&", 5)])
def test_the_shell_gets_the_exit_code_of_a_program_that_is_given_up(tmp_path, plain, joint, code):
    line = f"{TRAIN} 1 error 2> 1.log {joint} {TRAIN} 2"
    job = shell(tmp_path, "echo once >> starts", line, attach=["--loops", "--max-restarts=1"])
    assert weights(job.finish(code)) == ({} if code else {"weights-2": plain["weights-2"]})
    assert (tmp_path / "starts").read_text() == "once\n"
    assert "this setting does not work" in job.errors


def test_I28_tools_keep_their_streams_signals_and_exit_codes(tmp_path):
    (tmp_path / "tool.py").write_text("import os, signal, sys; exec(sys.argv[1])")
    server = "python tool.py 'os.mkdir(\"up\"); signal.pause()' &"
    ready = "until rmdir up 2> /dev/null; do sleep 0.05; done"
    lines = [
        "echo text | python tool.py 'print(input().upper()); sys.exit(3)'; echo $?",
        "python tool.py 'os.abort()'; echo $?",
        "python tool.py '1 / 0'; echo $?",
        *(f"{server} {ready}; kill -{name} $!; wait $!; echo $?" for name in ("TERM", "KILL")),
    ]
    expected = shell(tmp_path, *lines, attach=None).finish().output.split()
    job = shell(tmp_path, *lines).finish()
    assert job.output.splitlines()[:-1] == expected == ["TEXT", "3", "134", "1", "143", "137"]
    assert job.outcome["restarts"] == 0


@pytest.mark.parametrize("tool", ["raise ValueError", "os.kill(os.getpid(), 9)"])
def test_a_script_whose_training_has_finished_runs_once_and_keeps_its_exit_code(tmp_path, tool):
    (tmp_path / "plot.py").write_text(f"import os; print('plot', flush=True); {tool}")
    job = shell(tmp_path, f"{TRAIN} 1", "echo sent >> mails", "python plot.py >> mails")
    assert job.finish(1 if "Error" in tool else 137).outcome["restarts"] == 0
    assert (tmp_path / "mails").read_text() == "sent\nplot\n"


def test_trainings_in_the_background_are_protected_and_a_server_lives_on(tmp_path, plain):
    sweep = f"(for seed in 1 2; do {TRAIN} $seed wait; done) &"
    job = shell(tmp_path, "sleep 600 & echo $! > server", sweep)
    job.wait_for(lambda: any(tmp_path.glob("waits-1-*")), "it trains")
    os.kill(int(next(tmp_path.glob("waits-1-*")).name.split("-")[2]), signal.SIGKILL)
    job.wait_for(lambda: len(list(tmp_path.glob("waits-1-*"))) == 2, "it has restarted")
    (tmp_path / "go").touch()
    assert weights(job.finish()) == plain and job.outcome["restarts"] == 1
    server = int((tmp_path / "server").read_text())
    assert is_alive(server)
    os.kill(server, signal.SIGKILL)


HALF_MADE = """
import os
os.system("[ -e data ] || touch data")
os.path.exists("room") or os.environ["TORCHELASTIC_RESTART_COUNT"] != "0" or os.kill(os.getpid(), 9)
"""
KILLED_ONCE = """
import os
from pathlib import Path
if not os.path.exists("data/first"):
    os.mkdir("data")
    Path("data/first").write_text("1")
    with open("data/second", "a") as file:
        print("2", file=file, flush=True)
        os.environ["TORCHELASTIC_RESTART_COUNT"] == "0" and os.kill(os.getpid(), 9)
        print("3", file=file)
"""


@pytest.mark.parametrize("redirect", ["", "> prepare.log", "> rows", "| cat", "& wait $!"])
def test_a_killed_preparation_runs_again_unless_its_output_is_data(tmp_path, plain, redirect):
    (tmp_path / "prepare.py").write_text(KILLED_ONCE)
    job = shell(tmp_path, "echo once >> starts", f"python prepare.py {redirect}", f"{TRAIN} 1")
    is_repeated = redirect in ("", "> prepare.log")
    job.finish(0 if is_repeated else 4)
    assert weights(job) == ({"weights-1": plain["weights-1"]} if is_repeated else {})
    assert (tmp_path / "data/second").read_text() == ("2\n3\n" if is_repeated else "2\n")
    assert (tmp_path / "starts").read_text() == "once\n"


@pytest.mark.parametrize(
    ("preparation", "code"),
    [
        ("python prepare.py || exit", 137),
        ("python prepare.py", 4),
        ("sh -c 'touch data; [ -f room ] || kill -9 $$' || exit", 137),
    ],
)
def test_a_killed_preparation_is_no_success_and_the_remedy_works(
    tmp_path, plain, preparation, code
):
    (tmp_path / "prepare.py").write_text(HALF_MADE)
    lines = "echo once >> starts", f"if [ ! -f data ]; then {preparation}; fi", f"{TRAIN} 1"
    job = shell(tmp_path, *lines).finish(code)
    assert not weights(job) and "Remove" in job.errors
    assert (tmp_path / "starts").read_text() == "once\n"
    if "python" in preparation:
        assert not weights(shell(tmp_path, *lines).finish(4)), "the script skips the preparation"
    (tmp_path / "data").unlink()
    (tmp_path / "room").touch()
    assert weights(shell(tmp_path, *lines).finish()) == {"weights-1": plain["weights-1"]}


@pytest.mark.deadline
def test_a_launcher_inside_the_script_has_time_to_restart_after_a_hang(tmp_path, plain):
    # The restart's set-up lasts longer than hung workers get to exit.
    set_up = f"if ls waits-*; then touch go; sleep {2.5 * WEDGED_S}; fi"
    script = (UNMODIFIED / "seeded_loop.py").read_text()
    (tmp_path / "train.py").write_text(f"import os\nos.system({set_up!r})\n{script}")
    command = ["bash", "-c", "torchrun --standalone --local-addr=127.0.0.1 train.py 1 wait; true"]
    job = Job(tmp_path, command, attach=["--loops"], env={"UNBROKEN_HANG_TIMEOUT": "5s"}).finish()
    assert weights(job) == {"weights-1": plain["weights-1"]}
    assert job.errors.count("workers started again") == 1
