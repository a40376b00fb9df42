"""The warm fork server: imports the workers' modules once, then forks each worker in milliseconds.

    python -u -c 'from unbroken.worker.forkserver.server import main; main([fd, module, ...])'

Threads and an initialised accelerator do not survive a fork, so the server checks for them after
each import. An offending module is dropped and reported. Workers are double-forked and adopted by
the launcher, a subreaper, which can then wait for and signal them as its own children. Standby
processes are forked in advance, so a restart does not wait for the forks either.

An import cannot be undone. To add the libraries that the workers turn out to use, the server
therefore forks a successor, which imports them while this server stays available. The launcher
switches to the successor only if it is still safe to fork. An import that makes a process unsafe is
said to *spoil* it. `_serve` handles the launcher's requests: `Order`, `StandBy`, `Extend`, `Park`.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import gc
import importlib
import itertools
import json
import os
import random
import signal
import sys
import tempfile
from collections.abc import Callable, Iterator
from functools import partial
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from multiprocessing.reduction import recv_handle
from typing import Any, NamedTuple, NoReturn

import msgspec
from msgspec import Struct
from setproctitle import setproctitle

from unbroken.core.errors import UnbrokenError
from unbroken.core.host.os import die_with_parent
from unbroken.core.interpreter.garbage import without_collections
from unbroken.core.launch.preload import ONE_THREAD, Warmed
from unbroken.core.ports import SystemClock
from unbroken.worker import head_start, recording, script, stages
from unbroken.worker.forkserver import early_environment, imports, preloading
from unbroken.worker.forkserver.preloading import unsafe
from unbroken.worker.forkserver.standby import hold, place_of, say
from unbroken.worker.last_words import keep_stacks
from unbroken.worker.standby.parking import Parking, Rules

ADOPTION_TIMEOUT_S = 5.0
"""How long a worker waits to be reparented to the launcher.

It takes microseconds unless the launcher has died.
"""

SETTLE_S = 5.0
"""A new standby waits this long before it imports anything, because the workers that have just
started need the CPU.
"""

GROUP_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2)
"""Job-wide scheduler signals.

They are meant for the workers; the server exits with the launcher.
"""

_READ_AT_START = ("PYTHON", "LD_", "LANG", "LC_", "MALLOC_", "GLIBC_")
"""Prefixes of the variables that the interpreter and the C library read when they start."""

_default_threads = ""
"""The thread count of a worker without OMP_NUM_THREADS.

A command must not get that variable, because a launcher inside it would pass it on to all ranks.
"""

_exported: dict[str, str] = {}
"""Variables that a successor's imports have set.

