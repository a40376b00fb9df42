"""The watchdog's view of one rank: its heartbeat, its use of the CPU, and the samples that it sends
when it is late.

A rank is *late* when its node has had no heartbeat for a while. A *sample* has the stack and the
collectives of its main thread. Two samples, and the CPU time between them, tell whether the rank
works, waits for its peers or is stuck. A *pause* is an evaluation or a save.
"""

from __future__ import annotations

import contextlib
import socket
from collections.abc import Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from unbroken.agent.hang import RankStall
from unbroken.agent.heartbeat import HeartbeatPage, Phase
from unbroken.core.host.os import ask_for_stacks, descendants, process_facts
from unbroken.core.host.traffic import unanswering_peer
from unbroken.core.host.usage import (
    TransferMeter,
    cpu_seconds,
    main_thread_seconds,
    moved_bytes,
    queued_seconds,
    waits_for_file_server,
)
from unbroken.core.limits import FIRST_STEPS
from unbroken.core.protocol.messages import Hello, Watch
from unbroken.diagnosis.evidence import Evidence, Sample, Task, examine
from unbroken.diagnosis.stacks import parse_dump

MAX_SAMPLE_BYTES = 128 << 10

OWN_SHARE = 0.01
"""A rank counts as working if its main thread uses more than this share of a core.

A thread that polls a hundred times a second uses less.
"""

HELPERS_SHARE = 0.1
"""The same threshold for a rank's other threads and its children. It is higher, because experiment
trackers among them never rest.
"""

MIN_CPU_S = 0.025
"""More than two ticks of the kernel's accounting."""

MIN_BYTES_PER_S = 100_000

_TASKS: dict[Phase, Task] = {Phase.EVAL: "evaluating", Phase.SAVE: "saving"}


class Usage(NamedTuple):
    """What a rank has used so far: the CPU time of its main thread, of its process and of its
    children, and the bytes of its files.

    `queued_s` and `children_queued_s` say how long each thread has waited for a core.
    """

    own_s: float = 0.0
    process_s: float = 0.0
    children_s: float = 0.0
    moved_bytes: int = 0
    queued_s: Mapping[int, float] = {}
    children_queued_s: Mapping[int, float] = {}


def _longest_wait(before: Mapping[int, float], now: Mapping[int, float]) -> float:
    return max((now[thread] - before.get(thread, 0.0) for thread in now), default=0.0)


def is_busy(before: Usage, now: Usage, seconds: float, *, may_await_child: bool) -> bool:
    """Return True if a rank has worked during the `seconds` between two readings.

    The helpers' share leaves out the time spent waiting for a core. On a crowded host, a
    DataLoader's worker that computes without a pause gets only a small part of one.
    """
    helpers_s = now.process_s - before.process_s
    queued_s = _longest_wait(before.queued_s, now.queued_s)
    if may_await_child:
        queued_s = max(queued_s, _longest_wait(before.children_queued_s, now.children_queued_s))
        helpers_s += max(0.0, now.children_s - before.children_s)
    return (
        now.own_s - before.own_s > max(OWN_SHARE * seconds, MIN_CPU_S)
        or helpers_s > max(HELPERS_SHARE * (seconds - queued_s), 2 * MIN_CPU_S)
        or now.moved_bytes - before.moved_bytes > MIN_BYTES_PER_S * max(seconds, 1.0)
    )


