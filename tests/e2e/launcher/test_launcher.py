"""`unbroken run` with toy scripts: restarts, budgets, orphans, signals, exit codes.

No training library is needed for any of it.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from typer.testing import CliRunner

from tests.rigs.launch import Ended, run_job
from tests.rigs.launched import COLD, MARK, launched
from tests.rigs.ports import reserve_port
from tests.rigs.waiting import wait_for_exit, wait_until
from tests.rigs.warm import search_path
from unbroken.cli.app import app
from unbroken.core.host.os import is_alive

THREE = ("--nproc-per-node", "3")


@pytest.mark.long
def test_a_killed_worker_is_seen_at_once_and_all_start_again(tmp_path: Path) -> None:
    script = """
if ATTEMPT == 0:
    wait_for(lambda: len(marks("start")) == 3)
    if RANK == 1:
        mark("killed"); os.kill(os.getpid(), signal.SIGKILL)
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    time.sleep(600)
"""
    with launched(tmp_path, script, *THREE) as job:
        assert job.wait() == 0, job.stderr
        first, second = job.marks()[:3], job.marks()[3:]
        assert sorted(mark["rank"] for mark in second) == [0, 1, 2]
        assert not any(is_alive(mark["pid"]) for mark in first)
        outcome = job.outcome()
        assert (outcome["exit_code"], outcome["restarts"]) == (0, 1)
        failure = outcome["failures"][0]
        assert (failure["codes"], failure["rank"], failure["error"]) == ([[1, -9]], 1, "SIGKILL")
        (killed,) = job.marks("killed")
        assert killed["at"] < failure["at_s"] < min(mark["at"] for mark in second)


@pytest.mark.long
def test_workers_that_start_again_have_stood_by_and_none_is_left_at_the_end(tmp_path: Path) -> None:
    script = """
if ATTEMPT == 0:
    time.sleep(600)
"""
    with launched(tmp_path, script, "--nproc-per-node", "2", "--preload", "json") as job:
        first = [mark["pid"] for mark in job.wait_for_marks("start", 2)]

        def standing() -> list[int]:
            children = [
                one
                for one in psutil.process_iter(["ppid", "cmdline"])
                if one.info["ppid"] == job.process.pid
            ]
            return [
                child.pid
                for child in children
                if "standby worker" in " ".join(child.info["cmdline"] or ())
            ]

        wait_until(lambda: len(standing()) == 2, "two standby processes")
        standby = standing()
        os.kill(first[0], signal.SIGKILL)
        assert sorted(mark["pid"] for mark in job.wait_for_marks("start", 4)[2:]) == sorted(standby)
        assert job.wait() == 0, job.stderr
        wait_for_exit(*first, *standby)


@pytest.mark.long
@pytest.mark.parametrize("redirects", ["0", "3"])
def test_always_failing_uses_the_budget_and_names_code_and_logs(
    tmp_path: Path, redirects: str
) -> None:
    with launched(tmp_path, "sys.exit(7)", "--max-restarts", "3", "--redirects", redirects) as job:
        assert job.wait() == 5
        assert len(job.marks()) == 4
        outcome = job.outcome()
        assert (outcome["exit_code"], outcome["restarts"], outcome["worker_exit_codes"]) == (
            5,
            3,
            {"0": 7},
        )
        last = job.stderr.splitlines()[-1]
        assert "3 restarts in" in last and "exit code 7" in last
        assert f"(logs: {outcome['log_dir']})" in last
        (found,) = Path(outcome["log_dir"]).rglob("failures.json")
        failures = json.loads(found.read_bytes())
        assert [failure["codes"] for failure in failures] == [[[0, 7]]] * 4
        assert bool(list(Path(outcome["log_dir"]).rglob("stdout.log"))) is (redirects == "3")


@pytest.mark.long
@pytest.mark.parametrize("preload", ["", "json"], ids=["cold", "warm"])
def test_a_grandchild_that_ignores_sigterm_is_gone_before_the_next_attempt(
    tmp_path: Path, preload: str
) -> None:
    """One in the worker's session, one in a session of its own, one that is another program in a
    session of its own.
    """
    script = """
