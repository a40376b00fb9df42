"""Workers out of the warm fork server: children of the launcher like any other, with an
environment, streams and luck of their own.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.rigs.waiting import wait_for_output, wait_until
from unbroken.cluster.pool.forked import ForkedProcess, ForkServer, ServerLost
from unbroken.core.host.os import kill_group
from unbroken.worker.forkserver.server import GROUP_SIGNALS, Order

SLOW_S = 60.0


class Ahead(ForkServer):
    """Every worker has stood by before it gets its order."""

    def fork(self, order: Order) -> int:
        self.warm_up()
        self.has_forked = True
        self.stand_by(1)
        standby = self.standby
        pid = super().fork(order)
        assert (pid,) == standby and self.standby == ()
        return pid


@pytest.fixture(params=[ForkServer, Ahead], ids=["forked", "stood by"])
def serve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest
) -> Iterator[Callable[..., ForkServer]]:
    made: list[ForkServer] = []
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))

    def new(*modules: str) -> ForkServer:
        made.append(request.param(modules))
        made[-1].open()
        return made[-1]

    yield new
    for server in made:
        server.close()


def run(
    server: ForkServer, folder: Path, code: str, *args: str, **env: str
) -> tuple[ForkedProcess, str, str]:
    """Run a script in a forked worker to its end: the process, what it printed, what
    it complained.
    """
    script, out, err = folder / "script.py", folder / "out", folder / "err"
    script.write_text(code)
    environment = {"PATH": os.environ["PATH"], "UNBROKEN_LAUNCHER_PID": str(os.getpid())} | env
    order = Order(argv=(str(script), *args), env=environment, stdout=str(out), stderr=str(err))
    process = ForkedProcess(server.fork(order))
    process.wait(SLOW_S)
    return process, out.read_text(), err.read_text()


@pytest.mark.long
def test_a_worker_is_our_child_with_its_own_arguments_environment_and_group(
    serve: Callable[..., ForkServer], tmp_path: Path
) -> None:
    code = """
