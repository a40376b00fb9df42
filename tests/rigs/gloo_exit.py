"""Keep the ranks of a plain command from hanging or aborting at their end.

A collective returns before Gloo's worker thread has freed its work. The work refers to Python
objects, such as its tensors and the context of `backward()`, so freeing it takes the GIL. If the
script ends meanwhile, torch fails in one of two ways:

- After `destroy_process_group`, DDP's reducer is the group's last owner. Its destructor holds the
  GIL and joins the worker, so the rank hangs.
- Python ends a thread that asks for the GIL during finalization. That unwinds a C++ destructor, and
  the rank aborts with "terminate called without an active exception".

So a rank waits until the workers are idle, before `destroy_process_group` and in its last exit
handler. A process below `unbroken run` never waits, because that would hide a race of the product.

The tests' `sitecustomize` files run this file by its path and call `install`. Any interpreter may
load them, so it imports only the standard library.
"""

import atexit
import contextlib
import functools
import os
import sys
import time

LAUNCHER_VARIABLES = ("UNBROKEN_ATTACHMENT", "UNBROKEN_LAUNCH_FILE")
C10D = "torch.distributed.distributed_c10d"
WORKER_NAME = "pt_gloo_runloop"

POLL_S = 0.01
"""Longer than Python's switch interval, after which a thread that waits for the GIL wakes up."""

TIMEOUT_S = 10


def worker_states():
    """Return the state and the number of sleeps of each Gloo worker, by thread id."""
    states = {}
    for thread in os.listdir("/proc/self/task"):
        path = f"/proc/self/task/{thread}/status"
        with contextlib.suppress(OSError), open(path, errors="replace") as status:
            fields = dict(line.split()[:2] for line in status if len(line.split()) > 1)
            if fields["Name:"] == WORKER_NAME:
                states[thread] = fields["State:"], fields["voluntary_ctxt_switches:"]
    return states


def wait_for_idle_workers():
    """Release the GIL until all Gloo workers have slept through one poll.

    A worker that waits for a peer sleeps too, so an unfinished collective does not delay the end.
    """
    if C10D not in sys.modules or any(name in os.environ for name in LAUNCHER_VARIABLES):
        return
    deadline = time.monotonic() + TIMEOUT_S
    states = worker_states()
    while states and time.monotonic() < deadline:
        time.sleep(POLL_S)
        previous, states = states, worker_states()
        if states == previous and all(state == "S" for state, _ in states.values()):
            return


def wait_before_destroying(c10d):
    destroy = c10d.destroy_process_group

    @functools.wraps(destroy)
    def destroy_process_group(*args, **kwargs):
        wait_for_idle_workers()
        return destroy(*args, **kwargs)

    c10d.destroy_process_group = destroy_process_group


class C10dFinder:
    """Patches c10d as it is imported, before `torch.distributed` copies its names."""

    def find_spec(self, name, path=None, target=None):
        if name != C10D:
            return None
        later = sys.meta_path[sys.meta_path.index(self) + 1 :]
        spec = next(filter(None, (finder.find_spec(name, path, target) for finder in later)), None)
        if spec is None:
            return None
        execute = spec.loader.exec_module

        def exec_module(module):
            execute(module)
            wait_before_destroying(module)

        spec.loader.exec_module = exec_module
        return spec


def install():
    """Call before torch is imported. A warm server passes both waits on to its forks."""
    sys.meta_path.insert(0, C10dFinder())
    atexit.register(wait_for_idle_workers)