import subprocess
if ATTEMPT == 0 and RANK == 1:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    for own in (False, True):
        child = os.fork()
        if child == 0:
            if own:
                os.setsid()
            mark("grandchild", child=os.getpid())
            time.sleep(600)
    code = "import signal, time; signal.signal(signal.SIGTERM, signal.SIG_IGN); print(flush=True); time.sleep(600)"
    other = subprocess.Popen([sys.executable, "-c", code], start_new_session=True, stdout=subprocess.PIPE)
    other.stdout.readline()
    mark("grandchild", child=other.pid)
    wait_for(lambda: len(marks("grandchild")) == 3)
    os.kill(os.getpid(), signal.SIGKILL)
elif ATTEMPT == 0:
    time.sleep(600)
for found in marks("grandchild"):
    try:
        state = open(f"/proc/{found['child']}/stat").read().rsplit(")", 1)[1].split()[0]
    except OSError:
        state = "gone"
    mark("seen", state=state)
"""  # noqa: E501
    with launched(
        tmp_path, script, *THREE, "--preload", preload, env={"OMP_NUM_THREADS": "1"}
    ) as job:
        assert job.wait() == 0, job.stderr
        assert len(job.marks("seen")) == 9
        assert {mark["state"] for mark in job.marks("seen")} <= {"gone", "Z", "X"}
        assert "is gone" not in job.stderr, "the fork server is none of them"


@pytest.mark.long
@pytest.mark.parametrize("preload", ["", "json"], ids=["cold", "warm"])
def test_twenty_quick_restarts_while_workers_hold_the_port(tmp_path: Path, preload: str) -> None:
    script = """
import socket
held = socket.create_connection((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])), timeout=10)
if ATTEMPT < 20:
    if RANK == ATTEMPT % 2:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(600)
"""  # noqa: E501
    with launched(tmp_path, script, "--nproc-per-node", "2", "--preload", preload) as job:
        assert job.wait(120) == 0, job.stderr
        assert job.outcome()["restarts"] == 20
        assert {failure["error"] for failure in job.outcome()["failures"]} == {"SIGKILL"}


@pytest.mark.long
def test_the_whole_error_with_its_remedy_is_shown_at_the_end(tmp_path: Path) -> None:
    script = (
        "import unbroken; raise unbroken.LayoutMismatch('other facts:\\n  units: created with 4, "
        "now 8\\nGive them as they were')"
    )
    with launched(tmp_path, script, "--redirects", "3") as job:
        assert job.wait() == 4
        *_, remedy, last = job.stderr.splitlines()
        assert remedy == "Give them as they were"
        assert "rank 0 ended with that error; a restart cannot fix that (logs: " in last
        assert job.stderr.count("other facts") == 1
        assert job.outcome()["failures"][0]["message"].endswith("now 8\nGive them as they were")


MISTAKE = """
class Wrong(ValueError): pass
time.sleep(0.3 * RANK)
raise Wrong("units=3")
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "code"),
    [
        pytest.param(MISTAKE, 1, marks=pytest.mark.deadline),
        ("import no_such_module", 1),
        ("def f(:", 1),
        ("open('no such file')", 1),
        (
            "import argparse; made = argparse.ArgumentParser(); made.add_argument('data'); "
            "made.parse_args()",
            2,
        ),
    ],
)
def test_a_mistake_that_every_rank_makes_is_not_tried_again(
    tmp_path: Path, script: str, code: int
) -> None:
    with launched(tmp_path, script, "--nproc-per-node", "2") as job:
        assert job.wait() == code
        assert job.outcome()["restarts"] == 0
        assert "no run was opened, and a restart cannot fix that" in job.outcome()["reason"]
        assert job.outcome()["worker_exit_codes"] == {"0": code, "1": code}


@pytest.mark.long
def test_a_torn_error_file_does_not_harm_the_launcher(tmp_path: Path) -> None:
    script = """
if ATTEMPT == 0:
    open(os.environ["TORCHELASTIC_ERROR_FILE"], "w").write('{"message": {"mess')
    sys.exit(9)
"""
    with launched(tmp_path, script) as job:
        assert job.wait() == 0, job.stderr
        assert job.outcome()["failures"][0]["error"] == "exit code 9"