Workers get them, as if they had run the imports themselves.
"""


class Order(Struct, frozen=True, kw_only=True, tag=True):
    """A request to start one worker. `argv` holds the arguments of `python -m unbroken.worker`.

    An empty `stdout` or `stderr` inherits the server's stream. `appends` preserves a previous
    worker's output. The worker records its imports in the file `import_log`, if one is given.
    """

    argv: tuple[str, ...]
    env: dict[str, str]
    stdout: str = ""
    stderr: str = ""
    appends: bool = False
    import_log: str = ""


class Extend(Struct, frozen=True, kw_only=True, tag=True):
    """A request to fork a successor that repeats a worker's imports.

    The descriptor of its connection follows.

    `argv` is that worker's command line, and `per_worker` names the variables that the launcher
    sets for each worker. A careful successor tries each import in a fork first, which takes twice
    as long. `devices` has the variables that list the visible devices of all workers.

    With a `log`, the successor takes the imports from there while the worker makes them, until the
    launcher sends it an empty message.
    """

    entries: tuple[imports.Import, ...]
    argv: tuple[str, ...]
    per_worker: tuple[str, ...]
    is_careful: bool = False
    devices: dict[str, str] = {}
    log: imports.Log | None = None


class Park(Struct, frozen=True, kw_only=True, tag=True):
    """A request to start a hot standby, which runs the script's set-up and waits (`Parking`).

    The descriptor on which it gets its orders follows.
    """

    order: Order
    rules: Rules


class StandBy(Struct, frozen=True, kw_only=True, tag=True):
    """A request to keep `count` standby processes.

    With `environments`, each holds a context on one worker's device.
    """

    count: int = 0
    environments: tuple[dict[str, str], ...] = ()


class Waiting(NamedTuple):
    """A standby process and the pipe for its order.

    `place` is the device whose context it holds, or "".

    With a `local_rank`, it can become only that worker.
    """

    pid: int
    end: Connection
    place: str
    local_rank: str


class Standing(Struct, frozen=True, kw_only=True):
    """The current standby processes. There are fewer than requested if a fork failed."""

    pids: tuple[int, ...]


class Started(Struct, frozen=True, kw_only=True):
    """The pid of the new process, or why it could not be started."""

    pid: int = 0
    error: str = ""


def main(argv: list[str]) -> None:
    """Serve the launcher at the other end of descriptor `argv[0]` until it closes its end.

    In a forked worker this does not return.
    """
    die_with_parent()
    # The keyboard's interrupt is the launcher's business.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    # A shell makes a background job ignore SIGINT and SIGQUIT. Workers must not ignore them,
    # whether or not this server had a head start.
    on_interrupt = signal.default_int_handler
    signal.signal(signal.SIGQUIT, signal.SIG_DFL)
    # These signals stay pending in a fork until it becomes a worker.
    signal.pthread_sigmask(signal.SIG_BLOCK, GROUP_SIGNALS)
    setproctitle(f"unbroken: warm fork server of process {os.getppid()}")
    launcher = os.getppid()
    connection = Connection(int(argv[0]))
    given, modules = dict(os.environ), argv[1:]
    with without_collections():
        if modules == [head_start.FLAG]:
            with early_environment.recording(["torch"]):
                preload(["torch"])
            modules, given = _await_adoption(connection, given)
        # The workers' imports are compared with a successor's, so both must be patched.
        script.install_hooks()
        with early_environment.recording(modules):
            connection.send_bytes(msgspec.json.encode(preload(modules)))
    # Workers do not get the variables that these imports set, so a successor must not see them
    # either.
    os.environ.clear()
    os.environ.update(given | ONE_THREAD)
    _serve(connection, launcher, on_interrupt)


def _note_default_threads() -> None:
    """Once torch has chosen the workers' thread count, go on with one thread."""
    global _default_threads
    torch = sys.modules.get("torch")
    if torch is not None and "OMP_NUM_THREADS" not in os.environ:
        _default_threads = str(torch.get_num_threads())
        torch.set_num_threads(1)
        os.environ.update(ONE_THREAD)


def _await_adoption(
    connection: Connection, given: dict[str, str]
) -> tuple[list[str], dict[str, str]]:
    """Wait until a launcher adopts this server, which was started ahead of it (see `head_start`).

    Returns the modules to preload and the environment, as the launcher would have passed them to a
    new server. If that environment would have changed the interpreter's start or the import of
    torch, the process is executed again with it. Exits if no launcher comes.

    Args:
        given: The environment with which this process has started.
    """
    try:
        if not connection.poll(head_start.ADOPTION_S):
            os._exit(0)
        modules, wanted = json.loads(connection.recv_bytes())
    except (EOFError, OSError):
        os._exit(0)
    changed = {name for name, _ in given.items() ^ wanted.items()}
    # With a thread count, the launcher would have given the server one thread, as it has now.
    relevant = changed - ONE_THREAD.keys() if "OMP_NUM_THREADS" in wanted else changed
    mark = os.fsencode(wanted.get(head_start.MARK, ""))
    if len(mark) > head_start.MARK_BYTES or any(
        name.startswith(_READ_AT_START) or early_environment.affects_imports(name)
        for name in relevant
        if not name.startswith("UNBROKEN_")
    ):
        os.execve(sys.executable, head_start.server_command(connection.fileno(), modules), wanted)
    # A launcher finds its processes by the variable `MARK` in /proc/PID/environ. That file shows
    # the memory of the first environment, which `os.environ` does not write to, and forked workers
    # inherit it. The server was therefore started with a filler of `MARK_BYTES`, which is
    # overwritten in place here.
    getenv = ctypes.CDLL(None).getenv
    getenv.restype = ctypes.c_void_p
    filler = getenv(head_start.MARK.encode())
    ctypes.memmove(filler, mark.ljust(head_start.MARK_BYTES, b"\0"), head_start.MARK_BYTES)
    for name in changed - wanted.keys():
        del os.environ[name]
    os.environ.update({name: wanted[name] for name in changed & wanted.keys()} | ONE_THREAD)
    return modules, wanted


