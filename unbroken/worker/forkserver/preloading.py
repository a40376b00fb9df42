"""Repeat a worker's imports in a fork server, except those that a restarted worker could tell from
its own.

Each module is checked when it has loaded, so the innermost one is blamed. An import cannot be
undone. To go on past a module that must be skipped, the server therefore lets a throw-away fork try
the imports first, and repeats only those that were safe. The modules that import a skipped one are
skipped too. Their other dependencies are still loaded, and those usually take most of the time.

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
from collections.abc import Callable, Iterable, Sequence
from importlib.machinery import ModuleSpec
from multiprocessing import Pipe
from typing import Any, NamedTuple, NoReturn

import msgspec
from msgspec import Struct

from unbroken.core.host.os import die_with_parent, num_threads
from unbroken.core.launch.attachment import ATTACHMENT
from unbroken.core.launch.preload import ONE_THREAD
from unbroken.core.restarts.devices import VARIABLES
from unbroken.patching import table as declared
from unbroken.worker.forkserver.early_environment import variables_read
from unbroken.worker.forkserver.imports import Import, Loaded, fingerprint, variables
from unbroken.worker.modules import around_each_load, twister_states

SERVER_ONLY = ONE_THREAD | {"SPT_NOENV": "1", "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
"""Variables that keep a server safe to fork.

With the last, `torch.cuda.is_available()` does not initialise the driver.
"""

_SET_BY_ATTACHING = {ATTACHMENT, "PYTHONPATH"}
"""Variables that `--attach` changes in a worker.

Libraries read them only when they go through all variables.
"""

CUDA_DRIVER = "libcuda.so.1"

MAX_PROBES = 1000
"""Each costs a fork. After so many, the remaining imports are left to the workers."""


class Offence(Struct, frozen=True):
    """Why the last module of `stack` must not be preloaded.

    The others were importing it. Without a reason, it was skipped earlier.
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
"""A server passes these on to its successors.

The last holds the imports that were skipped since a module read LOCAL_RANK.
"""

_raised_in_worker: set[str] = set()
"""A module in an import cycle may fail at first, and load later."""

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
        rest = (
            [*_dependencies(failed), *names[num_safe + 1 :]]
            if failed in outermost
            else names[num_safe + 1 :]
        )
        waiting = [name for name in rest if name in outermost or not _is_skipped(name)]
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
            _import(names, report, lambda: writing.send_bytes(b""))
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
    names: Sequence[str],
    on_offence: Callable[[Offence], NoReturn],
    on_safe: Callable[[], object] = bool,
) -> None:
    with variables_read() as read:
        checker = _Checker(read, on_offence)
        stop_checking = around_each_load(declared.IMPORT_LOG, checker.load)
        for name in names:
            try:
                importlib.import_module(name)
            except BaseException:  # noqa: BLE001  (a module may also call sys.exit)
                on_offence(Offence([name], _raised(), has_raised=True))
            on_safe()
        stop_checking()


class _Checker:
    """Compares each module's load with the worker's.

    An offence does not raise, because libraries catch the errors of their imports.
    """

    def __init__(self, read: set[str], on_offence: Callable[[Offence], NoReturn]) -> None:
        self._read = read
        self._on_offence = on_offence
        self._stack: list[str] = []

    def load(self, load: Callable[[ModuleSpec], Any], spec: ModuleSpec) -> Any:
        self._stack.append(spec.name)
        if spec.name in _skipped:
            self._on_offence(Offence(self._stack))
        seen = _seen.get(spec.name)
        if seen is not None and seen.loaded.own_module:
            self._on_offence(
                Offence(
                    self._stack,
                    f"imports {seen.loaded.own_module}, which is not an installed library",
                )
            )
        read_by_importer = set(self._read)
        before = _State.now()
        self._read.clear()
        is_complete = False
        try:
            module = load(spec)
            is_complete = True
        finally:
            if reason := self._difference(before, seen, is_complete=is_complete) or unsafe():
                self._on_offence(
                    Offence(self._stack, reason, has_raised=not is_complete and reason == _raised())
                )
            self._stack.pop()
            self._read.clear()
            self._read.update(read_by_importer)
        return module

    def _difference(self, before: _State, seen: _Seen | None, *, is_complete: bool) -> str:
        """Return why workers must not inherit the module that has just loaded, or ""."""
        read = self._read - SERVER_ONLY.keys() - _SET_BY_ATTACHING
        _device_lists_read.update(read & VARIABLES.keys())
        context = next((_seen[name] for name in reversed(self._stack) if name in _seen), None)
        if read and context is not None:
            ours = variables(before.environment | _recorded_as)
            if differing := sorted(
                name for name in read if _differs(name, ours, context.variables)
            ):
                return _reads(differing)
        after = _State.now()
        if opened := after.files - before.files:
            return f"keeps {min(opened)} open, which all workers would share"
        # A draw is harmless while nothing has seeded the generator: each worker's later numbers are
        # random either way.
        used = {
            name for name, state in before.generators.items() if after.generators.get(name) != state
        }
        if used.difference(context.loaded.unseeded if context is not None else ()):
            return "seeds a global random number generator, or draws from a seeded one"
        if seen is None:
            return ""
        if not is_complete:
            return "" if seen.loaded.name in _raised_in_worker else _raised()
        if seen.loaded.fingerprint != fingerprint(seen.loaded.name):
            return "is defined differently in the script, which may patch a library first"
        return ""


class _State(NamedTuple):
    """What a module may change that workers would notice."""

    environment: dict[bytes, bytes]
    files: set[str]
    generators: dict[str, object]

    @classmethod
    def now(cls) -> _State:
        generators: dict[str, object] = {**twister_states()}
        if (torch := _torch()) is not None:
            generators["torch"] = torch.default_generator.get_state().numpy().tobytes()
        return cls(dict(os.environ._data), _open_files(), generators)  # type: ignore[attr-defined]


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
