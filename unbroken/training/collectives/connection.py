"""Private process groups that fail on all ranks when one rank drops them.

`Exchange` drops its groups after an error, so that no peer waits for this rank until a timeout.
With Gloo, that closes the sockets and is enough. NCCL and its relatives behave differently:

    NCCL                                   Consequence
    -------------------------------------  ---------------------------------------------------------
    Peers notice neither an abort nor,     A rank that drops its groups says so in the store, which
      within a host, a death                 peers poll
    An aborted collective returns garbage  The connection counts as dropped before the abort starts
      and raises nothing
    An abort may wait for peers, or for    Each abort runs in its own thread
      another group's abort
    Only a non-blocking communicator can   Those of `Run` are created that way, because its ranks
      be aborted while it connects           outlive a peer. Other loops restart all ranks.
    Errors go to torch's watchdog, which   That is switched off for these groups, and `get_error` is
      ends the process                       polled
"""

from __future__ import annotations

import ctypes
import datetime
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.core.limits import VERDICT_TIMEOUT_S
from unbroken.core.ports import environment, temporary_environment
from unbroken.worker.restarting import StoreThread

POLL_S = 0.05
STORE_POLLS_PER_S = 1000
"""The limit for all ranks together."""

MAX_STORE_POLL_S = VERDICT_TIMEOUT_S / 3
"""Even in the largest job, a rank must learn of a dropped group in time to vote on the step."""

GRACE_S = 1.0
"""The delay before following a peer's abort.

If the peer simply finished first, the last collective completes meanwhile.
"""

ABORT_WAIT_S = 5.0
_DROPPED = "dropped"
_UNUSED_TAG = 1 << 20


class Connection:
    """A shared reference to process groups, so that dropping them affects all holders.

    Attributes:
        groups: The groups, or nothing once they are dropped.
        reason: Why they were dropped, unless this rank decided to.
    """

    def __init__(self, groups: list[Any]) -> None:
        self.groups = groups
        self.reason = ""

    def check(self) -> None:
        """Drop the groups if they have failed silently."""

    def drop(self, reason: str = "") -> None:
        """Drop the groups, without waiting. Idempotent."""
        self.groups = []

    def interrupt(self, reason: str) -> None:
        """Fail the collectives in progress and all later ones. Safe in any thread.

        Gloo has no abort, but it closes all connections of a group when a receive times out.
        """
        self.reason = reason
        for group in self.groups:
            for peer in set(range(group.size())) - {group.rank()}:
                try:
                    group.recv([torch.empty(1)], peer, _UNUSED_TAG).wait(
                        datetime.timedelta(milliseconds=1)
                    )
                except RuntimeError as error:  # at once if that connection is closed already
                    if "Timed out" in str(error):
                        break

    def join(self) -> None:
        """Wait for `drop` to finish."""


class MonitoredConnection(Connection):
    """A connection between accelerators, such as an NCCL group.

    Background threads abort it after an error or a peer's abort.
    """

    def __init__(self, groups: list[Any], store: Any, world_size: int) -> None:
        super().__init__(groups)
        self._store = store
        self._dropped = threading.Event()
        self._lock = threading.Lock()
        self._threads: list[threading.Thread] = []
        self._start(self._watch_groups)
        poll_s = min(MAX_STORE_POLL_S, max(POLL_S, world_size / STORE_POLLS_PER_S))
        self._start(partial(self._watch_store, poll_s))  # a second thread, as the store may hang

    def check(self) -> None:
        for group in self.groups:
            if error := error_of(group):
                self.drop(f"the backend reported {error}")

    def drop(self, reason: str = "") -> None:
        with self._lock:
            if self._dropped.is_set():
                return
            groups = self.groups
            self.reason = reason
            self.groups = []
            self._dropped.set()
            self._start(partial(self._store.set, _DROPPED, "1"))
            for group in groups:
                self._start(partial(_abort, group))

    def interrupt(self, reason: str) -> None:
        self.drop(reason)

    def join(self) -> None:
        for thread in self._threads:
            thread.join(ABORT_WAIT_S)
            if thread.is_alive():
                return

    def _start(self, work: Callable[[], None]) -> None:
        def run() -> None:
            with suppress(RuntimeError):  # the store's host is gone, or the abort timed out
                work()

        self._threads.append(thread := StoreThread(run, name="unbroken-abort-monitor"))
        thread.start()

    def _watch_groups(self) -> None:
        while not self._dropped.wait(POLL_S):
            self.check()

    def _watch_store(self, interval_s: float) -> None:
        with suppress(RuntimeError):
            while not self._dropped.wait(interval_s) and not self._store.check([_DROPPED]):
                pass
        if not self._dropped.wait(GRACE_S):
            self.drop("another rank has left the process group")