import json, os, sys
title = open("/proc/self/cmdline").read().rstrip("\\0")
print(json.dumps([sys.argv, dict(os.environ), os.getppid(), os.getpgid(0) == os.getpid(), sys.path[0], title]))
"""  # noqa: E501
    process, out, err = run(serve(), tmp_path, code, "a", "b c", COLOUR="red")
    argv, env, parent, leads, path, title = json.loads(out)
    assert title == f"{sys.executable} {tmp_path / 'script.py'} a b c", "what ps and pgrep show"
    assert argv == [str(tmp_path / "script.py"), "a", "b c"]
    assert (env["COLOUR"], "PYTHONPATH" in env, parent, leads, path) == (
        "red",
        False,
        os.getpid(),
        True,
        str(tmp_path),
    )
    assert (process.returncode, err) == (0, "")


@pytest.mark.long
def test_workers_share_a_session_so_that_a_low_priority_counts_among_them(serve, tmp_path):
    server = serve()
    sessions = {int(run(server, tmp_path, "import os; print(os.getsid(0))")[1]) for _ in range(2)}
    assert sessions == {server.pid} != {os.getsid(0)}


@pytest.mark.long
@pytest.mark.parametrize(
    ("code", "ends"),
    [
        ("import sys; sys.exit(7)", 7),
        ("import os, signal; os.kill(os.getpid(), signal.SIGKILL)", -9),
        ("import os; os._exit(3)", 3),
    ],
)
def test_the_way_it_ended_is_seen_as_of_any_child(
    serve: Callable[..., ForkServer], tmp_path: Path, code: str, ends: int
) -> None:
    process, _, _ = run(serve(), tmp_path, code)
    assert process.poll() == ends
    with pytest.raises(ChildProcessError):
        os.waitpid(process.pid, os.WNOHANG)


@pytest.mark.long
def test_an_error_shows_the_programs_frames_only(
    serve: Callable[..., ForkServer], tmp_path: Path
) -> None:
    process, _, err = run(serve(), tmp_path, "def f():\n    raise ValueError('mine')\nf()\n")
    assert process.returncode == 1
    assert err.count("File ") == 2 and "unbroken" not in err and "ValueError: mine" in err


@pytest.mark.long
def test_modules_are_there_already_and_luck_is_not_shared(
    serve: Callable[..., ForkServer], tmp_path: Path
) -> None:
    (tmp_path / "heavy.py").write_text("import random\nluck = random.random()\n")
    server = serve("heavy")
    code = (
        "import sys, random; print('heavy' in sys.modules, sys.modules['heavy'].luck, "
        "random.random())"
    )
    first, second = (run(server, tmp_path, code)[1].split() for _ in range(2))
    assert first[:2] == second[:2] and first[0] == "True"
    assert first[2] != second[2]


@pytest.mark.long
def test_temporary_files_lie_where_the_workers_environment_says(
    serve: Callable[..., ForkServer], tmp_path: Path
) -> None:
    (tmp_path / "heavy.py").write_text("import tempfile\ntempfile.gettempdir()\n")
    (tmp_path / "own").mkdir()
    code = "import tempfile; print(tempfile.gettempdir())"
    assert (
        run(serve("heavy"), tmp_path, code, TMPDIR=str(tmp_path / "own"))[1]
        == f"{tmp_path / 'own'}\n"
    )


@pytest.mark.long
def test_what_datasets_and_transformers_import_starts_no_thread(
    serve: Callable[..., ForkServer], tmp_path: Path
) -> None:
    server = serve("pyarrow")
    code = (
        "import sys; print('pyarrow' in sys.modules); import pyarrow; "
        "print(len(pyarrow.array(range(10**6))))"
    )
    assert run(server, tmp_path, code)[1] == "True\n1000000\n", server.dropped


@pytest.mark.long
@pytest.mark.parametrize(
    ("body", "words"),
    [
        (
            "import threading, time\nthreading.Thread(target=time.sleep, args=(600,), "
            "daemon=True).start()\n",
            "started 1 threads",
        ),
        ("raise RuntimeError('no licence')\n", "RuntimeError: no licence"),
        ("raise SystemExit(3)\n", ""),
    ],
    ids=["threads", "fails", "exits"],
)
def test_a_module_that_must_not_be_there_is_left_out_by_name(
    serve: Callable[..., ForkServer], tmp_path: Path, body: str, words: str
) -> None:
    """The others stay, and workers can still be started."""
    (tmp_path / "bad.py").write_text(body)
    (tmp_path / "good.py").write_text("")
    server = serve("good", "bad")
    code = "import sys; print('good' in sys.modules, 'bad' in sys.modules)"
    if not words:
        with pytest.raises(ServerLost):
            run(server, tmp_path, code)
        return
    assert run(server, tmp_path, code)[1] == "True False\n"
    assert list(server.dropped) == ["bad"] and words in server.dropped["bad"]


@pytest.mark.long
def test_a_server_that_is_gone_is_said(serve: Callable[..., ForkServer], tmp_path: Path) -> None:
    server = serve()
    run(server, tmp_path, "")
    assert server._process is not None
    os.kill(server._process.pid, signal.SIGKILL)
    server._process.wait()
    with pytest.raises(ServerLost):
        run(server, tmp_path, "")


@pytest.mark.long
@pytest.mark.parametrize("sig", GROUP_SIGNALS)
def test_a_signal_to_the_whole_job_spares_the_server_and_ends_a_worker(
    serve: Callable[..., ForkServer], tmp_path: Path, sig: signal.Signals
) -> None:
    server = serve()
    run(server, tmp_path, "")
    assert server.pid is not None
    os.kill(server.pid, sig)
    process, _, _ = run(
        server,
        tmp_path,
        "import os, sys; os.kill(os.getpid(), int(sys.argv[1])); print('lives')",
        str(int(sig)),
    )
    assert process.returncode == -sig


@pytest.mark.long
def test_a_signal_that_comes_while_a_worker_is_being_made_is_not_lost(
    serve: Callable[..., ForkServer], tmp_path: Path
) -> None:
    server = serve()
    (tmp_path / "sleep.py").write_text("import time; time.sleep(600)")
    env = {"PATH": os.environ["PATH"], "UNBROKEN_LAUNCHER_PID": str(os.getpid())}
    for _ in range(10):
        process = ForkedProcess(server.fork(Order(argv=(str(tmp_path / "sleep.py"),), env=env)))
        os.kill(process.pid, signal.SIGTERM)
        assert process.wait(SLOW_S) == -signal.SIGTERM


@pytest.mark.long
def test_standby_processes_are_used_in_turn_and_one_that_was_killed_is_passed_over(
    tmp_path: Path,
) -> None:
    server = ForkServer(())
    server.open()
    server.stand_by(2)
    assert server.standby == (), "nothing has shown yet that workers can be forked"
    run(server, tmp_path, "")
    server.stand_by(3)
    first, second, third = server.standby
    wait_until(
        lambda: all(os.getpgid(pid) == pid for pid in server.standby),
        "each to be a group of its own",
    )
    os.kill(first, signal.SIGKILL)
    wait_until(
        lambda: Path(f"/proc/{first}/stat").read_text().rsplit(")", 1)[1].split()[0] == "Z",
        "its death",
    )
    assert run(server, tmp_path, "print('here')")[:2][1] == "here\n"
    assert server.standby == (first, third), "the dead one is reaped at the end"
    server.close()
    assert not any(os.path.exists(f"/proc/{pid}") for pid in (first, second, third))


DEVICE = """
import os, unbroken.worker.forkserver.standby as parked
def make(torch, kind):
    if os.environ.get("BROKEN") == os.environ["LOCAL_RANK"]:
        raise RuntimeError("the device is in exclusive use")
    os.environ["HELD"] = os.environ["LOCAL_RANK"]
    return f"fake:{os.environ['LOCAL_RANK']}, which takes about 400 MiB of it"
