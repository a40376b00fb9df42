"""A thread that is inside a call of torch's store does not turn the end of a process
into SIGABRT.
"""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.long

POLLING = """
import sys, threading
from datetime import timedelta
from torch.distributed import DistStoreError, TCPStore
from unbroken.worker.restarting import StoreThread

store, began = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False), threading.Event()
def poll():
    while True:
        began.set()
        try:
            store.wait(["absent"], timedelta(milliseconds=50))
        except DistStoreError:
            pass
StoreThread(poll, name="poll").start()
began.wait()
"""


def finished(*arguments):
    return subprocess.run(
        [sys.executable, *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )


def test_the_command_keeps_its_exit_code():
    ended = finished("-c", f"{POLLING}\nfrom unbroken.__main__ import main; main()", "--version")
    assert (ended.returncode, ended.stdout.split()[0]) == (0, "unbroken")


@pytest.mark.parametrize(("ending", "code"), [("", 0), ("sys.exit(3)", 3)])
def test_a_worker_keeps_its_exit_code_and_its_unclosed_file(tmp_path, ending, code):
    (tmp_path / "train.py").write_text(
        f"{POLLING}\nfile = open(sys.argv[1], 'w'); file.write('result')\n{ending}"
    )
    assert (
        finished("-m", "unbroken.worker", tmp_path / "train.py", tmp_path / "result").returncode
        == code
    )
    assert (tmp_path / "result").read_text() == "result"
