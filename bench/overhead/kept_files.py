"""What keeping the job's files adds to a restart.

    python -m bench.overhead.kept_files --trials 3        one JSON line

A synthetic job has small outputs, of which its steps wrote nine in ten, and 20 checkpoints. The
launcher's own code answers the three requests of a restart. The peer is `cp -al` and `rm -r` of the
same folder. With "cleared", the set-up has removed all outputs, and they are put back.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from unbroken.cluster.attached.service import AttachedCommand
from unbroken.core.launch.attachment import Attachment
from unbroken.core.ports import SystemClock
from unbroken.worker.attached_link import Repeating, Resumed, RunOpened
from unbroken.worker.record.entries import Opened, Output
from unbroken.worker.record.storage import Storage

NUM_CHECKPOINTS = 20


def write_job(folder: Path, num_outputs: int, checkpoint_bytes: int) -> None:
    (folder / "run").mkdir()
    (folder / "run/run.json").touch()
    (folder / "out").mkdir()
    entries = [Output(str(folder / "out"), 0, is_folder=True)]
    for number in range(num_outputs):
        path = folder / f"out/{number}.bin"
        with open(path, "wb") as file:
            file.write(os.urandom(4096))
            if number < NUM_CHECKPOINTS:
                os.posix_fallocate(file.fileno(), 0, checkpoint_bytes // NUM_CHECKPOINTS)
        entries.append(Output(str(path), 1 if number % 10 else 0))
    storage = Storage(folder / "scratch/record/train", "train", "first", 0)
    storage.add(Opened(str(folder / "run"), 1, ""), *entries)
    storage.use_run(str(folder / "run"))
    storage.share()


def restart_s(folder: Path, *, clears: bool) -> float:
    attachment = Attachment(directory=str(folder / "run"))
    launcher = AttachedCommand(
        attachment, [], str(folder / "scratch"), SystemClock(), lambda _: None
    )
    before = set(os.listdir(folder / "out"))
    opened = RunOpened(1, 1, False, is_repeat=True, has_one_node=True, folder=str(folder))
    seconds = 0.0
    for request in (Repeating(1, "train", keeps=True), opened, Resumed(1, 1, False)):
        if clears and request is opened:
            shutil.rmtree(folder / "out")
        began_s = time.monotonic()
        launcher.answer(os.getpid(), request)
        seconds += time.monotonic() - began_s
    assert set(os.listdir(folder / "out")) == before
    return round(seconds, 3)


def peer_s() -> float:
    began_s = time.monotonic()
    subprocess.run("cp -al out links && rm -r links", shell=True, check=True)
    return round(time.monotonic() - began_s, 3)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=3)
    parser.add_argument("--gigabytes", type=int, default=20)
    args = parser.parse_args()
    results: dict[str, object] = {"checkpoint_gigabytes": args.gigabytes}
    for num_outputs in (1000, 10_000):
        with tempfile.TemporaryDirectory() as name:
            os.chdir(name)
            write_job(Path(name), num_outputs, args.gigabytes * 10**9)
            results[f"{num_outputs} outputs"] = [
                {
                    "untouched_s": restart_s(Path(name), clears=False),
                    "cleared_s": restart_s(Path(name), clears=True),
                    "cp_al_s": peer_s(),
                }
                for _ in range(args.trials)
            ]
    print(json.dumps(results))


if __name__ == "__main__":
    main()
