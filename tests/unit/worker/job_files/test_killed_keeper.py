"""SIGKILL at a random moment, while the launcher keeps or puts back files, loses nothing."""

import os
import random
import shutil
import signal
import time

import pytest

from unbroken.worker.job_files.comparison import Comparison
from unbroken.worker.job_files.keeper import FileKeeper
from unbroken.worker.job_files.known_files import KnownFiles
from unbroken.worker.record.entries import Output

pytestmark = pytest.mark.long


def test_I27_the_next_launch_finishes_the_work_of_a_killed_one(tmp_path):
    out = tmp_path / "out"
    out.mkdir()
    expected = {out / str(number): b"%d," % number * 1000 for number in range(20)}
    for path, data in expected.items():
        path.write_bytes(data)
    files = KnownFiles()
    # Half of them are linked, and half are copied.
    files.add([Output(str(path), 1 + int(path.name) % 2) for path in expected])

    def restart():
        keeper = FileKeeper(str(tmp_path / "kept"), set(), lambda text: None)
        keeper.back_up(files, (), is_strict=True)
        (out / "1").write_bytes(b"")
        shutil.rmtree(out)
        out.mkdir()
        (out / "3").write_bytes(b"initial")
        keeper.put_back_removed()
        keeper.settle(Comparison())

    chance = random.Random(0)
    for _ in range(100):
        if not (pid := os.fork()):
            try:
                while True:
                    restart()
            finally:
                os._exit(1)
        time.sleep(chance.uniform(0, 0.08))  # the random moment
        os.kill(pid, signal.SIGKILL)
        assert os.waitpid(pid, 0)[1] == signal.SIGKILL
    restart()
    assert {path: path.read_bytes() for path in out.iterdir()} == expected