class WatchedRank:
    """What the watchdog knows of one rank's progress. No method blocks.

    The watchdog calls `look` at every check. While the rank is late, it alternates `ask` and
    `examine` to sample the rank's stack.

    Attributes:
        idle_s: The time since the rank's last heartbeat.
        stall: What it was doing at the last two samples. None until there are two.
        pause_s: The longest gap between heartbeats after which it has finished a step. None until
            it has been through an evaluation or save.
        warm_up_s: The longest gap between heartbeats in its first steps. None until they are over.
    """

    def __init__(self, hello: Hello, pid: int, watch: Watch, times: tuple[float, ...]) -> None:
        self.rank = hello.rank
        self.world_size = hello.world_size
        self.stays = hello.stays
        self.pid = pid
        self.timeout_s = watch.timeout_s
        self.aloud = watch.aloud
        self.transport = watch.transport
        self.page = HeartbeatPage(hello.rank, times)
        self.reading = self.page.read()
        self.idle_s = 0.0
        self.stall: RankStall | None = None
        self._socket, self.far_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._socket.setblocking(False)
        self._sample = Sample()
        # When it was last seen to work, and what it had used then.
        self._usage: tuple[float, Usage] | None = None
        self._overhead_s = 0.0
        self.pause_s: float | None = None
        self.warm_up_s: float | None = None
        self._longest_gap_s = 0.0
        self._longest_first_gap_s = 0.0
        self._was_seen_pausing = False
        self._transfers = TransferMeter()
        self._is_dumping = False

    def look(self, since_s: float) -> None:
        """Read the heartbeat, `since_s` seconds after the last time."""
        before = self.reading
        self.reading = self.page.read()
        self.idle_s += since_s
        if self.reading.marks != before.marks:
            # A gap between heartbeats has ended. `hang.py` derives limits from the longest ones,
            # and has a separate limit for the first steps, which compile and fill caches.
            if before.phase != Phase.OUTSIDE and (before.steps >= FIRST_STEPS or self._is_pausing):
                self._longest_gap_s = max(self._longest_gap_s, self.idle_s)
            elif before.phase != Phase.OUTSIDE:
                self._longest_first_gap_s = max(self._longest_first_gap_s, self.idle_s)
            if self.reading.steps >= FIRST_STEPS:
                self.warm_up_s = self._longest_first_gap_s
            self._was_seen_pausing |= self._is_pausing
            self.idle_s = 0.0
            self.forget_samples()
        has_paused = self.reading.has_paused or self._was_seen_pausing
        if has_paused and self.reading.steps != before.steps:
            self.pause_s = self._longest_gap_s

    @property
    def _is_pausing(self) -> bool:
        return self.stall is not None and self.stall.evidence.task in ("evaluating", "saving")

    def forget_samples(self) -> None:
        """Start afresh, because training has moved on."""
        self._sample = Sample()
        self.stall = None
        self._usage = None
        self._is_dumping = False

    def ask(self) -> None:
        """Request a sample, for the next call of `examine`."""
        if self._usage is None:
            self._receive()  # an answer that is still there belongs to an earlier stall
        with contextlib.suppress(OSError):  # it has exited, or has not read the earlier requests
            self._socket.send(b"?", socket.MSG_NOSIGNAL)

    def examine(self, now_s: float) -> None:
        """Update `stall` from the requested sample."""
        answer = self._receive()
        before = self._sample
        self._sample = answer or self._without_answer()
        usage, is_first = self._read_usage(), self._usage is None
        since_s, earlier = self._usage or (now_s, usage)
        # Children's work counts only if the rank is in the standard library, as when it waits on a
        # queue, or if its stack is unknown.
        may_await_child = not self._sample.stack or self._sample.stack[0].is_standard
        has_worked = is_busy(earlier, usage, now_s - since_s, may_await_child=may_await_child)
        # Inside a step, a tracker's uploads must not hide a hang.
        if self._is_pausing and not self._is_dumping:
            has_worked |= self._transfers.has_moved([self.pid, *descendants(self.pid)], now_s)
        if is_first or has_worked:
            self._usage = now_s, usage
        if not is_first:
            evidence = self._evidence(before, has_worked)
            # Keep naming a silent peer, because the rank moves on only a moment after the link is
            # back.
            peer = self.stall.unanswering if self.stall is not None else ""
            if evidence.state == "waiting":
                peer = peer or unanswering_peer(self.pid)
            self.stall = RankStall(
                self.rank, self.reading.phase, evidence, self.reading.steps < FIRST_STEPS, peer
            )
        # A thread that holds the GIL keeps the rank from answering. A dump needs no GIL, but is
        # only safe while no Python code runs.
        self._is_dumping = (
            answer is None
            and not is_first
            and not has_worked
            and process_facts(self.pid).state == "S"
        )
        if self._is_dumping:
            self.page.ask()
            ask_for_stacks(self.pid)

    def close(self) -> None:
        """Give back the page and the socket."""
        self.page.close()
        self._socket.close()
        self.far_end.close()

    def _evidence(self, before: Sample, has_worked: bool) -> Evidence:
        process = process_facts(self.pid)
        if self.reading.traced or process.tracer:
            return Evidence("debugged")
        if process.state == "T":
            return Evidence("frozen")
        evidence = examine(
            before,
            self._sample,
            is_busy=has_worked,
            is_in_step_collective=self.reading.phase == Phase.COLLECTIVE,
        )
        evidence = replace(evidence, task=_TASKS.get(self.reading.phase, evidence.task))
        if evidence.state == "stuck" and any(
            map(waits_for_file_server, (self.pid, *descendants(self.pid)))
        ):
            return replace(evidence, is_on_storage=True)
        known = self.stall.evidence if self.stall is not None else None
        if (
            known is not None
            and known.state == evidence.state == "working"
            and known.task == evidence.task
        ):
            # Keep the old evidence. A working rank's source line changes all the time, and each
            # change would cost a message to the coordinator.
            return known
        return evidence

    def _without_answer(self) -> Sample:
        """Keep the last sample, with its collectives, unless a dump shows that the rank has moved
        on.
        """
        stack = parse_dump(self.page.stacks()) if self._is_dumping else ()
        return Sample(stack) if stack and stack[:1] != self._sample.stack[:1] else self._sample

    def _receive(self) -> Sample | None:
        sample = None
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            while data := self._socket.recv(MAX_SAMPLE_BYTES):
                sample = msgspec.msgpack.decode(data, type=Sample)
                self._overhead_s = sample.overhead_s
        return sample

    def _read_usage(self) -> Usage:
        children = descendants(self.pid)
        return Usage(
            own_s=main_thread_seconds(self.pid),
            process_s=cpu_seconds(self.pid) - self._overhead_s,
            children_s=sum(map(cpu_seconds, children)),
            moved_bytes=moved_bytes(self.pid),
            queued_s=queued_seconds([self.pid]),
            children_queued_s=queued_seconds(children),
        )