@pytest.mark.long
@pytest.mark.parametrize(("sent", "got"), [("SIGUSR1", "SIGUSR1"), ("SIGINT", "SIGTERM")])
def test_a_stop_request_reaches_every_worker_and_is_a_success_if_they_finish(
    tmp_path: Path, sent: str, got: str
) -> None:
    script = """
def finish(number, frame):
    mark("got", signal=signal.Signals(number).name)
    sys.exit(0)
signal.signal(signal.SIGTERM, finish); signal.signal(signal.SIGUSR1, finish)
mark("armed")
time.sleep(600)
"""
    with launched(tmp_path, script, *THREE) as job:
        job.wait_for_marks("armed", 3)
        job.signal(signal.Signals[sent])
        assert job.wait() == 128 + signal.Signals[sent], job.stderr
        assert [mark["signal"] for mark in job.marks("got")] == [got] * 3
        assert job.outcome()["restarts"] == 0


@pytest.mark.long
def test_workers_that_do_not_end_are_killed_after_the_grace(tmp_path: Path) -> None:
    script = "signal.signal(signal.SIGTERM, signal.SIG_IGN); mark('armed'); time.sleep(600)"
    with launched(
        tmp_path, script, "--nproc-per-node", "2", env={"UNBROKEN_GRACE_S": "0.5"}
    ) as job:
        pids = [mark["pid"] for mark in job.wait_for_marks("armed", 2)]
        job.signal(signal.SIGTERM)
        assert job.wait() == 128 + signal.SIGTERM
        wait_for_exit(*pids)
        assert job.outcome()["worker_exit_codes"] == {"0": -9, "1": -9}


@pytest.mark.real
def test_no_worker_outlives_a_killed_launcher(tmp_path: Path) -> None:
    script = "signal.signal(signal.SIGTERM, signal.SIG_IGN); mark('armed'); time.sleep(600)"
    with launched(tmp_path, script, *THREE) as job:
        pids = [mark["pid"] for mark in job.wait_for_marks("armed", 3)]
        job.signal(signal.SIGKILL)
        wait_for_exit(*pids)


@pytest.mark.long
def test_what_a_worker_left_running_ends_with_the_job(tmp_path: Path) -> None:
    script = """
child = os.fork()
if child == 0:
    time.sleep(600)
mark("child", child=child)
"""
    with launched(tmp_path, script) as job:
        assert job.wait() == 0, job.stderr
        wait_for_exit(*[mark["child"] for mark in job.marks("child")])


@pytest.mark.long
def test_workers_are_told_who_their_launcher_is(tmp_path: Path) -> None:
    script = """
mark("env", parent=os.getppid(), **{name: os.environ.get(name) for name in (
    "UNBROKEN_LAUNCHER_PID", "UNBROKEN_KEEPER_PID", "UNBROKEN_LAUNCH_FILE", "WORLD_SIZE", "LOCAL_RANK", "OMP_NUM_THREADS")})
"""  # noqa: E501
    with launched(tmp_path, script, "--nproc-per-node", "2") as job:
        assert job.wait() == 0, job.stderr
        for mark in job.marks("env"):
            assert (
                mark["UNBROKEN_LAUNCHER_PID"]
                == mark["UNBROKEN_KEEPER_PID"]
                == str(mark["parent"])
                == str(job.process.pid)
            )
            assert mark["UNBROKEN_LAUNCH_FILE"]
            assert (mark["WORLD_SIZE"], mark["LOCAL_RANK"], mark["OMP_NUM_THREADS"]) == (
                "2",
                str(mark["rank"]),
                "1",
            )
        assert not list(tmp_path.glob("unbroken-run-*")), "nothing is left behind after a success"


@pytest.mark.long
def test_torchruns_flags_for_output_work(tmp_path: Path) -> None:
    script = "print('hello from', RANK)"
    with launched(
        tmp_path,
        script,
        "--nproc-per-node",
        "2",
        "--log-dir",
        str(tmp_path / "logs"),
        "--tee",
        "3",
        "--role",
        "toy",
    ) as job:
        assert job.wait() == 0, job.stderr
        assert "[toy1]:hello from 1" in (tmp_path / "out").read_text()
        assert {path.read_text() for path in (tmp_path / "logs").rglob("stdout.log")} == {
            "hello from 0\n",
            "hello from 1\n",
        }


