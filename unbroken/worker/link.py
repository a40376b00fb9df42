"""The link between a launcher and the processes below it: lines of JSON on a Unix socket in the
launcher's private folder.

A process calls `tell` with one of the messages below, such as `tell(Stepped())` after its first
step. `cluster/pool/links.py` receives them.

Each request has a connection of its own, so any descendant can make one, whatever wrappers lie
between. The answer is always the `Launch`. Under another launcher there is no socket and no answer.
No agent is involved, so the link also works when the coordinator's node is lost.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import threading
from collections.abc import Callable, Iterator
from typing import BinaryIO, Literal

import msgspec
from msgspec import Struct

from unbroken.core.host.unix_sockets import connect
from unbroken.core.ports import environment
from unbroken.core.protocol.messages import Note
from unbroken.core.protocol.pace import Pace
from unbroken.core.restarts.failures import Moment
from unbroken.core.restarts.silence import Transport
from unbroken.core.restarts.step_down import StepDown, Suspect
from unbroken.diagnosis.evidence import Evidence
from unbroken.health.records import Finding
from unbroken.worker.attached_link import own_placeholder

LAUNCH_FILE = "UNBROKEN_LAUNCH_FILE"
"""Names the launcher's socket. The unique path also identifies this launch's processes."""

REPLACED_VARIABLE = "UNBROKEN_REPLACED"
"""The ranks that this attempt has started while the others kept running, separated by commas.

Empty after a start of all ranks.
"""

ATTEMPT_VARIABLE = "TORCHELASTIC_RESTART_COUNT"
TIMEOUT_S = 30.0

Stage = Literal["start", "loop", "finish", "exit"]
"""The script's set-up, its training loop, its code after that loop, and the
interpreter's shutdown.
"""

State = Literal["stays", "stalled", "joining", "leaves"]


class Ask(Struct, frozen=True, tag=True):
    """Asks for the `Launch`, and reports nothing."""


class Subscribe(Struct, frozen=True, tag=True):
    """Keeps the connection open for each `Notice`, if the launcher lets survivors stay."""


class Opening(Struct, frozen=True, tag=True):
    """Names the run that a worker is about to open: its location and lineage, with a zero byte
    between them.
    """

    run: bytes


class Opened(Struct, frozen=True, tag=True):
    """Names a run that is open, so that the launcher keeps its agent alive and later attempts
    expect to find it.
    """

    directory: str
    lineage: str
    first_rank: int
    attempt: int


class Closed(Struct, frozen=True, tag=True):
    """The script has ended the run that it opened last, so a restart need not open it again."""


class Fault(Struct, frozen=True, tag=True):
    """Counts a device's fault against this node until its launcher exits.

    It replaces an earlier one of the same device and rule.
    """

    finding: Finding
    rank: int = -1


class Skippable(Struct, frozen=True, tag=True):
    """A worker is about to exit with an error in a step that the script allows to leave out.

    With `if_aborted`, it only begins that step. After a kernel's assertion, NCCL's watchdog may
    abort the process before Python sees the error.
    """

    step: int
    if_aborted: bool = False


class Raised(Struct, frozen=True, tag=True):
    """A worker is about to exit with an error of its own, from this part of its loop."""

    moment: Moment


class Suspected(Struct, frozen=True, tag=True):
    """A part of unbroken has probably caused a worker's error.

    Attributes:
        text: The beginning of the error's text. The script may catch it, and fail in another way.
        way_out: Advice for the user on how to go on without that part.
        step: The step in progress, if the suspect is a guess.
    """

    suspect: Suspect
    text: str
    way_out: str
    step: int | None = None


class WentPlain(Struct, frozen=True, tag=True):
    """A worker has obeyed a step-down: it trains without its unfinished run."""


class TrialBegins(Struct, frozen=True, tag=True):
    """A search has chosen the next training, so it need not return to an unfinished one."""


class Blamed(Struct, frozen=True, tag=True):
    """A worker is about to exit with an error in this step, which the journal does not show."""

    step: int


class Staged(Struct, frozen=True, tag=True):
    """A worker has reached another stage.

    Attributes:
        hang_timeout: The option of that name in seconds, 0 if it is learned, or None if hang
            detection is off.
        exit_code: What it means to exit with.
    """

    stage: Stage
    hang_timeout: float | None = 0.0
    exit_code: int = 0


class Sampled(Struct, frozen=True, tag=True):
    """What a worker is doing outside its loop."""

    evidence: Evidence


class MadeWorld(Struct, frozen=True, tag=True):
    """unbroken has made the default process group, because the script had none."""


class Stepped(Struct, frozen=True, tag=True):
    """A worker has finished its first step."""

    transport: Transport = Transport()


class Paced(Struct, frozen=True, tag=True):
    """A worker's newest measurement of its own speed."""

    rank: int
    pace: Pace


