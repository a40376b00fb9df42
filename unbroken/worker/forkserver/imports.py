"""Record the libraries that a worker imports, so that a fork server can repeat those imports: see
`preloading.py`.

Local rank 0 logs each import of an installed library, including lazy ones that no reading of the
script would find. The script's own modules are never logged. The log says enough about each module
to check that it has the same result in the server. It has two lines of JSON for an import:

    "peft"               when it begins
    {"modules": ...}     when it has ended: an `Import`, or "" if it has failed
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import zlib
from collections.abc import Callable, Sequence
from importlib.machinery import ModuleSpec
from types import FunctionType
from typing import Any

import msgspec
from msgspec import Struct

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.forkserver.constants import constants
from unbroken.worker.modules import (
    around_each_load,
    is_installed,
    namespace_of,
    next_keys,
    twister_keys,
)
from unbroken.worker.record.hook import Hook

_UNSET = -1
"""In place of the checksum of a variable that the script has deleted.

A module that reads it is not preloaded.
"""


class Loaded(Struct, kw_only=True):
    """One module that a worker has loaded.

    Attributes:
        variables: Which of the `Import.environments` it started with.
        fingerprint: A checksum of its definitions, or None if it raised an error.
        unseeded: The global random number generators that nothing had seeded by the end of the
            outermost import.
        own_module: A module of the script that it imported, or "".
    """

    name: str
    variables: int
    fingerprint: int | None = None
    unseeded: tuple[str, ...] = ()
    own_module: str = ""


class Import(Struct, kw_only=True):
    """One import of a library by the script.

    Attributes:
        modules: The imported module, then those that it loaded in turn, in the order in which they
            began.
        environments: The environment at the start, and again after each change. It has only a
            checksum of each value, because values may be secret.
    """

    modules: list[Loaded] = []
    environments: list[dict[str, int]] = []

    @property
    def name(self) -> str:
        return self.modules[0].name

    def relative_to(self, inherited: dict[str, int]) -> Import:
        """Keep only the variables that differ from those that the worker has inherited.

        The inherited variables belong to the worker's node.
        """
        unset = dict.fromkeys(inherited, _UNSET)
        changes = [dict((unset | found).items() - inherited.items()) for found in self.environments]
        return Import(modules=self.modules, environments=changes)

    def applied_to(self, inherited: dict[str, int]) -> Import:
        """Undo `relative_to`, for a worker that inherits other variables."""
        return Import(
            modules=self.modules,
            environments=[inherited | changes for changes in self.environments],
        )


def record(path: str, argv: Sequence[str]) -> None:
    """Append this process's library imports to the file at `path` from now on.

    `argv` is the worker's command line.
    """
    around_each_load(
        declared.IMPORT_LOG,
        _Recorder(path, argv[1].partition(".")[0] if argv[0] == "-m" else "").load,
    )


class _Recorder:
    """Follows one outermost import at a time.

    Those that other threads make meanwhile are not logged.
    """

    def __init__(self, path: str, own_package: str) -> None:
        self._path = path
        self._own_package = own_package
        self._pid = os.getpid()
        self._lock = threading.RLock()
        self._entry = Import()
        self._stack: list[Loaded] = []
        self._environment: dict[bytes, bytes] = {}
        self._unseeded: dict[str, set[int]] = {}
        self._unseeded_now()
        self._has_own_rank = False
        self._putenv = os.putenv
        Patch(declared.IMPORT_LOG, os, putenv=self._note_variable)

    def _note_variable(self, name: Any, value: Any) -> None:
        """Notice a script that sets LOCAL_RANK.

        It may give all ranks the value 0, which this rank has anyway.
        """
        if name in (b"LOCAL_RANK", "LOCAL_RANK"):
            self._has_own_rank = True
            self._environment = {}
        self._putenv(name, value)

    def load(self, load: Callable[[ModuleSpec], Any], spec: ModuleSpec) -> Any:
        is_ours = (
            os.getpid() == self._pid and spec.has_location and self._lock.acquire(blocking=False)
        )
        loaded = self._begin(spec) if is_ours else None
        is_complete = False
        try:
            module = load(spec)
            is_complete = True
        except BaseException as error:
            # Hide this frame.
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next
            raise
        finally:
            if loaded is not None:
                # The log only saves time, and must not fail an import.
                with contextlib.suppress(Exception):
                    self._end(is_complete=is_complete)
                self._lock.release()
        return module

    def _begin(self, spec: ModuleSpec) -> Loaded | None:
        """Start a library module's record.

        For a module of the script, give up the lock and return None.
        """
        if (
            spec.name.partition(".")[0] == self._own_package
            or not is_installed(spec)
            or _gets_loop_hooks(spec)
        ):
            if self._stack:
                self._stack[-1].own_module = spec.name
            self._lock.release()
            return None
        if not self._stack:
            self._entry = Import()
            with contextlib.suppress(OSError):
                self._write(spec.name)
        # Comparing the raw dict of the environment takes only a microsecond.
        now: dict[bytes, bytes] = os.environ._data  # type: ignore[attr-defined]
        if not self._stack or now != self._environment:
            self._environment = dict(now)
            self._entry.environments.append(
                variables(now | {b"LOCAL_RANK": b"its own"} if self._has_own_rank else now)
            )
        loaded = Loaded(name=spec.name, variables=len(self._entry.environments) - 1)
        self._entry.modules.append(loaded)
        self._stack.append(loaded)
        return loaded

    def _end(self, *, is_complete: bool) -> None:
        loaded = self._stack.pop()
        if not is_complete:
            if not self._stack:
                self._write("")
            return
        loaded.fingerprint = fingerprint(loaded.name)
        if loaded.name == "numpy.random":  # note its state before another module can seed it
            self._unseeded_now()
        if not self._stack:
            # Asking after each module would add a second to the import of a trainer.
            unseeded = self._unseeded_now()
            for module in self._entry.modules:
                module.unseeded = unseeded
            self._write(self._entry)

    def _write(self, line: Import | str) -> None:
        with open(self._path, "ab") as file:
            file.write(msgspec.json.encode(line) + b"\n")

    def _unseeded_now(self) -> tuple[str, ...]:
        """Name the global generators that nothing has seeded since they were first seen.

        Draws alone must lead from the state at that time to the present one.
        """
        keys = twister_keys()
        for name in keys.keys() - self._unseeded.keys():
            self._unseeded[name] = next_keys(keys[name])
        return tuple(name for name, key in keys.items() if hash(key) in self._unseeded[name])


class Log(Struct):
    """A reader of the file that `record` writes.

    Attributes:
        offset: How many bytes have been read.
        is_importing: The last import that was read of has not ended.
    """

    path: str
    offset: int = 0
    is_importing: bool = False

    def read(self) -> tuple[list[str], list[Import]]:
        """Return the imports that have begun since the last call, and those that have ended."""
        lines: list[Import | str] = []
        with contextlib.suppress(OSError), open(self.path, "rb") as file:
            file.seek(self.offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self.offset += len(line)
                # Torn by a kill; the next worker logs it again.
                with contextlib.suppress(msgspec.MsgspecError):
                    lines.append(_decode_line(line))
        if lines:
            self.is_importing = isinstance(lines[-1], str) and bool(lines[-1])
        begun = [line for line in lines if line and isinstance(line, str)]
        return begun, [line for line in lines if isinstance(line, Import)]


_decode_line = msgspec.json.Decoder(Import | str).decode


def _gets_loop_hooks(spec: ModuleSpec) -> bool:
    """Return True if `--loops` rewrites this installed module.

    A fork server does not know the script, and would load it as it is.
    """
    importer = sys.modules.get("unbroken.integrations.loops.importer")
    return importer is not None and bool(importer.is_added(spec.name))


def fingerprint(name: str) -> int:
    """Return a checksum of a module's file and constants, and of where each of its functions and
    classes was defined.
    """
    namespace = dict(namespace_of(name))
    origins = [str(namespace.get("__file__")), *constants(name, namespace)]
    for key, found in namespace.items():
        # Only a worker has the launch record's hooks.
        value = vars(found)["__wrapped__"] if issubclass(type(found), Hook) else found
        if type(value) is FunctionType:
            origins.append(f"{key} {value.__globals__.get('__name__')} {value.__code__.co_name}")
        elif issubclass(type(value), type):
            origins.append(f"{key} {[type.__repr__(kind) for kind in (value, *value.__bases__)]}")
    return zlib.crc32(ascii(sorted(origins)).encode())


def variables(environment: dict[bytes, bytes]) -> dict[str, int]:
    """Return a checksum of each environment variable."""
    return {name.decode(errors="replace"): zlib.crc32(value) for name, value in environment.items()}
