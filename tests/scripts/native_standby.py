"""A hot standby without a launch record, whose set-up is one of `SET_UPS`.

The arguments are that name, the descriptor of its orders, its log, and any of "single" and
"untraced".
"""

import ctypes
import os
import signal
import sqlite3
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from multiprocessing.connection import Connection
from pathlib import Path
from types import SimpleNamespace

from unbroken.worker.standby import tracer
from unbroken.worker.standby.parking import Parking, Rules, end_set_up

libc = ctypes.CDLL(None)


def shell(command, **options):
    return lambda: subprocess.run(command, shell=True, check=True, **options)


def clear_table():
    with sqlite3.connect("rows.db") as base:
        base.execute("delete from rows")


def through_link():
    with tempfile.TemporaryDirectory() as folder:
        os.symlink(os.path.abspath("data/file"), f"{folder}/link")
        libc.truncate(f"{folder}/link".encode(), 0)


def harmless():
    shell("cat data/file >/dev/null && mkdir -p data && rm -f absent && rm -r $(mktemp -d)")()
    sqlite3.connect("file:rows.db?mode=ro", uri=True).execute("select * from rows")
    with tempfile.TemporaryDirectory() as folder:
        shell(f"cp -r data {folder}")()
    parking.wait("at the run")


def busy():
    """Start threads and children, and get signals, until after the promotion."""
    received = []
    signal.signal(signal.SIGUSR2, lambda *_: received.append(1))
    parking.report("while busy")
    while not parking.is_promoted.is_set():
        with ThreadPoolExecutor(3) as pool:
            assert set(pool.map(subprocess.check_output, [["cat", "data/file"]] * 3)) == {b"text"}
        for _ in range(50):
            signal.pthread_kill(threading.get_ident(), signal.SIGUSR2)
            assert received.pop()


SET_UPS = {
    "sqlite": clear_table,
    "fopen": lambda: libc.fopen(b"data/file", b"w"),
    "with the GIL": lambda: ctypes.PyDLL(None).unlink(b"data/file"),
    "a thread": lambda: ThreadPoolExecutor().submit(libc.rename, b"data", b"old").result(),
    "a link": through_link,
    "rm": shell("rm -r data"),
    "a new file": shell("cd data && echo >new"),
    "another session": shell("echo >data/file", start_new_session=True),
    "harmless": harmless,
    "busy": busy,
}

name, orders, log, *flags = sys.argv[1:]
if "untraced" in flags:
    tracer.MACHINES = ()
order = SimpleNamespace(env=dict(os.environ))
parking = Parking(Rules(log=log, is_guarded=True, is_in_group="single" not in flags))
parking.begin(Connection(int(orders)), lambda _: order, lambda _: None)
SET_UPS[name]()
parking.is_promoted.wait()
end_set_up()
while Path(f"/proc/self/task/{os.getpid()}/children").read_text():
    time.sleep(0.01)
print(Path("/proc/self/status").read_text())
