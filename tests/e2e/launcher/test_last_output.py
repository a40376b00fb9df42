"""Real workers abort as under NCCL's watchdog, with each kind of standard error."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import termios

import pytest

from tests.rigs.waiting import wait_until

pytestmark = pytest.mark.long

SCRIPT = r"""
import os, pathlib, subprocess, sys, time

rank, attempt = int(os.environ.get("RANK", 1)), os.environ["TORCHELASTIC_RESTART_COUNT"]
if rank == 0:
    time.sleep(600)
print(f"attempt {attempt} has", os.get_terminal_size(2).columns if sys.stderr.isatty() else "no", "columns", file=sys.stderr)
for number in range(2000):
    print(f"line {number}", file=(sys.stdout, sys.stderr)[number % 2], flush=True)
if attempt == "1":  # a child that outlives the launcher, as the agent does
    code = "import os, time\nwhile not os.path.exists('ended'): time.sleep(0.05)\nos.write(2, b'from the orphan')"
    subprocess.Popen([sys.executable, "-S", "-c", code], env={"PATH": os.defpath}, start_new_session=True)
os.write(2, b'''terminate called after throwing an instance of 'c10::DistBackendError'
  what():  [PG ID 0 Rank 1] Process group watchdog thread terminated with exception: CUDA error: unspecified launch failure
Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.
''')
os.abort()
"""  # noqa: E501

TWO = ["--nproc-per-node", "2"]
COMMANDS = {
    "forked": [*TWO, "train.py"],
    "subprocess": [*TWO, "--no-python", sys.executable, "train.py"],
    "tee": [*TWO, "--tee", "3", "--log-dir", "logs", "train.py"],
    "attached": ["--attach", "run", "--", sys.executable, "train.py"],
    "attached_torchrun": [
        "--attach",
        "run",
        "--",
        sys.executable,
        "-m",
        "torch.distributed.run",
        "--standalone",
        *TWO,
        "train.py",
    ],
}


def start(folder, arguments, **streams):
    env = os.environ | {"OMP_NUM_THREADS": "1"}
    return subprocess.Popen(
        [sys.executable, "-m", "unbroken", "run", *arguments], cwd=folder, env=env, **streams
    )


def open_stream(kind, folder):
    """Return the descriptors for reading and for writing."""
    if kind == "pipe":
        return os.pipe()
    if kind == "file":
        writing = os.open(folder / "log", os.O_WRONLY | os.O_CREAT)
        return os.open(folder / "log", os.O_RDONLY), writing
    reading, writing = os.openpty()
    termios.tcsetwinsize(writing, (40, 123))
    return reading, writing


def read_until(fd, wanted, text=""):
    chunks = [text.encode()]

    def has_arrived():
        with contextlib.suppress(OSError):
            while chunk := os.read(fd, 1 << 16):
                chunks.append(chunk)
        return wanted(b"".join(chunks).decode(errors="replace"))

    os.set_blocking(fd, False)
    wait_until(has_arrived, "the output arrives", 90, every_s=0.02)
    return b"".join(chunks).decode().replace("\r\n", "\n")


@pytest.mark.parametrize(
    ("stream", "how"),
    [
        ("file", "forked"),
        ("pty", "forked"),
        ("pipe", "subprocess"),
        ("pipe", "tee"),
        ("pipe", "attached"),
        ("pty", "attached_torchrun"),
    ],
)
def test_an_abort_is_explained_and_the_output_arrives_whole(tmp_path, stream, how):
    (tmp_path / "train.py").write_text(SCRIPT)
    reading, writing = open_stream(stream, tmp_path)
    launcher = start(
        tmp_path, ["--json", "--max-restarts", "1", *COMMANDS[how]], stdout=writing, stderr=writing
    )
    os.close(writing)
    try:
        text = read_until(reading, lambda _: launcher.poll() is not None)
        text = read_until(reading, bool, text)
    finally:
        launcher.kill()
        (tmp_path / "ended").touch()
    cause = json.JSONDecoder().raw_decode(text, text.index("{"))[0]["gave_up"]["cause"]
    assert cause["kind"] == "device"
    assert re.fullmatch("SIGABRT: .*CUDA error: unspecified launch failure", cause["error"])
    assert re.findall(r"has (\w+) columns", text) == ["123" if stream == "pty" else "no"] * 2
    if how != "tee":  # which copies the two log files separately, and only while the workers run
        assert re.findall(r"line (\d+)\n", text) == [str(number) for number in range(2000)] * 2
        assert text.index("what():") < text.index("SIGABRT")
        read_until(reading, lambda text: "from the orphan" in text)
    os.close(reading)


def test_a_stalled_launcher_does_not_hold_up_the_output_and_ctrl_c_ends_the_job(tmp_path):
    (tmp_path / "train.py").write_text(
        "import os, signal, sys, time\n"
        "signal.signal(signal.SIGTERM, lambda *_: (print('saved'), sys.exit()))\n"
        "print('ready')\n"
        "while not os.path.exists('stalled'): time.sleep(0.05)\n"
        "print('x' * 500_000, 'done')\n"
        "time.sleep(600)\n"
    )
    reading, writing = open_stream("pty", tmp_path)
    launcher = start(tmp_path, ["train.py"], stdout=writing, stderr=writing, start_new_session=True)
    try:
        read_until(reading, lambda text: "ready" in text)
        launcher.send_signal(signal.SIGSTOP)
        (tmp_path / "stalled").touch()
        assert read_until(reading, lambda text: "done" in text).count("x") >= 500_000
        launcher.send_signal(signal.SIGCONT)
        os.killpg(launcher.pid, signal.SIGINT)
        read_until(reading, lambda text: "saved" in text and launcher.poll() is not None)
    finally:
        launcher.kill()
        os.close(reading)
        os.close(writing)
