"""A hot standby's set-up leaves the running job's files, programs and ports alone."""

import multiprocessing
import os
import shutil
import socket
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.rigs.standing_by import standing_by
from unbroken.worker.job_files.side_effects import _describe_program


class Waits(Exception):
    pass


def never_promoted():
    raise Waits


def files():
    return {path: path.is_file() and path.read_bytes() for path in Path().rglob("*")}


def connect():
    with socket.socket() as connection:
        connection.connect(("127.0.0.1", 1))


def listen():
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 8470))


def read_back():
    Path("data/notes.txt").write_text("newer")
    Path("data/notes.txt").read_text()


EFFECTS = {
    "a new file": lambda: Path("events.1").write_text("x"),
    "a binary file": lambda: Path("data/tokens.bin").write_bytes(b"x"),
    "in place": lambda: open("data/tokens.bin", "r+b"),  # noqa: SIM115
    "a descriptor": lambda: os.open("data/tokens.bin", os.O_WRONLY | os.O_TRUNC),
    "a folder": lambda: os.makedirs("wandb/run-2"),
    "remove": lambda: os.remove("data/tokens.bin"),
    "rmtree": lambda: shutil.rmtree("data"),
    "rename": lambda: os.rename("data", "old"),
    "copy": lambda: shutil.copy("data/notes.txt", "data/tokens.bin"),
    "a link": lambda: os.symlink("data", "latest"),
    "a hard link": lambda: os.link("data/tokens.bin", "latest"),
    "replace": lambda: os.replace("data/notes.txt", "data/tokens.bin"),
    "unlink": lambda: Path("data/tokens.bin").unlink(),
    "rmdir": lambda: os.rmdir("data"),
    "a program": lambda: subprocess.run(["rm", "-r", "data"], check=True),
    "a shell": lambda: os.system("rm -r data"),
    "a process": lambda: multiprocessing.Process(target=shutil.rmtree, args=["data"]).start(),
    "a connection": connect,
    "a port": listen,
    "reading back": read_back,
}


@pytest.fixture
def running(job):
    with job.start():
        os.mkdir("data")
        Path("data/tokens.bin").write_bytes(b"tokens")
        Path("data/notes.txt").write_text("new")
        with open("log.txt", "w") as log:
            print("set-up", file=log)
            job.train()
            for step in job.steps(3):
                print(step, file=log)
    return job


@pytest.mark.parametrize("effect", EFFECTS)
def test_a_standby_waits_before_a_side_effect_and_names_the_line(running, effect):
    before = files()
    with (
        running.start(is_standby=True),
        standing_by(never_promoted) as standby,
        pytest.raises(Waits),
    ):
        EFFECTS[effect]()
    assert files() == before
    assert Path(__file__).name in standby.waited[0]


def test_a_standby_may_read_and_use_temporary_files(running):
    with running.start(is_standby=True), standing_by() as standby:
        os.makedirs("data", exist_ok=True)
        shutil.rmtree("absent", ignore_errors=True)
        with tempfile.TemporaryDirectory() as folder, socket.create_server(("127.0.0.1", 0)):
            shutil.copy("data/tokens.bin", folder)
    assert not standby.waited


def test_a_file_with_the_same_text_is_shown_to_the_other_ranks_and_never_rewritten(running):
    notes = Path("data/notes.txt")
    os.utime(notes, (1, 1))
    with running.start(is_standby=True), standing_by() as standby:
        notes.write_text("new")
        assert running.files.before_collective() == [str(notes.absolute())]
        assert notes.read_text() == "new" and not standby.waited
        standby.wait("at the run")
    assert (notes.read_text(), notes.stat().st_mtime) == ("new", 1)


def test_a_file_with_another_text_is_written_before_the_next_collective(running):
    notes = Path("data/notes.txt")
    with running.start(is_standby=True), standing_by() as standby:
        notes.write_text("newer")
        assert not standby.waited
        running.files.before_collective()
        assert "notes.txt" in standby.waited[0]
        assert running.record.call(notes.read_text) == "newer"


def test_a_standbys_log_reaches_the_file_after_the_promotion_and_keeps_each_step_once(running):
    def promote():
        assert running.record.call(Path("log.txt").read_text).split() == ["set-up", "1", "2", "3"]
        running.record.call(running.files.promoted, "next", 0)

    Path("history.txt").write_text("header\n")
    with (
        running.start(is_standby=True),
        standing_by(promote) as standby,
        open("log.txt", "w") as log,
    ):
        print("set-up", file=log, flush=True)
        with open("history.txt", "a") as history:
            print("again" if history.tell() else "header", file=history)
        assert not standby.waited
        standby.wait("at the run")
        standby.after_set_up.close()
        running.train(2)
        for step in running.steps(4):
            print(step, file=log)
    assert Path("log.txt").read_text().split() == ["set-up", "1", "2", "3", "4"]
    assert Path("history.txt").read_text() == "header\nagain\n"


@pytest.mark.parametrize(
    ("command", "action"),
    [
        (["git", "rev-parse", "HEAD"], ""),
        ("/usr/bin/nvidia-smi -L", ""),
        ("git diff > out/patch", "runs git"),
        ("KEY=secret upload", "runs KEY"),
    ],
)
def test_only_programs_that_read_are_allowed(command, action):
    assert _describe_program(command) == action
