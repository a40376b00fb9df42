"""Collectives on private process groups that can be rebuilt without restarting the process.

After a failure, a rank drops its groups, so peers fail promptly instead of timing out. All ranks
can then create new groups under a new name in the same store.

NCCL's buffers take device memory that a full job does not have: hundreds of MB for a communicator,
and gigabytes once it has run an all-to-all. Bulk data in host memory therefore travels over Gloo,
and a loop that reduces its own gradients gets one small communicator.

A few CPU ranks exchange by send and receive, because Gloo's all-gather makes two more copies.
"""

from __future__ import annotations

import atexit
import copy
import datetime
import os
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NamedTuple

import msgspec
import numpy as np
import torch
import torch.distributed as dist
from numpy.typing import NDArray
from torch.distributed import distributed_c10d as c10d
from torch.distributed.rendezvous import rendezvous

from unbroken.compat.pytorch import all_gather
from unbroken.core.codec.digest import digest
from unbroken.core.host.hosts import interface_between_hosts, node_timeout_s, own_ipv4
from unbroken.core.limits import COLLECTIVE_TIMEOUT_S
from unbroken.core.order.schedule import Stage
from unbroken.core.ports import environment, failpoint, temporary_environment
from unbroken.training.collectives.connection import (
    Connection,
    MonitoredConnection,
    binding_groups_to,
    free_bytes,
    lazy_options,
    new_group,
    new_host_group,
    release_cache,
)
from unbroken.training.collectives.rounds import launch_round
from unbroken.worker.link import MadeWorld, tell
from unbroken.worker.replacement_setup import LAZY_GLOO

DIRECT_RANKS = 16
"""Up to this many CPU ranks use point-to-point sends.

Gloo's all-gather makes two extra copies and takes 5 times the CPU time.
"""

SLOWEST_BYTES_PER_S = 1e6

STAGING_BYTES = 4 << 20
"""The most of a gathered message that passes through an accelerator's memory at a time."""

_MIN_STAGED_WORDS = 16

BROADCAST_BYTES = 64 << 20
_HOST = torch.device("cpu")

_times_named: Counter[str] = Counter()
"""Connections per group name in this process, so that a script's second run does not read the first
one's addresses.
"""


class ExchangeFailed(RuntimeError):
    """A collective did not complete on this rank. It may have completed on others."""


class _AwaitedSend(NamedTuple):
    """A send to a peer whose own data has arrived.

    That peer has therefore posted its receive, and only the transfer remains.

    Gloo never completes or fails a send if the peer disconnects at the moment of the write, so this
    wait has a timeout of its own. It includes the node timeout, because a shorter network outage
    must not fail a step.
    """

    work: Any
    timeout_s: float

    def wait(self) -> None:
        self.work.wait(datetime.timedelta(seconds=self.timeout_s))