@pytest.mark.long
@pytest.mark.parametrize("failures", [1, 2], ids=["finishes", "gives up"])
def test_events_variables_and_arguments_are_those_of_torchrun(
    tmp_path: Path, failures: int
) -> None:
    script = f"""
if RANK == 1:
    mark("given", argv=sys.argv[1:], env=dict(os.environ))
if ATTEMPT < {failures}:
    wait_for(lambda: len(marks("start")) == 2 * (ATTEMPT + 1))
    sys.exit(7) if RANK == 1 else time.sleep(600)
"""
    flags = (
        "--standalone",
        "--nproc-per-node",
        "2",
        "--max-restarts",
        "1",
        "--role",
        "toy",
        "--event-log-handler",
        "console",
    )
    toy = tmp_path / "toy.py"
    toy.write_text(MARK + script)
    seen = []
    for launcher in (
        ("torch.distributed.run", "--local-addr", "127.0.0.1"),
        ("unbroken", "run", *COLD),
    ):
        (tmp_path / "marks.jsonl").write_text("")
        command = [sys.executable, "-m", *launcher, *flags, str(toy), "$local_rank", "$$"]
        env = os.environ | {"PYTHONPATH": search_path(), "TMPDIR": str(tmp_path)}
        done = subprocess.run(
            command, env=env, capture_output=True, text=True, timeout=120, check=False
        )
        events = [
            json.loads(line)
            for line in done.stderr.splitlines()
            if line.startswith('{"name": "torchelastic')
        ]
        given = [
            mark
            for mark in map(json.loads, (tmp_path / "marks.jsonl").read_text().splitlines())
            if mark["name"] == "given"
        ][-1]
        own = ("MASTER_ADDR", "MASTER_PORT", "TORCHELASTIC_RUN_ID", "TORCHELASTIC_ERROR_FILE")
        variables = {
            name: name in own or value
            for name, value in given["env"].items()
            if not name.startswith("UNBROKEN_")
        }
        seen.append(([_comparable(event) for event in events], given["argv"], variables))
    assert len(seen[0][0]) == 11
    for theirs, ours in zip(*seen, strict=True):
        assert ours == theirs


def _comparable(event: dict) -> tuple:
    """Leave out times and ids, and the node's index, which torchrun does not know yet at its first
    events.
    """
    fields, details = event["metadata"], json.loads(event["metadata"]["metadata"])
    same = [
        fields[name]
        for name in ("state", "global_rank", "role", "hostname", "rdzv_backend", "agent_restarts")
    ]
    same += [
        details.get(name) for name in ("entry_point", "local_rank", "role_rank", "role_world_size")
    ]
    if fields["global_rank"] == 1:  # torchrun reports the worker that it has killed as failed too
        return (
            event["name"],
            event["source"],
            same,
            sorted(fields),
            sorted(details),
            details["exit_code"],
            fields["raw_error"],
        )
    return event["source"], same[1:], sorted(fields), sorted(details)


@pytest.mark.long
def test_a_program_that_is_not_python(tmp_path: Path) -> None:
    done = _run(
        tmp_path,
        "--no-python",
        "--nproc-per-node",
        "2",
        "sh",
        "-c",
        "echo rank $RANK of $WORLD_SIZE",
    )
    assert (done.returncode, sorted(done.stdout.split("\n"))) == (
        0,
        ["", "rank 0 of 2", "rank 1 of 2"],
    ), done.stderr


@pytest.mark.long
def test_restarts_of_a_real_process_group(tmp_path: Path) -> None:
    script = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.full((3,), float(RANK + 1))
dist.all_reduce(total)
mark("sum", value=total.tolist())
if ATTEMPT < 3 and RANK == ATTEMPT:
    os.kill(os.getpid(), signal.SIGKILL)
dist.barrier()
dist.destroy_process_group()
"""
    with launched(tmp_path, script, *THREE) as job:
        assert job.wait(120) == 0, job.stderr
        assert job.outcome()["restarts"] == 3
        assert [mark["value"] for mark in job.marks("sum") if mark["attempt"] == 3] == [
            [6.0] * 3
        ] * 3


@pytest.mark.long
@pytest.mark.parametrize("store", ["tcp", "file"], ids=["our rendezvous", "TorchElastic's"])
def test_two_nodes_meet_again_after_a_death(tmp_path: Path, store: str) -> None:
    script = """
store = (os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))
import socket; socket.create_connection(store, timeout=10)
mark("met", world=os.environ["WORLD_SIZE"], store=store, role=[os.environ["ROLE_RANK"], os.environ["ROLE_WORLD_SIZE"]])
wait_for(lambda: len([m for m in marks("met") if m["world"] == "4" and m["store"] == list(store)]) == 4)
if len({tuple(m["store"]) for m in marks("met")}) == 1:
    if RANK == 3:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(600)