class Fits(Struct, frozen=True, tag=True):
    """The world sizes at which the job keeps its global batch. `sizes` is empty if all do.

    With `is_required`, the job cannot run at any other size.
    """

    sizes: tuple[int, ...] = ()
    is_required: bool = False


class Occupied(Struct, frozen=True, tag=True):
    """How much of a worker's accelerator is free, or None until it has made a step.

    Attributes:
        device: The accelerator's UUID, if torch knows it.
        reserved_bytes: What torch's allocator has on it.
    """

    rank: int
    free_share: float | None
    device: str = ""
    reserved_bytes: int = 0


class SetUpEnded(Struct, frozen=True, tag=True):
    """A worker is about to open its run. Its set-up has needed up to `peak_bytes` on the host."""

    local_rank: str
    peak_bytes: int


class Parked(Struct, frozen=True, tag=True):
    """A hot standby has begun to wait."""

    free_device_share: float = 1.0


class Unparked(Struct, frozen=True, tag=True):
    """A hot standby that has waited for its peers goes on with its set-up."""


class Joined(Struct, frozen=True, tag=True):
    """A process of an attached command wants the stop signals."""

    role: Literal["launcher", "trainer"]
    placeholder: int = msgspec.field(default_factory=own_placeholder)
    is_managed: bool = False
    rank: int = -1


class InPool(Struct, frozen=True, tag=True):
    """A worker of a process pool begins or ends a training."""

    is_training: bool


class Preparing(Struct, frozen=True, tag=True):
    """A supported trainer has begun a set-up that may take long."""


class Relayed(Struct, frozen=True, tag=True):
    """The next line is the request of a worker on another host, whose driver has this pid."""

    driver: int


class Failed(Struct, frozen=True, tag=True):
    """Gives a relay the content of a worker's error file."""

    report: str


class Failing(Struct, frozen=True, tag=True):
    """A rank's exception, as the content of an error file. An empty `report` withdraws it.

    Attributes:
        is_fatal: No handler is going to recover from it. Otherwise it has only left the loop.
        is_hearsay: It probably follows from another rank's failure.
    """

    rank: int
    report: str
    is_fatal: bool = True
    is_hearsay: bool = False


class RankExited(Struct, frozen=True, tag=True):
    """A parent has seen one of the ranks that it has started exit with this code."""

    rank: int
    code: int
    pid: int


class Refusing(Struct, frozen=True, tag=True):
    """A process ends with this refusal. The launcher prints it, once for all ranks."""

    text: str


class Ranked(Struct, frozen=True, tag=True):
    """A process of an attached command is about to meet other ranks at this address."""

    rank: int
    world_size: int
    host: str
    port: int


class Trained(Struct, frozen=True, tag=True):
    """An attached command has finished the training with this number."""

    number: int


class Launching(Struct, frozen=True, tag=True):
    """A launcher inside an attached command has its socket at this path, which marks
    its processes.
    """

    path: str


class OpenedInside(Struct, frozen=True, tag=True):
    """The workers of a launcher inside an attached command have opened a run.

    The supervisor keeps its agent alive if the launcher dies.
    """

    run: Opened


class AskedToStop(Struct, frozen=True, tag=True):
    """An inner launcher has learnt of `unbroken stop`, and waits for its supervisor's signal."""


class Stopped(Struct, frozen=True, tag=True):
    """A worker exits with 0 after a stop signal, which its launcher may not have got."""

    signal: str
    attempt: int


class HandlingInterrupt(Struct, frozen=True, tag=True):
    """A worker has stopped after Ctrl-C, and now runs the script's handler for it."""


class Ended(Struct, frozen=True, tag=True):
    """A launcher inside an attached command has ended with this `Outcome`, as JSON."""

    outcome: str
    is_spare: bool = False
    is_stopped: bool = False
    is_over_budget: bool = False


