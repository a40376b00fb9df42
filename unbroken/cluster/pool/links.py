"""The launcher's end of the link to its workers. `worker/link.py` has the messages.

A process connects to a Unix socket, and sends one line of JSON, such as "I have opened this run".
`take` records it, and the answer is the launch's present state (`view`). Only a worker that
*subscribes*, under `--survivors stay`, keeps its connection, to be told of lost peers.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace

import msgspec

from unbroken.cluster.attached.events import Said
from unbroken.cluster.attached.machine import Machine
from unbroken.cluster.attached.state import State
from unbroken.core.host.unix_sockets import listen, peer_credentials
from unbroken.core.log import print_refusal
from unbroken.core.options.intervals import to_seconds
from unbroken.core.ports import environment
from unbroken.core.protocol.pace import Pace
from unbroken.core.restarts.failures import FINAL_EXIT_CODES, Moment
from unbroken.core.restarts.silence import Transport
from unbroken.core.scheduler.platforms import Copy
from unbroken.diagnosis.evidence import Evidence
from unbroken.worker import attached_link, link

SEND_TIMEOUT_S = 1.0

_REQUEST = link.Request | attached_link.Request


@dataclass(frozen=True)
class RankEnd:
    """How a rank has failed: by an exception, or by an exit without one.

    Attributes:
        report: The exception, as the content of an error file, or "".
        is_fatal: No handler is going to recover from the exception.
        is_hearsay: The exception probably follows from another rank's failure.
        code: The exit code, or 0 if it is not known.
        is_from_parent: The rank's parent has said that this exit was the first.
    """

    pid: int
    rank: int
    report: str = ""
    is_fatal: bool = True
    is_hearsay: bool = False
    code: int = 0
    is_from_parent: bool = False
    at_ns: int = field(default_factory=time.time_ns)


@dataclass
class Attempt:
    """What the workers have said since they were last started.

    Attributes:
        skippable: The step in which a worker has failed, if it may be left out.
        skippable_if_aborted: The step in progress, for a rank that cannot report its error.
        blamed: The step in which a worker has failed, if the journal does not end there.
        moment: The part of its loop in which a worker has raised an error.
        suspected: The reports that name a part of unbroken as their error's cause.
        corrupt: The ranks whose device keeps computing wrong results, each with the evidence.
        ends: How ranks have failed, in the order in which that became known.
        paces, occupied: Each rank's speed, and its use of its device's memory.
        set_up_bytes: The peak of each set-up's host memory, by local rank.
        fits: The world sizes that keep the global batch, if rank 0 has reported them.
    """

    skippable: int | None = None
    skippable_if_aborted: int | None = None
    blamed: int | None = None
    moment: Moment = ""
    suspected: list[link.Suspected] = field(default_factory=list)
    corrupt: dict[int, str] = field(default_factory=dict)
    ends: list[RankEnd] = field(default_factory=list)
    has_stepped: bool = False
    transport: Transport = field(default_factory=Transport)
    paces: dict[int, Pace] = field(default_factory=dict)
    occupied: dict[int, link.Occupied] = field(default_factory=dict)
    set_up_bytes: dict[str, int] = field(default_factory=dict)
    fits: link.Fits | None = None
    has_trainer: bool = False


class WorkerLinks(Machine):
    """The launcher's socket, and all that it has heard there. It answers in background threads, so
    that no worker waits for the launcher's loop.

    Attributes:
        launch: What the launcher tells its workers in the answer to every request.
        fd: Readable from a worker's report until `poll`.
        reports: Whether each worker can survive the loss of a peer, by pid.
        stages, samples: Each process's stage, and what it does outside its loop, by pid.
        ranks: The ranks of an attached command's processes that train, by pid.
        has_looped: A worker has entered its training loop since all were started.
        owns_world: unbroken has made the default process group, because the script had none.
        parked: The hot standbys that have begun to wait, by pid.
        copy: The attached command's position, if a platform has started several copies.
        ranked: The first of its processes that has a rank among those copies.
        wanted: The runs that workers have asked for during the Slurm tasks' vote (`task_vote.py`).
        answer_attached: Answers the requests of `worker/attached_link.py`, and may wait.
        on_joined: Gets the pid of a process that has said `Joined`, before that gets its answer.
        supervisor: The socket of the `unbroken run --attach` above this launcher, which also learns
            of each run.
        relays: The pids that have passed on requests from other hosts.
        is_run_remote: The run that was opened last has its agents on other hosts.
    """

    def __init__(
        self, path: str, state: State | None = None, *, keeps_survivors: bool = False
    ) -> None:
        super().__init__(state or State())
        self.path = path
        self.launch = link.Conditions(keeps_survivors=keeps_survivors)
        self.reports: dict[int, link.Report] = {}
        self.attempt = Attempt()
        self.stages: dict[int, link.Staged] = {}
        self.samples: dict[int, Evidence] = {}
        self.ranks: dict[int, int] = {}
        self.has_looped = self.is_handling_interrupt = False
        self.detects_hangs = environment("UNBROKEN_HANG_TIMEOUT") != "off"
        self.hang_timeout_s = 0.0
        with contextlib.suppress(ValueError):  # workers report it only once they reach their loop
            self.hang_timeout_s = to_seconds(environment("UNBROKEN_HANG_TIMEOUT"))
        self.owns_world = False
        self.parked: dict[int, link.Parked] = {}
        self.copy: Copy | None = None
        self.ranked: link.Ranked | None = None
        self.wanted: list[bytes] = []
        self.answer_attached: Callable[[int, attached_link.Request], attached_link.Answer] = (
            lambda pid, request: attached_link.Answer()
        )
        self.on_joined: Callable[[int], None] = lambda pid: None
        self.supervisor = ""
        self.is_asked_to_stop = False
        self.relays: set[int] = set()
        self.is_run_remote = False
        self.fd, self._wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._subscribers: dict[int, socket.socket] = {}
        self._lock = threading.Lock()
        self._is_closed = False
        self._listener = listen(path, None, backlog=socket.SOMAXCONN)
        threading.Thread(target=self._accept, name="worker links", daemon=True).start()

    @property
    def run(self) -> tuple[str, str, int] | None:
        """The folder and the lineage of the run that was opened last, and this node's first rank in
        it.
        """
        last = self.state.runs.last
        return None if last is None else (last.directory, last.lineage, last.first_rank)

    def view(self) -> link.Launch:
        """Return the answer to a request."""
        state = self.state
        return link.Launch(
            **msgspec.structs.asdict(self.launch),
            runs=list(state.runs.opened),
            awaited=state.runs.awaited,
            is_stopping=state.is_stopping,
            restart=state.pause,
            num_trained=state.runs.num_trained,
        )

    def poll(self) -> None:
        """Empty `fd`. Call before looking at the reports, so that a later one is not missed."""
        with contextlib.suppress(BlockingIOError):
            os.read(self.fd, 1 << 16)

    def wake(self) -> None:
        """Make `fd` readable."""
        if not self._is_closed:
            with contextlib.suppress(BlockingIOError):
                os.write(self._wake, b"\0")

    def send(self, pid: int, notice: link.Notice) -> None:
        """Send to a worker. One that has gone or does not read will not acknowledge it."""
        with self._lock, contextlib.suppress(KeyError, OSError):
            self._subscribers[pid].sendall(link.line(notice))

    def forget(self, *pids: int) -> None:
        """Drop the reports and connections of these workers, or of all."""
        with self._lock:
            for pid in pids or {*self.reports, *self._subscribers}:
                self.reports.pop(pid, None)
                if pid in self._subscribers:
                    self._subscribers.pop(pid).close()

    def close(self) -> None:
        """Stop answering. What was said stays known."""
        with self._lock:
            self._is_closed = True
        self.forget()
        with contextlib.suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)  # ends `_accept`
        os.close(self.fd)
        os.close(self._wake)

    def take(self, pid: int, request: link.Request) -> None:
        """Record what a process has said."""
        self.apply(Said(pid, request))
        match request:
            case link.Report():
                self.reports[pid] = request
                self.wake()
            case link.Opening(run) if self.launch.is_undecided and run not in self.wanted:
                self.wanted.append(run)
            case link.Ranked(rank, world_size, host) if self.copy and self.ranked is None:
                if self.copy.has_rank(rank, world_size, host):
                    self.launch.is_forming = True
                    self.ranked = request
            case link.HandlingInterrupt():
                self.is_handling_interrupt = True
            case link.Opened():
                self.launch.notes.clear()
                self.attempt.ends = []  # the script has outlived those ranks
            case link.Joined(rank=rank, is_managed=is_managed):
                if rank >= 0 and not is_managed:
                    self.ranks[pid] = rank
                self.on_joined(pid)
            case link.Failing(report=""):
                self._forget_errors(pid)
            case link.Failing(rank, report, is_fatal, is_hearsay):
                self.attempt.ends.append(RankEnd(pid, rank, report, is_fatal, is_hearsay))
            case link.RankExited(rank, code, child):
                rank = self.ranks.get(child, rank)
                self.note_exit(RankEnd(child, rank, code=code, is_from_parent=True))
            case link.Fault(finding, rank):
                self.launch.faults[f"{finding.rule} {finding.device}"] = finding
                if finding.severity == "failing":
                    self.attempt.corrupt[rank] = finding.reason
            case link.Skippable(step, if_aborted=True):
                self.attempt.skippable_if_aborted = step
            case link.Skippable(step):
                self.attempt.skippable = step
            case link.Blamed(step):
                self.attempt.blamed = step
            case link.Raised(moment):
                self.attempt.moment = moment
            case link.Suspected():
                self.attempt.suspected.append(request)
            case link.Staged(stage):
                self.stages[pid] = request
                if stage == "loop":
                    self._forget_errors(pid)
                self._note_final_code(pid, request.exit_code)
                self.has_looped |= stage == "loop"
                self.detects_hangs &= request.hang_timeout is not None
                self.hang_timeout_s = max(self.hang_timeout_s, request.hang_timeout or 0.0)
            case link.Sampled(evidence):
                self.samples[pid] = evidence
            case link.AskedToStop():
                self.is_asked_to_stop = True
                self.wake()
            case link.MadeWorld():
                self.owns_world = True
            case link.Preparing():
                self.attempt.has_trainer = True
            case link.Stepped(transport):
                self.attempt.transport = transport
                self.attempt.has_stepped = True
                self.launch.failed_s = None
            case link.OpenedInside():  # the inner launcher has taken `failed_s` over
                self.launch.failed_s = None
            case link.Paced(rank, pace):
                self.attempt.paces[rank] = pace
            case link.Occupied(rank):
                self.attempt.occupied[rank] = request
            case link.SetUpEnded(local_rank, peak_bytes):
                self.attempt.set_up_bytes[local_rank] = peak_bytes
            case link.Fits():
                self.attempt.fits = request
            case link.Parked():
                self.parked[pid] = request
            case link.Unparked():
                self.parked.pop(pid, None)

    def note_exit(self, end: RankEnd) -> None:
        """Record the exit of a rank, unless it has reported the error that explains it."""
        if not any(one.pid == end.pid and one.report and one.is_fatal for one in self.attempt.ends):
            self.attempt.ends.append(end)

    def _note_final_code(self, pid: int, code: int) -> None:
        """Keep the exit code with which a rank is about to end the job.

        The rank may be killed in its exit handlers, as Lightning does once another rank has failed.
        """
        if code in FINAL_EXIT_CODES:
            ends = self.attempt.ends
            self.attempt.ends = [replace(end, code=code) if end.pid == pid else end for end in ends]

    def _forget_errors(self, pid: int) -> None:
        self.attempt.ends = [end for end in self.attempt.ends if end.pid != pid]

    def _accept(self) -> None:
        with self._listener:
            while not self._is_closed:
                with contextlib.suppress(OSError):
                    connection = self._listener.accept()[0]
                    try:
                        threading.Thread(
                            target=self._answer, args=(connection,), daemon=True
                        ).start()
                    except RuntimeError:  # the workers have used up the job's limit on processes
                        self._answer(connection)

    def _answer(self, connection: socket.socket) -> None:
        """Serve one request. Each has its own thread, because its sender may be frozen."""
        with (
            connection,
            contextlib.suppress(OSError, ValueError, msgspec.MsgspecError),
            connection.makefile("rb") as stream,
        ):
            connection.settimeout(link.TIMEOUT_S)
            pid = peer_credentials(connection)[0]
            request = msgspec.json.decode(stream.readline(), type=_REQUEST)
            is_remote = isinstance(request, link.Relayed)
            if isinstance(request, link.Relayed):
                self.relays.add(pid)
                pid = request.driver
                request = msgspec.json.decode(stream.readline(), type=_REQUEST)
            if isinstance(request, link.Opened):
                self.is_run_remote = is_remote
            if isinstance(request, attached_link.Request):
                # The driver's open files are not those of a remote caller.
                attached = self.answer_attached(0 if is_remote else pid, request)
                connection.sendall(msgspec.json.encode(attached) + b"\n")
                return
            if isinstance(request, link.Refusing) and not (
                self.supervisor and link.tell(request, self.supervisor)
            ):
                print_refusal(request.text)
            with self._lock:
                if self._is_closed:
                    return
                self.take(pid, request)
                answer = link.line(self.view())
                if isinstance(request, link.Subscribe) and self.launch.keeps_survivors:
                    # Under the lock, so that no notice overtakes the answer or is lost after it.
                    connection.settimeout(SEND_TIMEOUT_S)
                    connection.sendall(answer)
                    self._subscribers[pid] = connection.dup()
                    return
            if isinstance(request, link.Opened) and self.supervisor:
                link.tell(link.OpenedInside(request), self.supervisor)
            if isinstance(request, link.HandlingInterrupt) and self.supervisor:
                link.tell(request, self.supervisor)
            connection.sendall(answer)