class Exchange:
    """Collectives among all ranks of the run. At world size 1 they return their input.

    On an accelerator, `scatter` and `gather` are only queued on the current stream: call `confirm`
    before their results change any state. The other collectives wait for the device and check their
    results.

    A *part* is an exchange among some of the ranks, like a subgroup in torch.distributed. A
    collective that is made *aside* may overtake those of another thread. It uses a second group,
    or another tag if the ranks send directly.

    Args:
        device: Where the collectives' tensors are.
        timeout_s: The limit for one collective.
        is_light: The exchange carries only small messages, from one thread. On an accelerator it
            then has one communicator with one channel, and its parts use Gloo on the hosts.

    Attributes:
        store: With several ranks, a key-value store for messages outside collectives. Renewed with
            each connection.
        num_begun: How many collectives this rank has begun.
        token: A random text that only the ranks know, because it has never been in the store.
    """

    def __init__(
        self,
        device: torch.device,
        timeout_s: float = COLLECTIVE_TIMEOUT_S,
        *,
        is_light: bool = False,
    ) -> None:
        self.timeout_s = timeout_s
        self.rank = dist.get_rank() if dist.is_initialized() else 0
        self.world_size = dist.get_world_size() if dist.is_initialized() else 1
        self.device = device
        self._connection = Connection([])
        self.store: Any = None
        self.token = ""
        self.num_begun = 0
        self._is_light = is_light
        self._device_bytes = 0
        self._interface: str | None = None  # for Gloo, beside an accelerator's backend
        self._uses_all_to_all = False
        self._name = ""
        self._root_store: Any = None
        self._parts: dict[str, Exchange] = {}
        self._temporary_parts: Counter[tuple[str, str]] = Counter()

    @classmethod
    def among(
        cls, device: torch.device, timeout_s: float, store: Any, rank: int, world_size: int
    ) -> Exchange:
        """Return an unconnected exchange among processes that meet in `store`, or in that of the
        default group if it is None.
        """
        made = cls(device, timeout_s)
        made._root_store = store
        made.rank = rank
        made.world_size = world_size
        # It connects in the middle of training, when its members may be at different points of the
        # program. They cannot call `prepare_all_to_all` together, so `connect` does that work.
        made._uses_all_to_all = True
        return made

    @property
    def device_bytes(self) -> int:
        """The device memory that the backend took for the current connection and its parts, as far
        as the driver reports it.
        """
        return self._device_bytes + sum(part.device_bytes for part in self._parts.values())

    def as_connected(self) -> Exchange:
        """Return a copy bound to the current group, so that work in flight cannot continue on a
        later group.
        """
        return copy.copy(self)

    def part(self, members: list[int]) -> Exchange:
        """Return an exchange among `members`, which must include this rank.

        It connects and is abandoned together with this one.
        """
        if len(members) == self.world_size:
            return self
        return self._lasting_part(members, _HOST if self._is_light else self.device)

    def host_part(self, members: list[int]) -> Exchange:
        """Like `part`, for tensors in host memory. It takes no device memory."""
        if self.device.type == "cpu":
            return self.part(members)
        return self._lasting_part(members, _HOST)

    def _lasting_part(self, members: list[int], device: torch.device) -> Exchange:
        # The members are hashed, because this name goes into store keys, whose length is limited.
        which = f"{device.type} of {digest(msgspec.msgpack.encode(members))[:16]}"
        if which not in self._parts:
            made = self._parts[which] = self._new_part(members, device)
            if self._name:
                made.connect(f"{self._name}/{which}")
        return self._parts[which]

    def _new_part(self, members: list[int], device: torch.device) -> Exchange:
        made = Exchange.among(
            device, self.timeout_s, self._root_store, members.index(self.rank), len(members)
        )
        made._uses_all_to_all = self._uses_all_to_all
        made._is_light = self._is_light
        made._interface = self._interface
        return made

    @contextmanager
    def temporary_part(self, members: list[int]) -> Iterator[Exchange]:
        """Like `host_part`, but for the block only.

        No member may leave while another still uses it.
        """
        if len(members) == self.world_size and self.device.type == "cpu":
            yield self
            return
        who = digest(msgspec.msgpack.encode(members))[:16]
        self._temporary_parts[self._name, who] += 1
        which = f"time {self._temporary_parts[self._name, who]} of {who}"
        made = self._parts[which] = self._new_part(members, _HOST)
        try:
            made.connect(f"{self._name}/{which}")
            yield made
        finally:
            self._parts.pop(which).abandon()

    def stage(self, stage: Stage) -> Exchange:
        """Return the `part` that is this rank's group in one stage of a large all-to-all.

        Such an all-to-all runs as several small ones, such as first inside each host.
        """
        return self.part(list(stage.members(self.rank)))

    def prepare_stages(self, stages: Sequence[Stage]) -> None:
        """Connect the groups of these stages for all-to-alls. Call on all ranks.

        An exchange from `among` connects them at their first use instead, because its members may
        be at different points of the program now.
        """
        if self._root_store is None:
            for stage in stages:
                self.stage(stage).prepare_all_to_all()

    def connect(self, name: str) -> None:
        """Build the group called `name`; every rank must use the same names in the same order."""
        self._name = name
        self._connect(name)
        for which, part in self._parts.items():
            part._interface = self._interface
            part.connect(f"{name}/{which}")

    def _connect(self, name: str) -> None:
        if self.world_size == 1:
            return
        if self._root_store is not None:  # it belongs to this exchange and its parts alone
            store = c10d.PrefixStore(name, self._root_store)
        else:
            store = c10d.PrefixStore(
                f"unbroken/{name}/{_times_named[name]}", c10d._get_default_store()
            )
            _times_named[name] += 1
        # Collectives are matched by order, so those that may overtake others need a second group.
        # Direct sends have tags for that.
        stores = (
            [store]
            if self._is_direct or self._is_light
            else [store, c10d.PrefixStore("aside", store)]
        )
        release_cache(self.device)
        free_before = free_bytes(self.device)
        try:
            groups = list(map(self._new_group, stores))
        except RuntimeError as error:
            raise ExchangeFailed(f"could not connect {self.world_size} ranks: {error}") from error
        self.store = c10d.PrefixStore("board", store)
        if fails_by_itself(self.device):
            self._connection = Connection(groups)
        else:
            self._connection = MonitoredConnection(groups, store, self.world_size)
            self._run_each_collective()
            self._device_bytes = max(free_before - free_bytes(self.device), 0)

    def _new_group(self, store: Any) -> Any:
        if fails_by_itself(self.device) and self._interface is not None:
            return new_host_group(
                self._interface, store, self.rank, self.world_size, self.timeout_s
            )
        return new_group(
            self.device, store, self.rank, self.world_size, self.timeout_s, is_light=self._is_light
        )

    def prepare_all_to_all(self) -> None:
        """Connect every pair of ranks, now and with each later connection.

        Call on all ranks, before training fills the device.
        """
        if self._uses_all_to_all or self.world_size == 1 or fails_by_itself(self.device):
            return
        self._uses_all_to_all = True
        release_cache(self.device)
        free_before = free_bytes(self.device)
        self._run_each_collective()
        self._device_bytes += max(free_before - free_bytes(self.device), 0)

    def _run_each_collective(self) -> None:
        """Run one collective of each kind, so that NCCL allocates its buffers now.

        By the first backward pass, torch may have taken all device memory.

        The gather carries the hosts' addresses. A job on accelerators may never have used Gloo,
        whose default interface is often wrong.
        """
        master = environment("MASTER_ADDR")
        one = torch.tensor([own_ipv4(master)], dtype=torch.int64, device=self.device)
        many = one.new_zeros(self.world_size)
        for aside in (False, True):
            self._wait(
                "exchange.connect", lambda group: [all_gather(group, many, one)], aside=aside
            )
        self._wait(
            "exchange.connect", lambda group: [group.allreduce([one], dist.AllreduceOptions())]
        )
        if self._uses_all_to_all:
            self._wait(
                "exchange.connect",
                lambda group: [all_to_all_once(group, self.world_size, self.device)],
            )
        addresses = many.tolist()  # waits for all of them
        self.require_connected()
        self._interface = interface_between_hosts(master, max(addresses))

    def abandon(self) -> None:
        """Drop the groups. The collectives in which peers wait for this rank fail."""
        connections = self._connections()
        for connection in connections:
            connection.drop()
        for connection in connections:
            connection.join()

    def interrupt(self) -> None:
        """Fail the collectives in which this rank waits, or will wait, for a lost peer.

        Safe in any thread.
        """
        for connection in self._connections():
            connection.interrupt("another rank was lost")

    def require_connected(self) -> None:
        """Raise ExchangeFailed if the group was dropped, because an aborted accelerator collective
        returns undefined data.

        Call after synchronizing with the device and before using the result.
        """
        self._connection.check()
        if self.world_size > 1 and not self._connection.groups:
            raise ExchangeFailed(self._connection.reason or "the ranks are not connected any more")

    def confirm(self) -> None:
        """Raise ExchangeFailed unless the collectives on the current stream succeeded on all ranks.

        Call on all ranks. Free on CPU.

        A rank whose collective was aborted may have passed garbage on. Each rank therefore checks
        its own connection and then votes in an all-reduce, which lacks the vote of such a rank.
        """
        if self.world_size == 1 or fails_by_itself(self.device):
            return
        torch.accelerator.current_stream(self.device).synchronize()
        self.require_connected()
        votes = torch.ones(1, dtype=torch.int64, device=self.device)
        self._wait(
            "exchange.all_reduce", lambda group: [group.allreduce([votes], dist.AllreduceOptions())]
        )
        count = votes.item()
        self.require_connected()
        if count != self.world_size:
            raise ExchangeFailed("a collective returned corrupt data")

    def scatter(
        self,
        frames: torch.Tensor,
        sent: list[int],
        received: list[int],
        out: torch.Tensor | None = None,
        *,
        skip_own: bool = False,
    ) -> torch.Tensor:
        """All-to-all of uint8: `sent[d]` bytes go to rank d, `received[s]` come from rank s, in
        rank order, into `out` if given.

        With `skip_own`, the part that this rank sends to itself may be left out of the result.
        """
        if self.world_size == 1:
            return frames
        out = (
            torch.empty(sum(received), dtype=torch.uint8, device=frames.device)
            if out is None
            else out
        )
        if self._is_direct:
            sources, targets = torch.split(frames, sent), torch.split(out, received)
            self._wait(
                "exchange.scatter",
                lambda group: self._send_directly(group, sources, targets, 0, skip_own),
            )
        else:
            self._wait(
                "exchange.scatter", lambda group: [group.alltoall_base(out, frames, received, sent)]
            )
        return out

    def gather(
        self, part: torch.Tensor, out: torch.Tensor | None = None, *, aside: bool = False
    ) -> torch.Tensor:
        """All-gather equally sized parts into one flat tensor in rank order, using `out` if given.

        `part` may be its own slice of `out`.

        With `aside`, this gather may overlap ordinary collectives in another thread.
        """
        if self.world_size == 1:
            return part
        out = (
            torch.empty(part.numel() * self.world_size, dtype=part.dtype, device=part.device)
            if out is None
            else out
        )
        if self._is_direct:
            sources = [part] * self.world_size
            targets = out.view(self.world_size, part.numel()).unbind()
            is_in_place = part.data_ptr() == targets[self.rank].data_ptr()
            self._wait(
                "exchange.gather",
                lambda group: self._send_directly(group, sources, targets, 1 + aside, is_in_place),
            )
        else:
            self._wait("exchange.gather", lambda group: [all_gather(group, out, part)], aside=aside)
        return out

    def gather_rows(self, row: NDArray[Any], *, aside: bool = False) -> NDArray[Any]:
        """Stack every rank's array, which must have one shape and dtype.

        Waits for the current stream.

        The rows carry checksums, because a peer whose collective is aborted may forward garbage.
        """
        if self.world_size == 1:
            return row[None]
        # The row is padded to whole 64-bit words, and one more word holds the checksum.
        words = np.frombuffer(bytearray(row.tobytes() + bytes(-row.nbytes % 8 + 8)), np.int64)
        words[-1] = ~words.sum()  # an intact row then sums to -1
        width = (
            len(words)
            if self.device.type == "cpu"
            else max(_MIN_STAGED_WORDS, STAGING_BYTES // (8 * self.world_size))
        )
        chunks = (words[start : start + width] for start in range(0, len(words), width))
        table = np.hstack([self._gather_words(chunk, aside) for chunk in chunks])
        self.require_connected()
        if (table.sum(axis=1) != -1).any():
            raise ExchangeFailed("a collective returned corrupt data")
        return np.frombuffer(table.view(np.uint8)[:, : row.nbytes].tobytes(), row.dtype).reshape(
            self.world_size, *row.shape
        )

    def _gather_words(self, words: NDArray[np.int64], aside: bool) -> NDArray[np.int64]:
        out = torch.zeros(self.world_size * len(words), dtype=torch.int64, device=self.device)
        return (
            self.gather(torch.from_numpy(words).to(self.device), out, aside=aside)
            .cpu()
            .numpy()
            .reshape(self.world_size, -1)
        )

    def all_reduce(self, tensor: torch.Tensor, op: Any) -> None:
        """Reduce an integer tensor in place with the `ReduceOp` `op`."""
        if self.world_size > 1:
            options = dist.AllreduceOptions()
            options.reduceOp = op
            # With CPU offloading, what is computed from gradients is on the host.
            staged = tensor.to(self.device)
            self._wait("exchange.all_reduce", lambda group: [group.allreduce([staged], options)])
            self.confirm()
            if staged is not tensor:
                tensor.copy_(staged)

    def add_up(self, tensor: torch.Tensor) -> torch.Tensor:
        """Sum a tensor over the ranks in place, and return it.

        Like `gather`, this is only queued on an accelerator.
        """
        if self.world_size > 1:
            self._wait(
                "exchange.all_reduce",
                lambda group: [group.allreduce([tensor], dist.AllreduceOptions())],
            )
        return tensor

    def share(self, value: Any, as_type: Any) -> list[Any]:
        """Gather a JSON-serialisable value from every rank, in rank order.

        Each value is decoded as `as_type`. `share(value, int)[0]` is thus a broadcast from rank 0,
        and `share(None, None)` a barrier. Use it for start-up and recovery, not in each step.

        It is safe while gradients of an abandoned step are still in flight.
        """
        data = msgspec.json.encode(value)
        if self.world_size == 1:
            return [msgspec.json.decode(data, type=as_type)]
        sizes = self.gather_rows(np.array(len(data)), aside=True)
        parts = self.gather_rows(np.frombuffer(data.ljust(sizes.max()), np.uint8), aside=True)
        return [
            msgspec.json.decode(part[:size].tobytes(), type=as_type)
            for part, size in zip(parts, sizes, strict=True)
        ]

    def broadcast(self, tensor: torch.Tensor, source: int = 0) -> torch.Tensor:
        """Overwrite a contiguous tensor with that of the rank `source`, and return it."""
        if self.world_size > 1:
            options = dist.BroadcastOptions()
            options.rootRank = source
            self._wait("exchange.broadcast", lambda group: [group.broadcast([tensor], options)])
            self.confirm()
        return tensor

    def broadcast_bytes(self, data: memoryview, source: int) -> None:
        """Overwrite a host buffer with that of the rank `source`, whose own may be read-only.

        An exchange on devices passes it through their memory. For a large one, use `host_part`.
        """
        host = torch.from_numpy(np.frombuffer(bytearray(data) if data.readonly else data, np.uint8))
        for part in torch.split(host, BROADCAST_BYTES):
            part.copy_(self.broadcast(part.to(self.device), source))

    @property
    def _is_direct(self) -> bool:
        return self.device.type == "cpu" and self.world_size <= DIRECT_RANKS

    def _connections(self) -> list[Connection]:
        return [
            self._connection,
            *(connection for part in [*self._parts.values()] for connection in part._connections()),
        ]

    def _send_directly(
        self,
        group: Any,
        sources: Sequence[torch.Tensor],
        targets: Sequence[torch.Tensor],
        tag: int,
        skip_own: bool,
    ) -> list[Any]:
        peers = [(self.rank + distance) % self.world_size for distance in range(1, self.world_size)]
        works = [
            group.recv([targets[peer]], peer, tag)
            for peer in reversed(peers)
            if targets[peer].numel()
        ]
        # The limit for an `_AwaitedSend`: an outage, and then the transfer on a very slow link.
        limit_s = min(
            self.timeout_s,
            node_timeout_s() + sum(sources[peer].nbytes for peer in peers) / SLOWEST_BYTES_PER_S,
        )
        for peer in (peer for peer in peers if sources[peer].numel()):
            work = group.send([sources[peer]], peer, tag)
            works.append(_AwaitedSend(work, limit_s) if targets[peer].numel() else work)
        if not skip_own:
            targets[self.rank].copy_(sources[self.rank])
        return works

    def _wait(self, name: str, start: Callable[[Any], list[Any]], *, aside: bool = False) -> None:
        try:
            self._complete(name, start, aside)
        except RuntimeError as error:
            # The traceback refers to the group, and would keep its sockets open after `abandon`.
            raise ExchangeFailed(self._connection.reason or str(error)) from error.with_traceback(
                None
            )

    def _complete(self, name: str, start: Callable[[Any], list[Any]], aside: bool) -> None:
        if not (groups := self._connection.groups):
            raise RuntimeError("the ranks are not connected")
        failpoint(name)
        self.num_begun += 1
        for work in start(groups[-1] if aside else groups[0]):
            work.wait()


def all_to_all_once(group: Any, size: int, device: torch.device) -> Any:
    """Start an all-to-all of one byte per rank, which makes the backend connect every pair of the
    `size` ranks. Returns its work.
    """
    sent, received = (torch.zeros(size, dtype=torch.uint8, device=device) for _ in range(2))
    return group.alltoall_base(received, sent, [1] * size, [1] * size)


def join_world(device: torch.device, timeout_s: float = COLLECTIVE_TIMEOUT_S) -> bool:
    """Initialise torch.distributed if there are several ranks and the script has not done so.

    Returns True if this call did.

    Raises ExchangeFailed if the ranks do not meet in time.
    """
    if int(environment("WORLD_SIZE", "1")) == 1 or dist.is_initialized():
        return False
    try:
        backend = dist.get_default_backend_for_device(device)
        store, rank, world_size = next(
            rendezvous("env://", timeout=datetime.timedelta(seconds=timeout_s))
        )
        store = c10d.PrefixStore(f"unbroken/{launch_round(timeout_s, store)}", store)
        # After an error in any NCCL group, the default one would dump its trace and end the process
        # 8 minutes later, even if we recover.
        with (
            temporary_environment(
                "TORCH_NCCL_DUMP_ON_TIMEOUT", environment("TORCH_NCCL_DUMP_ON_TIMEOUT", "0")
            ),
            binding_groups_to(device),
        ):
            dist.init_process_group(
                backend,
                store=store,
                rank=rank,
                world_size=world_size,
                timeout=datetime.timedelta(seconds=timeout_s),
            )
    except (RuntimeError, ValueError) as error:
        raise ExchangeFailed(
            f"torch.distributed could not start from the launcher's environment: {error}"
        ) from error
    tell(MadeWorld())
    atexit.unregister(_destroy_world)
    atexit.register(_destroy_world, os.getpid())
    return True


def renew_world(exchange: Exchange, store: Any) -> None:
    """Replace the default process group by one of the ranks of `exchange`, so that the script's own
    collectives work again.

    Nothing is done if there are other groups, such as a device mesh's, which would be destroyed
    with it. It connects on first use, where the backend allows that.
    """
    backend = dist.get_default_backend_for_device(exchange.device)
    if dist.is_initialized():
        if len(c10d._world.pg_map) > 1:
            return
        backend = dist.get_backend()
        leave_world(exchange.device)
    with (
        temporary_environment(LAZY_GLOO, "1"),
        temporary_environment(
            "TORCH_NCCL_DUMP_ON_TIMEOUT", environment("TORCH_NCCL_DUMP_ON_TIMEOUT", "0")
        ),
        binding_groups_to(exchange.device),
    ):
        timeout, options = datetime.timedelta(seconds=exchange.timeout_s), lazy_options(backend)
        dist.init_process_group(
            backend,
            store=store,
            rank=exchange.rank,
            world_size=exchange.world_size,
            timeout=timeout,
            pg_options=options,
        )
    atexit.unregister(_destroy_world)
    atexit.register(_destroy_world, os.getpid())


def _destroy_world(owner: int) -> None:
    """Destroy the default group at a clean exit, as NCCL expects.

    After an error this could wait for a dead peer.
    """
    if os.getpid() == owner and dist.is_initialized() and getattr(sys, "last_value", None) is None:
        dist.destroy_process_group()


def is_world_untouched() -> bool:
    """Return True if the default process group has run no collective and no other group was
    created.

    `Exchange` does not count.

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
    """Return True if a collective fails when a peer dies, as Gloo's does.

    On accelerators it waits forever.
    """
    return device.type == "cpu"


def leave_world(device: torch.device) -> None:
    """Destroy the default process group after losing members, so that `join_world` can create a new
    one.
    """
    if fails_by_itself(device):
        dist.destroy_process_group()
    else:
        c10d._abort_process_group()  # does not wait for dead peers
