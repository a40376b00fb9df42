"""Repeat a worker's imports in a fork server, so that a restarted worker finds them done.

A module is skipped if the worker could notice the difference, for example because the import reads
RANK, starts a thread or keeps a file open. That is an *offence*. It *spoils* the process that has
made the import, which must not fork workers afterwards.

An import cannot be undone. To go on past a module that must be skipped, the server therefore lets a
throw-away fork (a *probe*) try the imports first, and repeats only those that were safe. That fork
checks each module when it has loaded, so the innermost one is blamed. The modules that import a
skipped one are skipped too. Their other dependencies are still loaded, and those usually take most
of the time.

Some libraries read LOCAL_RANK in their logger, which nearly all their modules import. A standby
process that is assigned to one local rank imports those in advance.

The imports are learned from a worker, because lazy imports cannot be found in the source.
"""

from __future__ import annotations

import contextlib
import ctypes
import importlib
import os
import stat
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from importlib.machinery import ModuleSpec
from multiprocessing import Pipe
from typing import Any, NamedTuple, NoReturn

import msgspec
from msgspec import Struct

from unbroken.core.host.os import die_with_parent, num_threads
from unbroken.core.launch.attachment import ATTACHMENT
from unbroken.core.launch.preload import ONE_THREAD
from unbroken.core.ports import SystemClock
from unbroken.core.restarts.devices import VARIABLES
from unbroken.patching import table as declared
from unbroken.worker.forkserver.early_environment import variables_read
from unbroken.worker.forkserver.imports import Import, Loaded, Log, fingerprint, variables
from unbroken.worker.modules import around_each_load, is_installed, twister_states

