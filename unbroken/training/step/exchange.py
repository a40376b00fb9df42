"""All-to-all and all-gather on a private process group that can be rebuilt without restarting the process.

A failed attempt drops the group. That closes its connections, so peers fail immediately instead of timing out. All ranks can then create a
new group under a new name in the same store.
"""

from __future__ import annotations

import atexit
import copy
import datetime
import os
import sys
from collections import Counter
from collections.abc import Callable
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d
from torch.distributed.rendezvous import rendezvous

from unbroken.core.limits import COLLECTIVE_TIMEOUT_S
from unbroken.core.ports import environment, failpoint
from unbroken.training.step.rounds import launch_round

_times_named: Counter[str] = Counter()
"""How often this process has connected under a name: a second Run of one script must not meet the addresses of the first."""


class ExchangeFailed(RuntimeError):
    """A collective did not complete on this rank. It proves nothing about what others saw."""


class _Connection:
    """A shared reference to a process group, so that dropping it affects all holders."""

    def __init__(self, group: Any = None) -> None:
        self.group = group


class Exchange:
    """Collectives among all ranks of the run. At world size 1 they return their input.

    With several ranks, `store` is a key-value store for messages outside collectives, renewed with each connection. A call costs one
    collective, with no device synchronisation beyond the backend's wait.
    """

    def __init__(self, device: torch.device, timeout_s: float = COLLECTIVE_TIMEOUT_S) -> None:
        self.timeout_s = timeout_s
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.world_size = dist.get_world_size() if dist.is_initialized() else 1
        self.device = device
        self._connection = _Connection()
        self.store: Any = None
        self._name = ""
        self._parts: dict[str, Exchange] = {}

    def as_connected(self) -> Exchange:
        """Return a copy bound to the current group, so that work in flight cannot continue on a later group."""
        return copy.copy(self)

    def part(self, members: list[int]) -> Exchange:
        """An exchange among some ranks, this one included, in this order; it is connected and abandoned with this one."""
        if len(members) == self.world_size:
            return self
        which = f"of {'-'.join(map(str, members))}"
        if which not in self._parts:
            self._parts[which] = made = Exchange(self.device, self.timeout_s)
            made.rank, made.world_size = members.index(self.rank), len(members)
            if self._name:
                made.connect(f"{self._name}/{which}")
        return self._parts[which]

    def connect(self, name: str) -> None:
        """Build the group called `name`; every rank must use the same names in the same order."""
        self._name = name
        self._connect(name)
        for which, part in self._parts.items():
            part.connect(f"{name}/{which}")

    def _connect(self, name: str) -> None:
        if self.world_size == 1:
            return
        store = c10d.PrefixStore(f"unbroken/{name}/{_times_named[name]}", c10d._get_default_store())
        _times_named[name] += 1
        try:
            self._connection = _Connection(_group_of(self.device, store, self.rank, self.world_size, self.timeout_s))
            self.store = c10d.PrefixStore("board", store)
        except RuntimeError as error:
            raise ExchangeFailed(f"could not connect {self.world_size} ranks: {error}") from error

    def abandon(self) -> None:
        """Drop the group. Peers that wait in a collective with us fail at once."""
        if self._connection.group is not None and not fails_by_itself(self.device):
            self._connection.group.abort()
        self._connection.group = None
        for part in self._parts.values():
            part.abandon()

    def require_connected(self) -> None:
        """Raise ExchangeFailed if the group was dropped, because an aborted accelerator collective returns undefined data.

        Call after synchronizing with the device and before using the result.
        """
        if self.world_size > 1 and self._connection.group is None:
            raise ExchangeFailed("the ranks are not connected any more")

    def scatter(self, frames: torch.Tensor, sent: list[int], received: list[int], out: torch.Tensor | None = None) -> torch.Tensor:
        """All-to-all of uint8: `sent[d]` bytes go to rank d, `received[s]` come from rank s, in rank order, into `out` if given."""
        if self.world_size == 1:
            return frames
        out = torch.empty(sum(received), dtype=torch.uint8, device=frames.device) if out is None else out
        self._wait("exchange.scatter", lambda group: [group.alltoall_base(out, frames, received, sent)])
        return out

    def gather(self, part: torch.Tensor, out: torch.Tensor | None = None, *, aside: bool = False) -> torch.Tensor:
        """All-gather equally sized parts into one flat tensor in rank order, using `out` if given.

        `aside` uses separate message tags, so that this gather can overlap an ordinary one in another thread.
        """
        if self.world_size == 1:
            return part
        out = torch.empty(part.numel() * self.world_size, dtype=part.dtype, device=part.device) if out is None else out
        self._wait("exchange.gather", lambda group: self._start_gather(group, part, out, aside))
        return out

    def _start_gather(self, group: Any, part: torch.Tensor, out: torch.Tensor, aside: bool) -> list[Any]:
        """Start the gather. Use point-to-point sends on Gloo, whose all-gather makes two extra copies and takes 5 times the CPU time."""
        if self.device.type != "cpu":
            return [group._allgather_base(out, part)]
        parts = list(torch.chunk(out, self.world_size)) if part.numel() else []
        works = []
        for distance in range(1, len(parts)):
            to, source = (self.rank + distance) % self.world_size, (self.rank - distance) % self.world_size
            tag = distance + aside * self.world_size
            works += [group.recv([parts[source]], source, tag), group.send([part], to, tag)]
        if parts:
            parts[self.rank].copy_(part)
        return works

    def all_reduce(self, tensor: torch.Tensor, op: Any) -> None:
        """Reduce an integer tensor in place with the `ReduceOp` `op`."""
        if self.world_size > 1:
            options = dist.AllreduceOptions()
            options.reduceOp = op
            self._wait("exchange.all_reduce", lambda group: [group.allreduce([tensor], options)])

    def share(self, value: Any, as_type: Any) -> list[Any]:
        """Every rank's JSON-able `value`, in rank order. For start and recovery, not for the step path.

        Gradients of a step that the loop has left may still be on their way meanwhile.
        """
        data = msgspec.json.encode(value)
        if self.world_size == 1:
            return [msgspec.json.decode(data, type=as_type)]
        sizes = self.gather(torch.tensor([len(data)], dtype=torch.int64, device=self.device), aside=True).tolist()
        self.require_connected()
        padded = torch.zeros(max(sizes), dtype=torch.uint8)
        padded[: len(data)] = torch.frombuffer(bytearray(data), dtype=torch.uint8)
        parts = self.gather(padded.to(self.device), aside=True).cpu().view(self.world_size, -1)
        self.require_connected()
        return [msgspec.json.decode(bytes(parts[r, : sizes[r]].numpy()), type=as_type) for r in range(self.world_size)]

    def broadcast(self, tensor: torch.Tensor) -> torch.Tensor:
        """Overwrite a contiguous tensor with rank 0's, and return it."""
        if self.world_size > 1:
            self._wait("exchange.broadcast", lambda group: [group.broadcast([tensor], dist.BroadcastOptions())])
        return tensor

    def _wait(self, name: str, start: Callable[[Any], list[Any]]) -> None:
        if self._connection.group is None:
            raise ExchangeFailed("the ranks are not connected")
        try:
            failpoint(name)
            for work in start(self._connection.group):
                work.wait()
        except RuntimeError as error:
            raise ExchangeFailed(str(error)) from error


