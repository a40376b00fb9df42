"""Kill a program from outside at random moments, and compare all that it leaves with what the plain
command leaves.
"""

import contextlib
import csv
import hashlib
import os
import random
import re
import signal
import time
import zipfile

import psutil

from unbroken.worker.standby.parking import TITLE

STEP_S = 0.1
"""Each backward pass of the killed job waits this long, in place of a device."""

TENSOR_FILES = (".safetensors", ".distcp")

DATE = re.compile(
    r"20\d\d-\d\d-\d\d[T ,_]\d\d[-:]\d\d[-:]\d\d|(?<![\d.])1[6-9]\d{8}(?!\d)|(?<=tfevents\.).*"
)


def updates(folder):
    """Return, for each rank, the pid and the digest of the weights after each update."""
    return [
        [line.split() for line in path.read_text().split("\n")[:-1]]
        for path in sorted(folder.glob("updates-*"))
    ]


def weights(folder):
    """Return each rank's digests, without those of repeated updates."""
    return [list(dict.fromkeys(digest for _, digest in rank)) for rank in updates(folder)]


def strike(job, num_updates, *, kills=3, seed=0, has_standbys=False):
    """Kill a random rank at a random moment in each of `kills` equal parts of the training.

    These jobs end before a standby is ready, so the last victim is frozen until one is.
    """
    dice = random.Random(seed)
    part = (num_updates - 3) // kills

    def done():
        return min(map(len, weights(job.folder)), default=0)

    for number in range(kills):
        wanted = max(number * part + dice.randint(2, part), done() + 2)
        job.wait_for(lambda wanted=wanted: done() >= wanted, f"update {wanted}")
        time.sleep(dice.uniform(0, 2 * STEP_S))
        pid, _ = dice.choice(updates(job.folder))[-1]
        if has_standbys and number == kills - 1:
            os.kill(int(pid), signal.SIGSTOP)
            job.wait_for(lambda: has_waiting_standby(job), "a standby waits")
        os.kill(int(pid), signal.SIGKILL)


def has_waiting_standby(job):
    for process in psutil.Process(job.process.pid).children(recursive=True):
        with contextlib.suppress(psutil.Error):
            # The title then goes on with the place where it waits.
            if " ".join(process.cmdline()).strip().startswith(f"{TITLE} "):
                return True
    return False


def results(program, folder):
    """Return the weights after each update, the names of all files, the tensors of the checkpoints
    and the lines of the logs.
    """
    work = folder / "work"

    def name(path):
        return DATE.sub("DATE", str(path.relative_to(work)))

    def lines(path):
        text = path.read_text().replace(str(folder), "")
        if path.suffix == ".csv":
            return [
                {key: value for key, value in row.items() if "time" not in key}
                for row in csv.DictReader(text.splitlines())
            ]
        return re.sub(program.timings, "", DATE.sub("DATE", text)).splitlines()

    files = sorted(
        path for path in work.rglob("*") if path.is_file() and "__pycache__" not in path.parts
    )
    return {
        "weights": weights(folder),
        "files": [name(path) for path in files],
        "checkpoints": {
            name(path): _tensors(path)
            for path in files
            if path.suffix in TENSOR_FILES or zipfile.is_zipfile(path)
        },
        "logs": {
            name(path): lines(path) for pattern in program.logs for path in work.glob(pattern)
        },
    }


def _tensors(path):
    """Return a digest of the storages in a `torch.save` file, in any order.

    Its pickle may hold dates and the program's classes. The other formats are compared whole.
    """
    if path.suffix in TENSOR_FILES:
        return hashlib.sha256(path.read_bytes()).hexdigest()
    with zipfile.ZipFile(path) as archive:
        storages = sorted(archive.read(name) for name in archive.namelist() if "/data/" in name)
    return hashlib.sha256(b"".join(storages)).hexdigest()