SERVER_ONLY = ONE_THREAD | {"SPT_NOENV": "1", "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
"""Variables that keep a server safe to fork.

With the last, `torch.cuda.is_available()` does not initialise the driver.
"""

_SET_BY_ATTACHING = {ATTACHMENT, "PYTHONPATH"}
"""Variables that `--attach` changes in a worker.

Libraries read them only when they go through all variables.
"""

CUDA_DRIVER = "libcuda.so.1"

LOG_POLL_S = 0.02

MAX_PROBES = 1000
"""Each probe costs a fork. After this many, the remaining imports are left to the workers."""


class Offence(Struct, frozen=True):
    """Why the last module of `stack` must not be preloaded.

    The modules before it were importing it. Without a reason, it was skipped earlier.
    """

    stack: list[str]
    reason: str = ""
    has_raised: bool = False


class _Seen(NamedTuple):
    """What the worker has recorded about a module."""

    loaded: Loaded
    variables: dict[str, int]
    entry: Import


_seen: dict[str, _Seen] = {}
_skipped: set[str] = set()
_need_rank: list[Import] = []
"""A server passes these three on to its successors, the forks that add more imports (`server.py`).

Once a module has been skipped for reading LOCAL_RANK, `_need_rank` collects all skipped imports.
"""

_raised_in_worker: set[str] = set()
"""The modules whose import has raised in the worker. One in an import cycle may load later."""

_set_by_imports: set[tuple[str, int]] = set()
"""Variables with the checksums that libraries gave them in the worker.

One such as a session id gets another value here.
"""

_device_lists_read: set[str] = set()

_recorded_as: dict[bytes, bytes] = {}
"""Variables that may differ from the recording worker's, with their values there."""


def repeat_all(entries: Sequence[Import], on_offence: Callable[[Offence], NoReturn]) -> None:
    """Repeat the imports in this process, which is spoiled if `on_offence` is called."""
    _remember(entries)
    _import([entry.name for entry in entries], on_offence)


def repeat_alongside(
    log: Log, should_end: Callable[[float], bool], on_offence: Callable[[Offence], NoReturn]
) -> None:
    """Begin each import when the worker does, and compare the results at the end.

    A worker's imports use one core, and its training may use all. `should_end` waits for at most
    the given time. This process is spoiled if `on_offence` is called.
    """

    def begun() -> Iterator[str]:
        is_ending = False
        while True:
            names, entries = log.read()
            _remember(entries)
            yield from names
            if is_ending and not log.is_importing:
                return
            if is_ending:
                SystemClock().sleep(LOG_POLL_S)
            is_ending = should_end(LOG_POLL_S)

    loads: list[_Load] = []
    _import(begun(), on_offence, unjudged=loads)
    for load in loads:
        if load.stack[0] not in _seen:
            on_offence(Offence(load.stack, "has failed in the worker"))
        if reason := _own_import(load.stack[-1]):
            on_offence(Offence(load.stack, reason))
        _judge(load, on_offence)


def repeat_safe(
    entries: Sequence[Import], on_offence: Callable[[Offence], NoReturn]
) -> dict[str, str]:
    """Repeat the imports that are safe.

    Returns the modules that were skipped for a reason of their own, with that reason.
    """
    _remember(entries)
    outermost = {entry.name for entry in entries}
    waiting, reasons = [entry.name for entry in entries], {}
    for _ in range(MAX_PROBES):
        names = [name for name in waiting if name not in sys.modules]
        if not names:
            break
        num_safe, offence = _probe(names)
        _import(names[:num_safe], on_offence)
        if offence is None:
            break
        failed = names[num_safe]
        _skipped.update(name for name in offence.stack if name not in sys.modules)
        _skipped.add(failed)
        # Out of its context, a module may raise an error that the worker would never see.
        if offence.reason and (failed in outermost or not offence.has_raised):
            reasons[offence.stack[-1]] = offence.reason
        # What a skipped library has loaded in the worker may be safe, so try that next.
        rest = (
            [*_dependencies(failed), *names[num_safe + 1 :]]
            if failed in outermost
            else names[num_safe + 1 :]
        )
        waiting = [name for name in rest if name in outermost or not _is_skipped(name)]
    # A module that only reads LOCAL_RANK is not reported. A standby imports it (`repeat_as`).
    by_rank = [
        name
        for name, reason in reasons.items()
        if reason == _reads(["LOCAL_RANK"]) and _is_launchers_rank(name)
    ]
    if by_rank or _need_rank:
        _need_rank.extend(
            [entry for entry in entries if entry.name in _skipped and entry not in _need_rank]
        )
    return {name: reason for name, reason in reasons.items() if name not in by_rank}


def knows_devices() -> bool:
    """Return True if a preloaded module has read which devices are visible, as
    `torch.cuda.device_count()` does.
    """
    return bool(_device_lists_read)


def needs_local_rank() -> bool:
    """Return True if some imports can be repeated only in a process that knows its local rank."""
    return bool(_need_rank)


def repeat_as(local_rank: str, on_offence: Callable[[Offence], NoReturn]) -> None:
    """Repeat the imports that `needs_local_rank` refers to.

    This process may then become only the worker with that local rank.
    """
    os.environ["LOCAL_RANK"] = local_rank
    _recorded_as[b"LOCAL_RANK"] = b"0"
    _skipped.clear()
    repeat_safe(_need_rank[:], on_offence)


def unsafe() -> str:
    """Return why this process must not fork, or "" if it may."""
    threads = num_threads()
    if threads > 1:
        return f"started {threads - 1} threads, which a fork does not copy"
    torch: Any = _torch()
    device = None if torch is None else _accelerator()
    if device is not None and torch.get_device_module(device).is_initialized():
        return "initialised an accelerator, which a forked process cannot use"
    if _is_driver_initialised():
        return "initialised the CUDA driver, which a forked process cannot use"
    return ""


def _is_driver_initialised() -> bool:
    """Ask the driver itself, if it is loaded.

    Triton and others call `cuInit` without torch's knowledge.
    """
    try:
        get_context = ctypes.CDLL(CUDA_DRIVER, os.RTLD_NOLOAD).cuCtxGetCurrent
    except (OSError, AttributeError):
        return False
    # Any error will do: "not initialised", or that of a stub library or of a machine without a
    # device.
    return bool(get_context(ctypes.byref(ctypes.c_void_p())) == 0)


def _remember(entries: Iterable[Import]) -> None:
    for entry in entries:
        _set_by_imports.update(entry.environments[-1].items() - entry.environments[0].items())
        for loaded in entry.modules:
            _seen[loaded.name] = _Seen(loaded, entry.environments[loaded.variables], entry)
            if loaded.fingerprint is None:
                _raised_in_worker.add(loaded.name)


def _dependencies(name: str) -> list[str]:
    """Return the modules that an outermost import has loaded in the worker."""
    return [
        loaded.name for loaded in _seen[name].entry.modules[1:] if loaded.fingerprint is not None
    ]


def _is_launchers_rank(name: str) -> bool:
    """Return True if the recording worker loaded this module with the LOCAL_RANK that its launcher
    gave it.
    """
    return (
        name in _seen and variables({b"LOCAL_RANK": b"0"}).items() <= _seen[name].variables.items()
    )


def _differs(name: str, ours: dict[str, int], workers: dict[str, int]) -> bool:
    is_set_by_library = name in ours and (name, workers.get(name)) in _set_by_imports
    return ours.get(name) != workers.get(name) and not is_set_by_library


def _reads(names: Sequence[str]) -> str:
    return f"reads {', '.join(names)}, which the launcher or the script sets in each worker"


def _is_skipped(name: str) -> bool:
    parts = name.split(".")
    return any(".".join(parts[:length]) in _skipped for length in range(1, len(parts) + 1))


def _probe(names: Sequence[str]) -> tuple[int, Offence | None]:
    """Import modules in a fork. Returns how many were safe, and what was wrong with the next."""
    reading, writing = Pipe(duplex=False)

    def report(offence: Offence) -> NoReturn:
        writing.send_bytes(msgspec.json.encode(offence))
        os._exit(0)

    if (pid := os.fork()) == 0:
        try:
            die_with_parent()
            _import(names, report, on_safe=lambda: writing.send_bytes(b""))
        finally:
            os._exit(0)
    writing.close()
    num_safe, offence = 0, None
    with reading:
        try:
            while num_safe < len(names) and not (message := reading.recv_bytes()):
                num_safe += 1
            if num_safe < len(names):
                offence = msgspec.json.decode(message, type=Offence)
        except EOFError:
            offence = Offence([names[num_safe]], "ended the fork server")
    os.waitpid(pid, 0)
    return num_safe, offence


def _import(
    names: Iterable[str],
    on_offence: Callable[[Offence], NoReturn],
    *,
    on_safe: Callable[[], object] | None = None,
    unjudged: list[_Load] | None = None,
) -> None:
    """Import modules, and check each load.

    Args:
        on_safe: Called after each import by a probe, which must find the very module to blame.
        unjudged: Gets the loads, because the worker's records of them are not complete yet.
    """
    with variables_read() as read:
        checker = _Checker(read, on_offence, unjudged, is_probe=on_safe is not None)
        stop_checking = around_each_load(declared.IMPORT_LOG, checker.load)
        for name in names:
            try:
                importlib.import_module(name)
            except BaseException:  # noqa: BLE001  (a module may also call sys.exit)
                on_offence(Offence([name], _raised(), has_raised=True))
            if on_safe is not None:
                on_safe()
        stop_checking()


class _Load(NamedTuple):
    """What has happened while a module loaded.

    Attributes:
        stack: The modules that were importing it, and then its own name.
        read: The variables that it has read, apart from those that only its imports read.
        environment: All variables before the load, if it has read any.
        effects: What it has changed in the process.
        fingerprint: See `Loaded.fingerprint`.
        error: What it has raised, or "".
    """

    stack: list[str]
    read: set[str]
    environment: dict[bytes, bytes]
    effects: _Effects
    fingerprint: int | None
    error: str


class _Checker:
    """Compares each module's load with the worker's.

    An offence does not raise, because libraries catch the errors of their imports.
    """

    def __init__(
        self,
        read: set[str],
        on_offence: Callable[[Offence], NoReturn],
        unjudged: list[_Load] | None,
        *,
        is_probe: bool,
    ) -> None:
        self._read = read
        self._on_offence = on_offence
        self._unjudged = unjudged
        self._is_probe = is_probe
        self._stack: list[str] = []

    def load(self, load: Callable[[ModuleSpec], Any], spec: ModuleSpec) -> Any:
        self._stack.append(spec.name)
        if spec.name in _skipped:
            self._on_offence(Offence(self._stack))
        if reason := _own_import(spec.name):
            self._on_offence(Offence(self._stack, reason))
        if self._unjudged is not None and not is_installed(spec):
            self._on_offence(Offence(self._stack, "is not an installed library"))
        read_by_importer = set(self._read)
        environment = dict(os.environ._data)  # type: ignore[attr-defined]
        # Reading the state around each of a trainer's modules takes a second.
        before = _State.now() if self._is_probe or len(self._stack) == 1 else None
        self._read.clear()
        error = ""
        try:
            return load(spec)
        except BaseException:
            error = _raised()
            raise
        finally:
            read = self._read - SERVER_ONLY.keys() - _SET_BY_ATTACHING
            found = _Load(
                stack=list(self._stack),
                read=read,
                environment=environment if read else {},
                effects=_Effects() if before is None else before.effects_since(),
                fingerprint=None if error else fingerprint(spec.name),
                error=error,
            )
            if self._unjudged is None:
                _judge(found, self._on_offence)
            else:
                self._unjudged.append(found)
            self._stack.pop()
            self._read.clear()
            self._read.update(read_by_importer)


def _judge(load: _Load, on_offence: Callable[[Offence], NoReturn]) -> None:
    if reason := _difference(load) or load.effects.unsafe:
        on_offence(Offence(load.stack, reason, has_raised=reason == load.error))


def _own_import(name: str) -> str:
    """Return a reason if this module has imported one of the script's in the worker, or ""."""
    own_module = _seen[name].loaded.own_module if name in _seen else ""
    return own_module and f"imports {own_module}, which is not an installed library"


def _difference(load: _Load) -> str:
    """Return why workers must not inherit a module, or ""."""
    _device_lists_read.update(load.read & VARIABLES.keys())
    context = next((_seen[name] for name in reversed(load.stack) if name in _seen), None)
    if load.read and context is not None:
        ours = variables(load.environment | _recorded_as)
        if differing := sorted(
            name for name in load.read if _differs(name, ours, context.variables)
        ):
            return _reads(differing)
    if load.effects.opened:
        return f"keeps {min(load.effects.opened)} open, which all workers would share"
    # A draw is harmless while nothing has seeded the generator: each worker's later numbers are
    # random either way.
    if load.effects.generators.difference(context.loaded.unseeded if context is not None else ()):
        return "seeds a global random number generator, or draws from a seeded one"
    seen = _seen.get(load.stack[-1])
    if seen is None:
        return ""
    if load.error:
        return "" if seen.loaded.name in _raised_in_worker else load.error
    if seen.loaded.fingerprint != load.fingerprint:
        return "is defined differently in the script, which may change a library first"
    return ""


class _Effects(NamedTuple):
    """The files that a module has left open, the generators that it has used, and `unsafe()`."""

    opened: frozenset[str] = frozenset()
    generators: frozenset[str] = frozenset()
    unsafe: str = ""


class _State(NamedTuple):
    """What a module may change that workers would notice."""

    files: set[str]
    generators: dict[str, object]

    @classmethod
    def now(cls) -> _State:
        generators: dict[str, object] = {**twister_states()}
        if (torch := _torch()) is not None:
            generators["torch"] = torch.default_generator.get_state().numpy().tobytes()
        return cls(_open_files(), generators)

    def effects_since(self) -> _Effects:
        now = _State.now()
        used = (
            name for name, state in self.generators.items() if now.generators.get(name) != state
        )
        return _Effects(frozenset(now.files - self.files), frozenset(used), unsafe())


def _accelerator() -> Any:
    from unbroken.compat.pytorch import current_accelerator

    return current_accelerator()


def _raised() -> str:
    error = sys.exc_info()[1]
    return f"raised {type(error).__name__}: {error}"[:300]


def _torch() -> Any:
    """Return torch if its import has finished."""
    torch = sys.modules.get("torch")
    return None if torch is None or getattr(torch.__spec__, "_initializing", False) else torch


def _open_files() -> set[str]:
    """Return the open files, pipes and sockets. Devices such as /dev/null can be shared."""
    found = set()
    for number in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # the descriptor of the listing itself
            if not stat.S_ISCHR(os.fstat(int(number)).st_mode):
                found.add(os.readlink(f"/proc/self/fd/{number}"))
    return found