def _serve(connection: Connection, launcher: int, on_interrupt: Any) -> None:
    gc.collect()
    # Otherwise a collection in a worker would touch, and therefore copy, all inherited pages.
    gc.freeze()
    standby: list[Waiting] = []

    def leave() -> None:
        """Detach a forked process from the server's connections and process group."""
        for theirs in (connection, *(one.end for one in standby)):
            theirs.close()
        # The session stays the same. Linux may schedule each session as a group, and a low priority
        # then counts only inside it.
        os.setpgid(0, 0)
        _adopted_by(launcher)

    while True:
        try:
            asked = msgspec.json.decode(
                connection.recv_bytes(), type=Order | StandBy | Extend | Park
            )
        except EOFError:
            return
        answer: Standing | Started
        if isinstance(asked, StandBy):
            _fill(standby, asked, leave, on_interrupt)
            answer = Standing(pids=tuple(one.pid for one in standby))
        elif isinstance(asked, Extend):
            successor = Connection(recv_handle(connection))
            answer = fork_worker(partial(_succeed, leave, asked, successor, on_interrupt))
            successor.close()
        elif isinstance(asked, Park):
            orders = Connection(recv_handle(connection))
            answer = fork_worker(partial(_park, leave, asked, orders, on_interrupt))
            orders.close()
        else:
            answer = _call(standby, asked) or fork_worker(
                partial(_work, leave, asked, on_interrupt)
            )
        connection.send_bytes(msgspec.json.encode(answer))


def preload(modules: list[str]) -> Warmed:
    """Import modules, skipping those that fail.

    Stop at the first that makes this process unsafe to fork.
    """
    dropped: dict[str, str] = {}
    for name in modules:
        try:
            importlib.import_module(name)
        except Exception as error:  # noqa: BLE001
            # The launcher is told. A worker that needs the module gets the error itself.
            dropped[name] = f"{type(error).__name__}: {error}"[:300]
            continue
        _note_default_threads()
        reason = unsafe()
        if reason:
            return Warmed(dropped=dropped | {name: reason}, spoiled_by=name)
    return Warmed(dropped=dropped)


def _succeed(
    leave: Callable[[], None], request: Extend, connection: Connection, on_interrupt: Any
) -> None:
    """Repeat a worker's imports and report the result.

    Unless one has spoiled this process, serve the launcher on `connection`.
    """
    leave()
    die_with_parent()
    sys.argv = list(request.argv[request.argv[0] == "-m" :])
    for name in request.per_worker:  # a scheduler may have given the launcher a RANK too
        os.environ.pop(name, None)
    os.environ.update(preloading.SERVER_ONLY | request.devices)
    before, skipped = dict(os.environ), {}

    def give_up(offence: preloading.Offence) -> NoReturn:
        connection.send_bytes(
            msgspec.json.encode(
                Warmed(dropped={offence.stack[-1]: offence.reason}, spoiled_by=offence.stack[-1])
            )
        )
        os._exit(0)

    with _silenced(), without_collections():
        if request.log is not None:
            preloading.repeat_alongside(request.log, connection.poll, give_up)
            connection.recv_bytes()
        elif request.is_careful:
            skipped = preloading.repeat_safe(request.entries, give_up)
        else:
            preloading.repeat_all(request.entries, give_up)
    _exported.update(os.environ.items() - before.items())
    knows_devices = preloading.knows_devices() or preloading.needs_local_rank()
    warmed = Warmed(dropped=skipped, knows_devices=knows_devices)
    connection.send_bytes(msgspec.json.encode(warmed))
    _serve(connection, os.getppid(), on_interrupt)
    os._exit(0)