"""  # noqa: E501
    port = reserve_port()
    (tmp_path / "b").mkdir()
    flags = (
        "--nnodes",
        "2:3",
        "--rdzv-conf",
        f"last_call_timeout=1,store_type={store}",
        "--nproc-per-node",
        "2",
        "--rdzv-backend",
        "c10d",
        "--rdzv-id",
        "x",
        "--rdzv-endpoint",
        f"127.0.0.1:{port}" if store == "tcp" else str(tmp_path / "rendezvous"),
    )
    with launched(tmp_path, script, *flags, "--local-addr", "127.0.0.1") as a:
        toy = [
            sys.executable,
            "-m",
            "unbroken",
            "run",
            *flags,
            "--role",
            "other",
            "--local-addr",
            "127.0.0.1",
            str(a.script),
        ]
        env = os.environ | {"PYTHONPATH": search_path()}  # the toy imports the rigs
        b = subprocess.Popen(
            toy,
            env=env,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )
        try:
            assert a.wait(120) == 0, a.stderr
            _, err = b.communicate(timeout=60)
            assert b.returncode == 0, err
        finally:
            b.kill()
        assert len({tuple(mark["store"]) for mark in a.marks("met")}) == 2
        assert sorted(mark["role"] for mark in a.marks("met")[-4:]) == [
            ["0", "2"],
            ["0", "2"],
            ["1", "2"],
            ["1", "2"],
        ]


@pytest.mark.long
def test_a_launcher_that_waits_for_its_fork_server_ends_when_it_is_told_to(tmp_path: Path) -> None:
    (tmp_path / "slow.py").write_text(
        f"import time\nopen({str(tmp_path / 'warming')!r}, 'w').close()\ntime.sleep(600)\n"
    )
    env = {"PYTHONPATH": str(tmp_path), "OMP_NUM_THREADS": "1"}
    with launched(tmp_path, "", "--preload", "slow", env=env) as job:
        wait_until((tmp_path / "warming").exists, "the server's import")
        job.signal(signal.SIGTERM)
        assert job.wait(20) == 128 + signal.SIGTERM
        assert "SIGTERM came while no worker was running" in job.stderr
        assert not job.marks()


@pytest.mark.long
@pytest.mark.parametrize("sent", [signal.SIGTERM, signal.SIGINT])
def test_a_launcher_that_waits_for_other_nodes_ends_when_it_is_told_to(
    tmp_path: Path, sent: signal.Signals
) -> None:
    (tmp_path / "toy.py").touch()
    command = [
        sys.executable,
        "-m",
        "unbroken",
        "run",
        "--nnodes",
        "2",
        "--rdzv-backend",
        "c10d",
        "--rdzv-endpoint",
        "localhost:0",
    ]
    waiting = subprocess.Popen(
        [*command, str(tmp_path / "toy.py")], stderr=subprocess.PIPE, text=True
    )
    try:
        assert waiting.stderr is not None
        assert any("waiting for other nodes" in line for line in iter(waiting.stderr.readline, ""))
        waiting.send_signal(sent)
        _, err = waiting.communicate(timeout=30)
        assert waiting.returncode == 128 + sent
        assert f"{sent.name} came while waiting for other nodes" in err
    finally:
        waiting.kill()
        waiting.wait()


@pytest.mark.long
@pytest.mark.parametrize(
    ("flags", "words"),
    [
        (["--nproc-per-node", "0", "toy.py"], "at least 1 process"),
        (["no-such-script.py"], "no such script: no-such-script.py"),
        (["--nproc-per-node", "many", "toy.py"], "Unsupported nproc_per_node value: many"),
        (["--max-restarts", "-1", "toy.py"], "max_restarts must be >= 0"),
        (["--signals-to-handle", "SIGNONE", "toy.py"], "no signal is called 'SIGNONE'"),
        (["--nonsense", "toy.py"], "--nonsense"),
        (["--nnodes", "2", "--node-rank", "2", "toy.py"], "--node-rank 2: must be from 0 to 1"),
        (["--nnodes", "many", "toy.py"], "many"),
        ([], "training_script"),
    ],
)
def test_usage_errors_end_with_2_and_say_what_is_wrong(
    tmp_path: Path, flags: list[str], words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UNBROKEN_KEEEP", "3")
    (tmp_path / "toy.py").touch()
    done = _run(tmp_path, *flags)
    assert done.returncode == 2
    assert (
        "unknown environment variable UNBROKEN_KEEEP (did you mean UNBROKEN_KEEP?)" in done.stderr
    )
    assert words in done.stderr
    assert "Traceback" not in done.stderr
    assert done.stderr.count("--help lists all flags") == 1


@pytest.mark.long
def test_a_grace_that_is_no_number_is_a_usage_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("UNBROKEN_GRACE_S", "nan")
    (tmp_path / "toy.py").touch()
    done = _run(tmp_path, "toy.py")
    assert done.returncode == 2
    assert "UNBROKEN_GRACE_S is 'nan'" in done.stderr


@pytest.mark.long
def test_help_lists_torchruns_flags(tmp_path: Path) -> None:
    done = _run(tmp_path, "--help")
    assert done.returncode == 0
    assert "usage: unbroken run" in done.stdout
    assert {"--nproc-per-node", "--max-restarts", "--rdzv-endpoint", "--json"} <= set(
        done.stdout.replace(",", " ").split()
    )


def _run(folder: Path, *args: str) -> Ended:
    return run_job(*args, env={"TMPDIR": str(folder)}, cwd=folder, code=None)


def test_the_rig_notices_what_does_not_happen() -> None:
    with pytest.raises(AssertionError, match=r"not within 0.05 s: nothing"):
        wait_until(lambda: False, "nothing", 0.05)


@pytest.mark.long
def test_workers_come_out_of_a_warm_server_which_a_restart_uses_again(tmp_path: Path) -> None:
    """A module that must not be there is named once; a server that is killed is done without."""
    (tmp_path / "spoiler.py").write_text(
        "import threading, time\nthreading.Thread(target=time.sleep, args=(600,), "
        "daemon=True).start()\n"
    )
    script = """