def _abort(group: Any) -> None:
    """Abort a group, which frees its buffers, and never destroy it.

    After an error, the destructor waits a minute for torch's watchdog. From torch 2.15, it also
    warns of a leak, and a `shutdown()` before it prints a stack trace.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(group))
    group.abort()


def new_group(
    device: torch.device,
    store: Any,
    rank: int,
    world_size: int,
    timeout_s: float,
    *,
    is_light: bool = False,
) -> Any:
    """Create a process group outside torch.distributed's world, with the backend that is registered
    for the device.

    With `is_light`, NCCL allocates buffers for one channel instead of dozens. That limits the
    bandwidth, but not the latency. It then also keeps the mode of the script's own groups.
    """
    timeout = datetime.timedelta(seconds=timeout_s)
    name = dist.get_default_backend_for_device(device).upper()
    if name == "GLOO":
        return dist.ProcessGroupGloo(store, rank, world_size, timeout)
    # The group's constructor reads these environment variables.
    with temporary_environment("TORCH_NCCL_ASYNC_ERROR_HANDLING", "0"), binding_groups_to(device):
        if name not in dist.Backend._plugins:  # torch's own, before 2.14: NCCL, XCCL
            return getattr(c10d, f"ProcessGroup{name}")(
                store, rank, world_size, _options(name, timeout, is_light)
            )
        make, is_extended = dist.Backend._plugins[name]
        if not is_extended:
            return make(store, rank, world_size, timeout)
        given = c10d._DistributedBackendOptions()  # type: ignore[attr-defined]
        given.store = store
        given.group_rank = rank
        given.group_size = world_size
        given.timeout = timeout
        return make(given, _options(name, timeout, is_light) if name == "NCCL" else None)


def new_host_group(interface: str, store: Any, rank: int, world_size: int, timeout_s: float) -> Any:
    """Create a Gloo group on a network interface."""
    gloo: Any = dist.ProcessGroupGloo
    options = gloo._Options()
    options._devices = [gloo.create_device(interface=interface)]
    options._timeout = datetime.timedelta(seconds=timeout_s)
    return gloo(store, rank, world_size, options)


def binding_groups_to(device: torch.device) -> AbstractContextManager[None]:
    """Make the NCCL groups that are created in this context use `device`.

    From torch 2.15, a group takes the GPU with the number LOCAL_RANK, whichever the script has
    selected. `init_process_group(device_id=)` would also do, but it changes how older versions
    create all later groups.
    """
    if device.type != "cuda" or device.index is None:
        return nullcontext()
    return temporary_environment("LOCAL_RANK", str(device.index))


def lazy_options(backend: str) -> Any:
    """Return the `pg_options` with which a group connects at its first collective, or None where
    that is the default.
    """
    if backend != "nccl":
        return None
    # A build without CUDA lacks it.
    options: Any = getattr(c10d, "ProcessGroupNCCL").Options()  # noqa: B009
    if not hasattr(options, "lazy_init"):
        return None
    options.lazy_init = True
    return options


def free_bytes(device: torch.device) -> int:
    """Return the memory that the device's driver can still give out, or 0 if that is unknown."""
    module = torch.get_device_module(device)
    return int(module.mem_get_info(device)[0]) if hasattr(module, "mem_get_info") else 0


def release_cache(device: torch.device) -> None:
    """Return the unused memory of torch's allocator to the driver.

    NCCL allocates for itself, and cannot reclaim it.
    """
    module = torch.get_device_module(device)
    if hasattr(module, "empty_cache"):
        module.empty_cache()


def _options(name: str, timeout: datetime.timedelta, is_light: bool) -> Any:
    options = getattr(c10d, f"ProcessGroup{name}").Options()
    options._timeout = timeout
    if name == "NCCL" and is_light:
        options.config.min_ctas = options.config.max_ctas = 1
    elif name == "NCCL" and not environment("TORCH_NCCL_USE_COMM_NONBLOCKING"):
        # In blocking mode, an abort may wait forever for a peer that died while connecting. Torch
        # does not choose non-blocking mode by itself, because of random hangs with NCCL 2.26.
        options.config.blocking = 0
    return options


def error_of(group: Any) -> str:
    """Return the name of the error that a backend has recorded, or ""."""
    try:
        name = str(group.get_error().name)
    except (AttributeError, RuntimeError):  # the backend does not report errors this way
        return ""
    return "" if name == "SUCCESS" else name