@contextlib.contextmanager
def _silenced() -> Iterator[None]:
    """Discard output. The worker has already printed what these imports print."""
    saved = {number: os.dup(number) for number in (1, 2)}
    with open(os.devnull, "wb") as null:
        for number in saved:
            os.dup2(null.fileno(), number)
    try:
        yield
    finally:
        for number, fd in saved.items():
            os.dup2(fd, number)
            os.close(fd)


def _fill(
    standby: list[Waiting], asked: StandBy, leave: Callable[[], None], on_interrupt: Any
) -> None:
    """Fork the missing standby processes, and stop those whose device is no longer requested."""
    wanted: dict[str, dict[str, str]] = {place_of(env): env for env in asked.environments}
    for one in [one for one in standby if wanted and one.place not in wanted]:
        standby.remove(one)
        one.end.close()
    there = {one.place for one in standby}
    lacking = [env for place, env in wanted.items() if place not in there] or [{}] * max(
        0, asked.count - len(standby)
    )
    for env in lacking:
        local_rank = _free_rank(standby, env) if preloading.needs_local_rank() else ""
        theirs, ours = Pipe(duplex=False)
        started = fork_worker(
            partial(_stand_by, leave, ours, theirs, on_interrupt, env, local_rank=local_rank)
        )
        theirs.close()
        if started.error:
            ours.close()
            return
        standby.append(Waiting(started.pid, ours, place_of(env) if env else "", local_rank))


def _free_rank(standby: list[Waiting], env: dict[str, str]) -> str:
    taken = {one.local_rank for one in standby}
    return env.get("LOCAL_RANK") or next(
        str(number) for number in itertools.count() if str(number) not in taken
    )


def _call(standby: list[Waiting], order: Order) -> Started | None:
    """Send the order to a suitable standby process. Return None if there is none."""
    places, ranks = ("", place_of(order.env)), ("", order.env.get("LOCAL_RANK"))
    for one in [one for one in standby if one.place in places and one.local_rank in ranks]:
        standby.remove(one)
        try:
            one.end.send_bytes(msgspec.json.encode(order))
        except OSError:  # it was killed; the launcher reaps it
            continue
        finally:
            one.end.close()
        return Started(pid=one.pid)
    return None


def _work(leave: Callable[[], None], order: Order, on_interrupt: Any) -> None:
    leave()
    _become_worker(order, on_interrupt)


def _park(leave: Callable[[], None], request: Park, orders: Connection, on_interrupt: Any) -> None:
    leave()
    os.set_inheritable(orders.fileno(), False)

    def promote(order: Order) -> None:
        _take_streams(order)
        keep_stacks()
        recording.promote()

    def begin() -> None:
        parking = Parking(request.rules)
        _hook_torch(parking)
        parking.begin(
            orders, lambda data: _with_exported(msgspec.json.decode(data, type=Order)), promote
        )

    _become_worker(request.order, on_interrupt, begin)


def _hook_torch(parking: Parking) -> None:
    from unbroken.compat.pytorch import current_accelerator
    from unbroken.worker.job_files.current import job_files
    from unbroken.worker.standby.allocations import AllocationLimit
    from unbroken.worker.standby.collectives import CollectiveGate

    if parking.rules.is_in_group:
        CollectiveGate(parking, job_files)
    if parking.rules.spares_device and (device := current_accelerator()) is not None:
        AllocationLimit(parking, device.type)


def _with_exported(order: Order) -> Order:
    return msgspec.structs.replace(order, env=order.env | _exported)


def _stand_by(
    leave: Callable[[], None],
    ours: Connection,
    orders: Connection,
    on_interrupt: Any,
    env: dict[str, str],
    *,
    local_rank: str,
) -> None:
    """Wait for an order, holding a device context if `env` is given.

    Exit with the launcher or the server.
    """
    ours.close()
    leave()
    die_with_parent()
    setproctitle("unbroken: standby worker")
    # Import first: the probes fork, which is unsafe once this process has a device context.
    if local_rank and not orders.poll(SETTLE_S):
        before = os.environ | {"LOCAL_RANK": local_rank}
        with _silenced():
            preloading.repeat_as(local_rank, lambda _: os._exit(1))
        _exported.update(os.environ.items() - before.items())
        setproctitle(f"unbroken: standby worker for local rank {local_rank}")
    if env:
        os.environ.clear()
        os.environ.update(env)
        try:
            hold(say)
        except Exception:  # noqa: BLE001  (`hold` has logged it, and the context may be half made)
            os._exit(1)
    try:
        order = msgspec.json.decode(orders.recv_bytes(), type=Order)
    except EOFError:
        os._exit(0)
    orders.close()
    _become_worker(order, on_interrupt)