class Report(Struct, frozen=True, tag=True):
    """A worker's state, and the newest attempt that it knows of.

    "stays": it can survive the loss of a peer. "stalled": it can, and a collective has just failed.
    "joining": it is meeting the replacements, and cannot survive another loss. "leaves": it must be
    restarted with any peer.
    """

    state: State
    attempt: int


Request = (
    Ask
    | Subscribe
    | Opening
    | Opened
    | Closed
    | Fault
    | Skippable
    | MadeWorld
    | Stepped
    | Paced
    | Occupied
    | SetUpEnded
    | Parked
    | Unparked
    | Report
    | Joined
    | InPool
    | Preparing
    | AskedToStop
    | Relayed
    | Failed
    | Failing
    | RankExited
    | Refusing
    | Ranked
    | Trained
    | Launching
    | OpenedInside
    | Stopped
    | HandlingInterrupt
    | Ended
    | Blamed
    | Raised
    | Suspected
    | WentPlain
    | TrialBegins
    | Staged
    | Sampled
    | Fits
)


class Conditions(Struct, kw_only=True):
    """What a launcher tells its workers. Each field has one writer in the launcher.

    In the descriptions below, "it" is the launcher.

    Attributes:
        id: Names the launch. It is equal on all nodes and in all automatic restarts.
        round: Names this start of the workers, on all nodes.
        keeps_survivors: It replaces only the lost ranks (`--survivors stay`).
        is_supervised: It runs all ranks, and is started again if it dies. Its workers then commit
            their step.
        is_undecided: Whether this Slurm task is a job of its own is not known yet.
        is_forming: It is meeting the supervisors of the other copies of its command.
        variables: The round's variables, if the platform has given the command its ranks.
        refused: A run that another Slurm task has asked for first.
        faults: What workers have reported with `Fault`.
        has_spares: A slow device or node could be replaced.
        standbys: Whether the hot standbys still run their set-up. "none" if nobody asked for any.
        moves_ranks: It can tell bad hardware from bad data, so the workers skip no step but
            `bad_step` (I22).
        follows_mismatch: The previous workers have ended in collectives that did not match.
        step_downs: The parts of unbroken that the workers leave out.
        failed_s: The Unix time of the failure since which no step has finished, or None.
        notes: Events that it could not hand to an agent. Rank 0 passes them on.
        stop_signal: The name of the signal that it has got itself.
        stop_cause: Why it has stopped the job by itself, for the journal's `stopped` event.
        replaces_signalled: A signal to some workers alone restarts the workers, and does not end
            the job.
        replaces_only_worker: That holds for a job of one worker too, as with `on_signal=leave`.
        lacks_memory: The job has run out of host memory, so snapshots are staged on disk.
        lost_mounts: The mount points that have disappeared. The job is known to need
            `needed_mount`, if that is set.
        directory: The working directory, if it was mounted again and must be entered anew.
        has_ended: The launcher only waits for its agents and relays to exit.
    """

    id: str = ""
    round: str = ""
    keeps_survivors: bool = False
    is_supervised: bool = False
    is_undecided: bool = False
    is_forming: bool = False
    variables: dict[str, str] = {}
    refused: bytes = b""
    faults: dict[str, Finding] = {}
    has_spares: bool = False
    standbys: Literal["none", "starting", "ready"] = "none"
    moves_ranks: bool = False
    bad_step: int = 0
    follows_mismatch: bool = False
    step_downs: tuple[StepDown, ...] = ()
    failed_s: float | None = None
    notes: list[Note] = []
    stop_signal: str = ""
    stop_cause: str = ""
    replaces_signalled: bool = False
    replaces_only_worker: bool = False
    lacks_memory: bool = False
    lost_mounts: tuple[str, ...] = ()
    needed_mount: str = ""
    directory: str = ""
    has_ended: bool = False


class Launch(Conditions, kw_only=True):
    """The answer to every request: the conditions, and a view of `cluster/attached/state.py`.

    Attributes:
        runs: The runs that its workers have opened, in order.
        awaited: The folder of a run that an earlier attempt has left unfinished, until this one
            opens it.
        is_stopping: It has passed on a stop signal, which a script's own handler may have consumed.
        restart: Why it signals its workers in order to restart them, or "".
    """

    runs: list[Opened] = []
    awaited: str = ""
    is_stopping: bool = False
    restart: str = ""
    num_trained: int = 0


