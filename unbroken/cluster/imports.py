"""Record the libraries that a worker imports, and repeat those imports in a fork server.

Local rank 0 logs each import of an installed library, including lazy ones that no reading of the script would find. The script's own
modules are never logged. A fork server repeats the log in order and checks that each import has the result it had in the worker, so that
a restarted worker runs the same program as the first one.
"""

from __future__ import annotations

import contextlib
import importlib
import os
import random
import stat
import sys
import sysconfig
import threading
import zlib
from collections.abc import Sequence
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

import msgspec
from msgspec import Struct

from unbroken.cluster.early_environment import variables_read
from unbroken.core.preload import ONE_THREAD

SERVER_ONLY = ONE_THREAD | {"SPT_NOENV": "1", "PYTORCH_NVML_BASED_CUDA_CHECK": "1"}
"""Variables that keep a server safe to fork. With the last, `torch.cuda.is_available()` does not initialise the driver."""

_LIBRARY_FOLDERS = (os.path.join(sysconfig.get_path("stdlib"), ""), os.path.join(Path(__file__).parents[1], ""))


class Import(Struct, frozen=True, kw_only=True):
    """One import of a library in a worker.

    Attributes:
        name: The imported module.
        fingerprints: A checksum of each module that the import loaded.
        variables: A checksum of each environment variable before the import. The values may be secret.
        own_module: A module of the script that the library imported in turn, or "".
    """

    name: str
    fingerprints: dict[str, int]
    variables: dict[str, int]
    own_module: str = ""


def record(path: str, argv: Sequence[str]) -> None:
    """Append this process's library imports to the file at `path` from now on. `argv` is the worker's command line."""
    bootstrap: Any = sys.modules["importlib._bootstrap"]  # the public hooks see neither the end of an import nor all lazy imports
    load, pid, outermost = bootstrap._load_unlocked, os.getpid(), threading.Lock()
    own_package = argv[1].partition(".")[0] if argv[0] == "-m" else ""

    def is_own(spec: ModuleSpec | None) -> bool:
        return spec is not None and (spec.name.partition(".")[0] == own_package or not _is_installed(spec))

    def load_and_log(spec: ModuleSpec) -> Any:
        is_logged = os.getpid() == pid and spec.has_location and not is_own(spec) and outermost.acquire(blocking=False)
        if is_logged:
            before, variables = set(sys.modules), _variables()
            bootstrap._load_unlocked = load  # nested imports need no entry
        try:
            module = load(spec)
        except BaseException as error:
            error.__traceback__ = error.__traceback__ and error.__traceback__.tb_next  # hide this frame
            raise
        finally:
            if is_logged:
                bootstrap._load_unlocked = load_and_log
                outermost.release()
        if is_logged:
            with contextlib.suppress(Exception), open(path, "ab") as file:  # the log only saves time, and must not fail an import
                loaded = [name for name in list(sys.modules) if name not in before]
                own = next((name for name in loaded if is_own(_namespace(name).get("__spec__"))), "")
                entry = Import(name=spec.name, fingerprints={n: _fingerprint(n) for n in loaded}, variables=variables, own_module=own)
                file.write(msgspec.json.encode(entry) + b"\n")
        return module

    bootstrap._load_unlocked = load_and_log


def read(path: str, offset: int) -> tuple[list[Import], int]:
    """Return the log's entries from byte `offset`, and the offset after them."""
    entries = []
    with contextlib.suppress(OSError), open(path, "rb") as file:
        file.seek(offset)
        for line in file:
            if not line.endswith(b"\n"):
                break
            offset += len(line)
            with contextlib.suppress(msgspec.MsgspecError):  # torn by a kill; the next worker logs it again
                entries.append(msgspec.json.decode(line, type=Import))
    return entries, offset


def repeat(entry: Import) -> str:
    """Import a logged module. Return why workers must not inherit the result, or "" if they may."""
    if entry.name in sys.modules:
        return ""
    if entry.own_module:
        return f"imports {entry.own_module}, which is not an installed library"
    variables, files, generators = _variables(), _open_files(), _random_states()
    try:
        with variables_read() as names:
            importlib.import_module(entry.name)
    except BaseException as error:  # noqa: BLE001  (a module may also call sys.exit)
        return f"raised {type(error).__name__}: {error}"[:300]
    if differing := sorted(name for name in names - SERVER_ONLY.keys() if variables.get(name) != entry.variables.get(name)):
        return f"reads {', '.join(differing)}, which the launcher or the script sets in each worker"
    if opened := _open_files() - files:
        return f"keeps {min(opened)} open, which all workers would share"
    if not generators.items() <= _random_states().items():
        return "uses a global random number generator"
    if changed := [name for name, fingerprint in entry.fingerprints.items() if _fingerprint(name) != fingerprint]:
        return f"defines {changed[0]} differently in the script, which may patch a library first"
    return ""


def _is_installed(spec: ModuleSpec) -> bool:
    origin = spec.origin if spec.has_location else None
    return origin is None or origin.startswith(_LIBRARY_FOLDERS) or "/site-packages/" in origin or "/dist-packages/" in origin


def _namespace(name: str) -> dict[str, Any]:
    """Return a module's globals without triggering a lazy module."""
    module = sys.modules.get(name)
    return dict(object.__getattribute__(module, "__dict__")) if issubclass(type(module), ModuleType) else {}


def _fingerprint(name: str) -> int:
    """Return a checksum of a module's file, and of where each of its functions and classes was defined."""
    namespace = _namespace(name)
    origins = [str(namespace.get("__file__"))]
    for key, value in namespace.items():
        if type(value) is FunctionType:
            origins.append(f"{key} {value.__globals__.get('__name__')} {value.__code__.co_name}")
        elif issubclass(type(value), type):
            origins.append(f"{key} {[type.__repr__(kind) for kind in (value, *value.__bases__)]}")
    return zlib.crc32(ascii(sorted(origins)).encode())


def _variables() -> dict[str, int]:
    return {name.decode(errors="replace"): zlib.crc32(value) for name, value in os.environb.items()}


def _open_files() -> set[str]:
    """Return the open files, pipes and sockets. Devices such as /dev/null can be shared."""
    found = set()
    for link in list(Path("/proc/self/fd").iterdir()):
        with contextlib.suppress(OSError):  # the descriptor of the listing itself
            if not stat.S_ISCHR(link.stat().st_mode):
                found.add(os.readlink(link))
    return found


def _random_states() -> dict[str, object]:
    states: dict[str, object] = {"python": random.getstate()}
    if numpy := sys.modules.get("numpy.random"):
        _, key, *position = numpy.get_state()
        states["numpy"] = key.tobytes(), position
    if torch := sys.modules.get("torch"):
        states["torch"] = torch.get_rng_state().tolist()
    return states