mark("born", torch="torch" in sys.modules, parent=os.getppid())
wait_for(lambda: len([m for m in marks("born") if m["attempt"] == ATTEMPT]) == 2)
if ATTEMPT == 1 and RANK == 0:
    import psutil
    siblings = [one for one in psutil.process_iter(["ppid", "cmdline"]) if one.info["ppid"] == os.getppid()]
    (server,) = [one.pid for one in siblings if " ".join(one.info["cmdline"] or ()).startswith("unbroken: warm fork server")]
    os.kill(server, signal.SIGKILL)
    mark("struck")
if ATTEMPT == 1:
    wait_for(lambda: marks("struck"))
if ATTEMPT < 2:
    if RANK == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    time.sleep(600)
"""  # noqa: E501
    env = {"PYTHONPATH": str(tmp_path)}
    with launched(
        tmp_path, script, "--nproc-per-node", "2", "--preload", "torch,spoiler", env=env
    ) as job:
        assert job.wait(120) == 0, job.stderr
        born = job.marks("born")
        assert {mark["attempt"]: mark["torch"] for mark in born} == {0: True, 1: True, 2: False}
        assert len({mark["parent"] for mark in born}) == 1
        assert job.stderr.count("--preload: spoiler is left out: started 1 threads") == 1
        assert job.stderr.count("the warm fork server is gone") == 1


@pytest.mark.long
def test_the_log_directory_of_a_script_without_a_run_has_a_report(tmp_path: Path) -> None:
    script = "if (ATTEMPT, RANK) == (0, 1): os.kill(os.getpid(), signal.SIGKILL)"
    with launched(tmp_path, script, *THREE, "--log-dir", str(tmp_path / "logs")) as job:
        assert job.wait() == 0, job.stderr
        assert f"unbroken report {tmp_path / 'logs'}" in job.stderr
    report = json.loads(
        CliRunner().invoke(app, ["report", str(tmp_path / "logs"), "--json", "--price", "2"]).stdout
    )
    assert [(one["kind"], one["detail"]) for one in report["incidents"]] == [
        ("failure", "rank 1: SIGKILL")
    ]
    assert report["ranks"] == 3 and "upper bound" in report["notes"][0]
    assert {cause for cause, seconds in report["lost_s"].items() if seconds} == {
        "startup",
        "restart",
    }