parked._make = make
import torch
torch.accelerator.current_accelerator = lambda check_available=False: torch.device("cuda")
"""
"""A device that remembers in which process its context was made."""


def place(rank: int, visible: str = "0,1", **more: str) -> dict[str, str]:
    return {
        "PATH": os.environ["PATH"],
        "LOCAL_RANK": str(rank),
        "CUDA_VISIBLE_DEVICES": visible,
        **more,
    }


def holders(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, environments: list[dict[str, str]]
) -> ForkServer:
    """A server whose standby processes hold these devices' contexts."""
    (tmp_path / "device.py").write_text(DEVICE)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    server = ForkServer(("torch", "device"))
    server.open()
    run(server, tmp_path, "")
    server.stand_by(len(environments), environments)
    return server


SHOW = "import os; held = os.environ.get('HELD'); print(os.getpid(), os.environ['LOCAL_RANK'])"


@pytest.mark.long
def test_a_worker_gets_the_process_that_holds_its_device(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    server = holders(tmp_path, monkeypatch, [place(0), place(1)])
    zero, one = server.standby
    assert run(server, tmp_path, SHOW, **place(1))[1] == f"{one} 1\n"
    assert server.standby == (zero,)
    server.stand_by(2, [place(0), place(1)])
    assert server.standby[0] == zero, "who holds a device still is not started again"
    assert run(server, tmp_path, SHOW, **place(0))[1] == f"{zero} 0\n"
    server.close()
    assert (
        capfd.readouterr().err.count("holds a context on fake:1, which takes about 400 MiB of it")
        == 2
    )


@pytest.mark.long
def test_a_context_on_devices_that_are_not_the_workers_any_more_is_let_go(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = holders(tmp_path, monkeypatch, [place(0), place(1)])
    before = server.standby
    pid = int(run(server, tmp_path, SHOW, **place(1, visible="0,3"))[1].split()[0])
    assert pid not in before, "device 1 is another one now"
    server.standby = ()  # as after an eviction: fewer are wanted, on other devices
    server.stand_by(1, [place(0, visible="0,3")])
    for old in before:
        assert ForkedProcess(old).wait(10) == 0
    assert run(server, tmp_path, SHOW, **place(0, visible="0,3"))[1].endswith(" 0\n")
    server.close()


@pytest.mark.long
def test_a_device_that_takes_no_context_costs_nothing_but_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    server = holders(tmp_path, monkeypatch, [place(0, BROKEN="0"), place(1, BROKEN="0")])
    zero, one = server.standby
    wait_for_output("in exclusive use", 2)
    wait_until(
        lambda: Path(f"/proc/{zero}/stat").read_text().rsplit(")", 1)[1].split()[0] == "Z",
        "its end",
    )
    assert run(server, tmp_path, SHOW, **place(0, BROKEN="0"))[1].endswith(" 0\n")
    assert run(server, tmp_path, SHOW, **place(1, BROKEN="0"))[1] == f"{one} 1\n"
    server.close()


@pytest.mark.long
def test_standby_processes_end_with_the_server(tmp_path: Path) -> None:
    server = ForkServer(())
    server.open()
    run(server, tmp_path, "")
    server.stand_by(2)
    pids = server.standby
    assert server.pid is not None
    os.kill(server.pid, signal.SIGKILL)
    for pid in pids:
        assert ForkedProcess(pid).wait(10) == 0
    server.stand_by(2)
    with pytest.raises(ServerLost):
        run(server, tmp_path, "")
    server.close()


@pytest.mark.long
def test_nothing_of_the_server_outlives_its_launcher(tmp_path: Path) -> None:
    code = (
        "import time; from unbroken.cluster.pool.forked import ForkServer; from "
        "unbroken.worker.forkserver.server import Order; import os\n"
        "s = ForkServer(()); s.open()\n"
        "env = dict(os.environ, UNBROKEN_LAUNCHER_PID=str(os.getpid()))\n"
        f"print(s._process.pid, s.fork(Order(argv=({str(tmp_path / 'sleep.py')!r},), env=env)), "
        "flush=True); time.sleep(600)"
    )
    (tmp_path / "sleep.py").write_text("import time; time.sleep(600)")
    launcher = subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE, text=True)
    assert launcher.stdout is not None
    pids = [int(pid) for pid in launcher.stdout.readline().split()]
    launcher.kill()
    launcher.wait()
    launcher.stdout.close()
    deadline = SLOW_S
    while any(_lives(pid) for pid in pids) and deadline > 0:
        deadline -= 0.05
        signal.sigtimedwait([], 0.05)
    assert deadline > 0, "server or worker lives on"


def _lives(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] != "Z"
    except FileNotFoundError:
        return False


@pytest.mark.long
def test_the_handler_ends_the_workers_whole_session(
    serve: Callable[..., ForkServer], tmp_path: Path
) -> None:
    (tmp_path / "two.py").write_text("import os, time\nos.fork()\ntime.sleep(600)\n")
    env = {"PATH": os.environ["PATH"], "UNBROKEN_LAUNCHER_PID": str(os.getpid())}
    process = ForkedProcess(serve().fork(Order(argv=(str(tmp_path / "two.py"),), env=env)))
    with pytest.raises(subprocess.TimeoutExpired):
        process.wait(0.1)
    kill_group(process.pid)
    assert process.wait(SLOW_S) == -signal.SIGKILL
    kill_group(process.pid)  # nobody is left: no error
