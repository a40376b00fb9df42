"""Is told to restart while a thread and a child wait for its `finally`, and a file is open."""

import atexit
import gzip
import multiprocessing
import threading

from unbroken.core.errors import StepLost
from unbroken.core.host.os import die_with_parent
from unbroken.worker import restarting
from unbroken.worker.exits import uncatchable

restarting.EXIT_WAIT_S = 0.2
atexit.register(print, "exit handler")
context = multiprocessing.get_context("fork")
done = context.Event()
context.Process(target=lambda: (die_with_parent(), done.wait())).start()
threading.Thread(target=done.wait).start()
try:
    with gzip.open("log.gz", "wt") as log, uncatchable():
        log.write("row")
        raise StepLost("again")
finally:
    print("finally")
    done.set()