class Notice(Struct, frozen=True, kw_only=True):
    """Announces that ranks are lost.

    It is sent again with `env` once their replacements have been started.

    Attributes:
        attempt: The attempt in which the replacements run.
        lost: The global ranks.
        store: The host and port of a `TCPStore` on a surviving launcher.
        env: The variables with which a survivor finds the replacements.
    """

    attempt: int
    lost: tuple[int, ...]
    store: tuple[str, int]
    env: dict[str, str] = {}

    @property
    def is_started(self) -> bool:
        return bool(self.env)


def line(message: Request | Launch | Notice) -> bytes:
    """Encode a message."""
    return msgspec.json.encode(message) + b"\n"


def tell(request: Request, path: str | None = None) -> Launch | None:
    """Send a request to this process's launcher, or to the one at `path`.

    Returns None if none answers.
    """
    with (
        contextlib.suppress(OSError, msgspec.MsgspecError),
        _requested(request, path) as (launch, _, _),
    ):
        return launch
    return None


@contextlib.contextmanager
def _requested(
    request: Request, path: str | None
) -> Iterator[tuple[Launch, socket.socket, BinaryIO]]:
    path = environment(LAUNCH_FILE) if path is None else path
    if not path:
        raise FileNotFoundError(LAUNCH_FILE)
    with connect(path, TIMEOUT_S) as connection, connection.makefile("rb") as stream:
        connection.sendall(line(request), socket.MSG_NOSIGNAL)
        yield msgspec.json.decode(stream.readline(), type=Launch), connection, stream


class LauncherLink:
    """Tells a worker that peers are lost and replaced, under `--survivors stay`.

    It sends and receives nothing unless the launcher at `path` lets survivors stay.

    Attributes:
        on_notice: Called in a background thread when a notice arrives, before `notice` shows it.
    """

    def __init__(self, path: str) -> None:
        self.on_notice: Callable[[Notice], None] = lambda notice: None
        self.is_connected = False
        self._path = path
        self._attempt = 0
        self._newest: Notice | None = None
        self._seen: Notice | None = None
        self._changed = threading.Condition()
        self._reporting = threading.Lock()
        # A worker that cannot reach the launcher, for example from another container, is restarted
        # with its peers.
        with contextlib.suppress(OSError, msgspec.MsgspecError), contextlib.ExitStack() as stack:
            launch, connection, stream = stack.enter_context(_requested(Subscribe(), path))
            if launch.keeps_survivors:
                self._attempt = int(environment(ATTEMPT_VARIABLE) or 0)
                self.is_connected = True
                connection.settimeout(None)
                threading.Thread(
                    target=self._listen,
                    args=(stream, stack.pop_all()),
                    name="unbroken-launcher-link",
                    daemon=True,
                ).start()

    @property
    def notice(self) -> Notice | None:
        """The replacement in progress, if there is one. The next `report` acknowledges it."""
        self._seen = self._newest
        return self._seen

    def wait(self, timeout_s: float, *, started: bool = False) -> Notice | None:
        """Wait for a notice, or with `started` for one whose replacements are running.

        Returns None after the timeout.
        """
        with self._changed:
            found = self._changed.wait_for(
                lambda: self._newest is not None and (self._newest.is_started or not started),
                timeout_s,
            )
            return self.notice if found else None

    def report(self, state: State) -> None:
        """Send this worker's state. "stays" also ends a replacement that has started."""
        with self._changed:
            if (seen := self._seen) is not None and state != "stalled":
                self._attempt = seen.attempt
                if state == "stays" and seen.is_started and seen is self._newest:
                    self._newest = None
        if self.is_connected:
            # Each report has its own connection, so an older one could overtake an acknowledgement.
            with self._reporting:
                tell(Report(state, self._attempt), self._path)

    def acknowledge(self, notice: Notice) -> None:
        """Report "stays" for a notice that `on_notice` has received. Safe in any thread."""
        self._attempt = max(self._attempt, notice.attempt)
        self.report("stays")

    def _listen(self, stream: BinaryIO, closing: contextlib.ExitStack) -> None:
        with closing, contextlib.suppress(OSError):
            for data in stream:
                notice = msgspec.json.decode(data, type=Notice)
                self.on_notice(notice)
                with self._changed:
                    self._newest = notice
                    self._changed.notify_all()


def launcher_link() -> LauncherLink:
    """Return this process's link. It is connected only if the launcher lets survivors stay."""
    return _link_of(os.getpid(), environment(LAUNCH_FILE))


@functools.cache
def _link_of(pid: int, path: str) -> LauncherLink:
    return LauncherLink(path)