def _group_of(device: torch.device, store: Any, rank: int, world_size: int, timeout_s: float) -> Any:
    """A process group outside of torch.distributed's world, of the backend that is registered for this kind of device."""
    timeout = datetime.timedelta(seconds=timeout_s)
    name = dist.get_default_backend_for_device(device).upper()
    if name == "GLOO":
        return dist.ProcessGroupGloo(store, rank, world_size, timeout)
    if name not in dist.Backend._plugins:  # torch's own: NCCL, XCCL
        kind = getattr(c10d, f"ProcessGroup{name}")
        options = kind.Options()
        options._timeout = timeout
        return kind(store, rank, world_size, options)
    make, is_extended = dist.Backend._plugins[name]
    if not is_extended:
        return make(store, rank, world_size, timeout)
    given = c10d._DistributedBackendOptions()  # type: ignore[attr-defined]
    given.store, given.group_rank, given.group_size, given.timeout = store, rank, world_size, timeout
    return make(given, None)


def join_world(device: torch.device, timeout_s: float = COLLECTIVE_TIMEOUT_S) -> bool:
    """Initialise torch.distributed when the launcher says that there are several ranks and nobody has yet; True if we did.

    Raises ExchangeFailed when the members cannot find each other in time.
    """
    if int(environment("WORLD_SIZE", "1")) == 1 or dist.is_initialized():
        return False
    try:
        backend = dist.get_default_backend_for_device(device)
        store, rank, world_size = next(rendezvous("env://", timeout=datetime.timedelta(seconds=timeout_s)))
        store = c10d.PrefixStore(f"unbroken/{launch_round(store)}", store)
        dist.init_process_group(backend, store=store, rank=rank, world_size=world_size, timeout=datetime.timedelta(seconds=timeout_s))
    except (RuntimeError, ValueError) as error:
        raise ExchangeFailed(f"torch.distributed could not start from the launcher's environment: {error}") from error
    atexit.unregister(_destroy_world)
    atexit.register(_destroy_world, os.getpid())
    return True


def _destroy_world(owner: int) -> None:
    """Destroy the default group at a clean exit, as NCCL expects. After an error this could wait for a dead peer."""
    if os.getpid() == owner and dist.is_initialized() and getattr(sys, "last_value", None) is None:
        dist.destroy_process_group()


def is_world_untouched() -> bool:
    """Return True if the default process group has run no collective and no other group was created. `Exchange` does not count.

    Returns False if the backend does not count its collectives.
    """
    if not dist.is_initialized():
        return False
    world: Any = dist.group.WORLD
    try:
        return len(c10d._world.pg_map) == 1 and world._get_sequence_number_for_group() == 0
    except RuntimeError:
        return False


def fails_by_itself(device: torch.device) -> bool:
    """Does a collective fail on its own when a peer has died? Gloo's does; on accelerators it waits for ever."""
    return device.type == "cpu"


def leave_world(device: torch.device) -> None:
    """Destroy the default process group after losing members, so that `join_world` can create a new one."""
    if fails_by_itself(device):
        dist.destroy_process_group()
    else:
        c10d._abort_process_group()  # does not wait for dead peers
