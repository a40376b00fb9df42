"""Settings that a shell hands to its program tell one training from another (I29)."""

import _thread
import contextlib
import os
import sys
from pathlib import Path
from queue import SimpleQueue

import pytest

from unbroken.same_training.settings import command_differences, own_command
from unbroken.worker.record.shell_settings import MAX_BYTES

BEFORE_ALL_FILES = 0.0
AFTER_ALL_FILES = float("inf")


def launch(job, read, *arguments, launched_s=BEFORE_ALL_FILES, **more):
    """Return what a launch records, whose set-up calls `read`."""
    with job.start(*arguments, launch=os.urandom(4).hex(), launched_s=launched_s, **more):
        read()
        return own_command()


def with_file(job, text, name="config.yaml", *arguments, **more):
    Path(name).write_text(text)
    return launch(job, Path(name).read_text, *arguments, **more)


def differences(before, now):
    return [one.text for one in command_differences(before, now)]


@contextlib.contextmanager
def descriptor(number, source):
    saved = os.dup(number)
    os.dup2(source, number)
    os.close(source)
    try:
        yield
    finally:
        os.dup2(saved, number)
        os.close(saved)


def pipe_with(text):
    reader, writer = os.pipe()
    os.write(writer, text.encode())
    os.close(writer)
    return reader


def file_with(text):
    Path("input").write_text(text)
    return os.open("input", os.O_RDONLY)


@pytest.mark.parametrize(("name", "arguments"), [("a.json", ()), ("a.params", ("--of=a.params",))])
def test_a_file_that_the_shell_writes_counts(job, name, arguments):
    first, same, other = (with_file(job, f"penalty: {x}", name, *arguments) for x in (1, 1, 5))
    assert differences(first, same) == []
    assert differences(first, other) == [f"the file {name} has changed"]


def test_a_file_that_the_shell_writes_only_once_may_be_edited_by_hand(job):
    text = "out: runs/2026-03-01_14-05-09\npenalty: 1"
    first = with_file(job, text)
    assert differences(first, with_file(job, text, launched_s=AFTER_ALL_FILES)) == []
    assert differences(first, with_file(job, text + "5", launched_s=AFTER_ALL_FILES))


@pytest.mark.parametrize(
    "template",
    [
        "# written on Monday at {0}\nrate: 1",
        "out: runs/2026-03-01_14-05-0{0}\nrate: 1",
        "out: runs/7654{0}\nrate: 1",
        '{{"master_port": 2950{0}, "rate": 1}}',
        '{{"nested": {{"hf_token": "abc{0}"}}, "rate": 1}}',
        "resume_from: step-{0}\nrate: 1",
    ],
)
def test_what_only_belongs_to_one_launch_is_no_setting(job, monkeypatch, template):
    def started(number, rate):
        monkeypatch.setenv("SLURM_JOB_ID", f"7654{number}")
        before, _, after = template.format(number).rpartition(": 1")
        return with_file(job, f"{before}: {rate}{after}", f"job-7654{number}.yaml")

    first = started(1, rate=1)
    assert differences(first, started(2, rate=1)) == []
    assert differences(first, started(3, rate=2)) == ["the file job-.yaml has changed"]


@pytest.mark.parametrize(("name", "size"), [("rows.txt", MAX_BYTES + 1), ("server.pid", 1)])
def test_prepared_data_and_markers_are_no_settings(job, name, size):
    assert differences(*(with_file(job, digit * size, name) for digit in "12")) == []


def test_a_file_that_the_program_writes_itself_is_no_setting(job):
    def write_and_read():
        Path("state.json").write_text(os.urandom(8).hex())
        Path("state.json").read_text()

    assert differences(launch(job, write_and_read), launch(job, write_and_read)) == []


@pytest.mark.parametrize("source", [pipe_with, file_with])
@pytest.mark.parametrize("is_read", [True, False])
def test_the_standard_input_counts_if_the_program_reads_it(job, source, is_read):
    def started(text):
        got = []
        with descriptor(0, source(text)):
            settings = launch(job, lambda: is_read and got.append(os.read(0, 99)))
            assert b"".join(got) + os.read(0, 99) == text.encode()
        return settings

    first = started("rate: 1")
    assert differences(first, started("rate: 1")) == []
    assert differences(first, started("rate: 2")) == ["the standard input has changed"] * is_read


def test_a_start_does_not_wait_for_a_pipe_that_is_still_being_written(job):
    reader, writer = os.pipe()
    with descriptor(0, reader), open(writer, "wb", buffering=0) as pipe:
        pipe.write(b"the first rows")
        assert "the standard input" not in launch(job, lambda: os.read(0, 99)).inputs


def test_a_process_substitution_counts(job):
    with open(os.devnull) as placeholder:
        path = f"/dev/fd/{placeholder.fileno()}"

        def started(text):
            with descriptor(placeholder.fileno(), pipe_with(text)):
                return launch(job, Path(path).read_text, "--config", path)

        assert differences(started("rate: 1"), started("rate: 2")) == [
            f"the input {path} has changed"
        ]


@pytest.mark.parametrize(
    ("file", "code", "has_changed"),
    [
        ("<string>", "rate = {}; describe()", True),
        ("<stdin>", "def train(): describe(rate={})\ntrain()", True),
        ("<string>", "from multiprocessing import spawn; describe(pipe_handle={})", False),
    ],
)
def test_a_program_without_a_file_counts(monkeypatch, file, code, has_changed):
    def started(number):
        monkeypatch.setattr(sys, "orig_argv", ["python", "-u", "-c", code.format(number)])
        results = SimpleQueue()
        names = {"describe": lambda **_: results.put(own_command())}
        # Unlike `threading`, this makes the code the outermost frame, as in a new interpreter.
        _thread.start_new_thread(exec, (compile(code.format(number), file, "exec"), names))
        return results.get(timeout=60)

    assert differences(started(1), started(1)) == []
    assert differences(started(1), started(2)) == ["the program's code has changed"] * has_changed