def fork_worker(become: Callable[[], None]) -> Started:
    """Fork a grandchild that runs `become`.

    Its parent exits so that it is adopted. Use no `finally` here: the worker would run it.
    """
    try:
        reading, writing = os.pipe2(os.O_CLOEXEC)
        between = os.fork()
    except OSError as error:
        return Started(error=f"{type(error).__name__}: {error}")
    if between == 0:
        worker = os.fork()
        if worker:
            os.write(writing, b"%d" % worker)
            os._exit(0)
        os.close(reading)
        os.close(writing)
        become()
    os.close(writing)
    os.waitpid(between, 0)
    told = os.read(reading, 32)
    os.close(reading)
    return Started(pid=int(told)) if told else Started(error="the fork failed")


def _take_streams(order: Order) -> None:
    """Give this process the output files and the title of a worker."""
    for path, number in ((order.stdout, 1), (order.stderr, 2)):
        if path:
            how = os.O_APPEND if order.appends else os.O_TRUNC
            fd = os.open(path, os.O_WRONLY | os.O_CREAT | how | os.O_CLOEXEC | os.O_NOCTTY, 0o666)
            os.dup2(fd, number)
            os.close(fd)
    rank = [f"(rank {order.env['RANK']})"] if "RANK" in order.env else []
    # So that ps and pgrep find the script.
    setproctitle(" ".join([sys.executable, *order.argv, *rank]))


def _become_worker(order: Order, on_interrupt: Any, park: Callable[[], None] | None = None) -> None:
    """Run the order as a newly started `python -m unbroken.worker` would.

    `on_interrupt` is the worker's handler of SIGINT. `park`, if given, makes it a hot standby.
    """
    # A frozen object would outlive the interpreter, and Triton would report it as a leak.
    atexit.register(gc.unfreeze)
    signal.signal(signal.SIGINT, on_interrupt)
    os.environ.clear()
    os.environ.update(order.env | _exported)
    tempfile.tempdir = None  # torch has looked it up in the server's environment
    _take_streams(order)
    _draw_anew()
    _use_threads(order.env.get("OMP_NUM_THREADS") or _default_threads)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, GROUP_SIGNALS)
    if "UNBROKEN_LAUNCHER_PID" in order.env:
        stages.require_mounts()
        early_environment.watch(order.argv)
    if park is None:
        script.start_agent_early(order.argv)
    # The launch record seeds the generators. It begins before the import log, which must not take
    # that for the script's seeding. After an error, `script.main` tries again and reports it.
    with contextlib.suppress(UnbrokenError):
        recording.begin(
            order.argv[1:] if order.argv[0] == "-m" else order.argv, is_standby=park is not None
        )
    if order.import_log:
        imports.record(order.import_log, order.argv)
    if park is not None:
        park()
    script.main(list(order.argv))


def _adopted_by(launcher: int) -> None:
    clock = SystemClock()
    deadline_s = clock.monotonic() + ADOPTION_TIMEOUT_S
    while os.getppid() != launcher and clock.monotonic() < deadline_s:
        clock.sleep(0.0005)


def _draw_anew() -> None:
    """Reseed the entropy-seeded generators, which would otherwise be identical in all workers and
    restarts.
    """
    random.seed()
    numpy: Any = sys.modules.get("numpy")
    if numpy is not None:
        numpy.random.seed()


def _use_threads(number: str) -> None:
    """Set the worker's thread count. The libraries were loaded with the server's environment."""
    torch: Any = sys.modules.get("torch")
    if torch is not None and number.isdigit() and int(number) > 0:
        torch.set_num_threads(int(number))
