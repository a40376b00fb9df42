"""Keep a restart of an unprotected loop from overwriting the checkpoints of its earlier attempt.

An *unprotected* loop is one that no adapter follows, so it has no snapshots. Suppose that it saves
`last.pt` for ten hours and fails. If the script does not resume by itself, the restart begins at
step 0, and its first save would destroy that file.

From its first backward pass on, such a loop therefore lists what it saves, in the launcher's
folder. A restart that has read one of those files has resumed by itself. A restart that has read
none by its first step, or by the time that it would overwrite one, is stopped.

This module also wraps `torch.save` and safetensors, which open their files outside Python.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import os
import sys
import threading
import weakref
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

from unbroken.core.errors import Refused
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.ports import SystemClock, environment, unix_time
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.exits import uncatchable
from unbroken.worker.job_files.check import before_native_save
from unbroken.worker.job_files.classify import Kind, is_of_kind
from unbroken.worker.job_files.current import before_native_write, job_files
from unbroken.worker.job_files.writes import do_nothing
from unbroken.worker.link import LAUNCH_FILE, Ask, tell
from unbroken.worker.start_reason import attempt

OWN_CHECKPOINT = "UNBROKEN_OWN_CHECKPOINT"
"""Names a checkpoint of an earlier launch, which is guarded like one of an earlier attempt."""

MAX_LISTED = 10_000
"""A process that has written so many files lists only those that are surely checkpoints."""

STOPPED = """\
this restart begins at step 0, and would overwrite {path}, which the attempt before it has \
written. The loop is not protected, and has not loaded that file. Make the script resume from it, \
or launch the job again to start anew"""

_part = OptionalPart("the guard of the script's own checkpoints")

_HEAD_BYTES = 1 << 16
_COMPRESSORS = {b"\x1f\x8b": "gzip", b"BZ": "bz2", b"\xfd7": "lzma"}
_ZIP = b"PK\x03\x04"


def is_checkpoint(path: str) -> bool:
    """Return True for a file with such a name, or an archive or compressed file that holds one."""
    if not os.path.isfile(path):
        return False
    if _has_name(path):
        return True
    with contextlib.suppress(Exception):  # each format has its own errors for a torn file
        with open(path, "rb") as file:
            head = file.read(_HEAD_BYTES)
        if head.startswith(_ZIP):
            import zipfile

            with zipfile.ZipFile(path) as archive:
                return any(map(_has_name, archive.namelist()))
        if head[:2] in _COMPRESSORS:
            with importlib.import_module(_COMPRESSORS[head[:2]]).open(path) as file:
                head = file.read(_HEAD_BYTES)
        return _ZIP in head and b"/data.pkl" in head  # as `torch.save` begins
    return False


def _has_name(path: str) -> bool:
    """Return True for a checkpoint file's name. `log-step5` is none, although such a folder is."""
    has_suffix = bool(os.path.splitext(path)[1])
    return has_suffix and is_of_kind(path, Kind.CHECKPOINT, Kind.SERIALISED)


class OwnCheckpoints:
    """The checkpoints that a launch has saved on this node, as one attempt sees them.

    Args:
        path: The list. All processes of the node append to it.
        attempt: The number of restarts so far.
    """

    def __init__(self, path: Path, attempt: int) -> None:
        self.is_training = False
        self.expects_run = False
        """Whether an earlier attempt has opened a run.

        The unprotected loop may then have been only its prelude.
        """
        self._path = path
        self._attempt = attempt
        self._resumed = path.with_suffix(f".resumed-{attempt}")
        lines = path.read_bytes().split(b"\n")[:-1] if path.exists() else []
        entries = [entry for entry in map(json.loads, lines) if entry["attempt"] < attempt]
        if named := environment(OWN_CHECKPOINT):
            entries += _entries_beside(os.path.abspath(named))
        self.earlier = {
            entry["path"]: entry["since"]
            for entry in entries
            if os.path.exists(entry["path"])
            and (entry.get("is_sure", True) or is_checkpoint(entry["path"]))
        }
        """The files of earlier attempts, each with the time at which that attempt began
        to train.
        """
        self._folders = {os.path.dirname(path): since for path, since in self.earlier.items()}
        self._listed: dict[str, bool] = {}
        self._since = 0.0

    def stepped(self) -> None:
        """Record the first backward pass. Ends the process if this attempt has begun anew."""
        if self.earlier:
            self._require_resumed(max(self.earlier, key=_modified))
        self.is_training = True
        self._since = unix_time(SystemClock())

    def saving(self, path: str, *, is_sure: bool = True) -> None:
        """Record that the script is about to write a checkpoint.

        Ends the process instead of letting step 0 replace an earlier one.
        """
        if path in self.earlier and not self.expects_run:
            self._require_resumed(path)
        is_new = self._listed.get(path) not in (True, is_sure)
        if self.is_training and is_new and (is_sure or len(self._listed) < MAX_LISTED):
            self._listed[path] = is_sure
            entry = {"attempt": self._attempt, "path": path, "since": self._since}
            with open(self._path, "a") as file:
                file.write(json.dumps(entry | {"is_sure": is_sure}) + "\n")

    def writing(self, path: str) -> None:
        """Record any other write. A restart tells by the content whether it was a checkpoint."""
        if path != os.fspath(self._path):
            self.saving(path, is_sure=_has_name(path))

    def renaming(self, old: str, new: str) -> None:
        """Follow a checkpoint that was written under a temporary name, or in a temporary folder."""
        for path, is_sure in list(self._listed.items()):
            if path == old or path.startswith(old + os.sep):
                self.saving(new + path[len(old) :], is_sure=is_sure)
        self.writing(new)

    def reading(self, path: str) -> None:
        """Note that the script has resumed, if it reads one of the earlier checkpoints.

        Libraries load some formats without Python, but then read an index or a configuration next
        to them, which counts too.
        """
        if not self.earlier or self.is_training:
            return
        since = self._folders.get(os.path.dirname(path))
        is_sibling = since is not None and path.endswith(".json") and _modified(path) >= since
        if path in self.earlier or os.path.realpath(path) in self.earlier or is_sibling:
            self._resumed.touch()

    def _require_resumed(self, path: str) -> None:
        """Stop the job, naming this checkpoint, unless the script has loaded an earlier one."""
        if self.is_training or self._resumed.exists() or not os.path.exists(path):
            return
        with uncatchable():
            raise Refused(STOPPED.format(path=path))


def _entries_beside(checkpoint: str) -> list[dict[str, Any]]:
    """Return entries for a named checkpoint and for the files beside it.

    The program may prefer another checkpoint of that folder, such as `last.pt` to `best.pt`.
    """
    if os.path.isdir(checkpoint):
        files = Path(checkpoint).rglob("*")
        return [{"path": str(path), "since": 0.0, "is_sure": False} for path in files]
    since = _modified(checkpoint)
    return [
        {"path": str(path), "since": since, "is_sure": str(path) == checkpoint}
        for path in Path(checkpoint).parent.glob("*")
    ]


def _modified(path: str) -> float:
    return os.path.getmtime(path) if os.path.exists(path) else 0.0


_files: OwnCheckpoints | None = None
_is_turned_off = False


def turn_off() -> None:
    """Note that a bug of unbroken has left the coming training without a run.

    The user has been told, and only the guard is missing.
    """
    global _is_turned_off
    _is_turned_off = True


def is_turned_off() -> bool:
    """Return True after `turn_off`."""
    return _is_turned_off


def watch_restart() -> None:
    """Begin to watch the files of a restart. Call when a process starts.

    A job that has never stepped without protection is not watched.
    """
    path = _list_path()
    if _files is not None or path is None:
        return
    # In this order, because a single standby waits at the lookup of the attempt. `start_reason`
    # cannot tell, because an unprotected loop has no run.
    is_restart = path.exists() and attempt() > 0
    if not is_restart and not environment(OWN_CHECKPOINT):
        return
    launch = tell(Ask())
    if launch is not None:
        with _part.guard():
            _watch(path).expects_run = bool(launch.runs)


def must_resume() -> bool:
    """Return True if an unprotected loop would be stopped unless it loads its own checkpoint."""
    watch_restart()
    return _files is not None and bool(_files.earlier)


def stepped_unprotected() -> None:
    """Call at the first backward pass of a loop that has no run."""
    if (files := job_files()) is not None:
        files.record.call(files.stepped_without_run)
    if (path := _list_path()) is not None:
        with _part.guard():
            (_files or _watch(path)).stepped()
    if files is not None and _is_turned_off:  # only now, because the guard may stop this start
        files.record.call(files.continue_without_run)


def _list_path() -> Path | None:
    """Return the path of the list, or None without a launcher."""
    link = environment(LAUNCH_FILE)
    return Path(link).with_name("own-checkpoints.jsonl") if link else None


def _watch(path: Path) -> OwnCheckpoints:
    """Read the list, and install the audit hook that reports opens and renames."""
    global _files
    _files = OwnCheckpoints(path, attempt())
    sys.addaudithook(_audit)
    return _files


def _audit(event: str, args: tuple[Any, ...]) -> None:
    if event == "open":
        if not args[2] & (os.O_WRONLY | os.O_RDWR):
            _tell(OwnCheckpoints.reading, args[0])
        else:
            _tell(OwnCheckpoints.writing, args[0])
    elif event == "os.rename":
        _tell(OwnCheckpoints.renaming, *args[:2])


def _tell(method: Callable[..., None], *paths: Any) -> None:
    """Call a method of `OwnCheckpoints` with absolute paths, if the files are being watched."""
    files = _files
    if files is not None and all(isinstance(path, str | bytes | os.PathLike) for path in paths):
        absolute = (os.path.abspath(os.fsdecode(path)) for path in paths)
        _part.call(lambda: method(files, *absolute))


def _report_calls(
    module: ModuleType, name: str, method: Callable[..., None], position: int
) -> None:
    """Wrap a function that opens its file outside Python, where no audit event is raised.

    Args:
        module, name: The function.
        method: What to tell `OwnCheckpoints`.
        position: Where the file stands among the function's arguments.
    """
    theirs = getattr(module, name)

    @functools.wraps(theirs, updated=())
    def reporting(*args: Any, **kwargs: Any) -> Any:
        target = args[position] if len(args) > position else kwargs.get("filename")
        written: Callable[[], object] = do_nothing
        if method is OwnCheckpoints.saving:
            before_native_save(target)
            written = before_native_write(target)
        _tell(method, getattr(target, "name", None) if hasattr(target, "write") else target)
        try:
            result = theirs(*args, **kwargs)
        except BaseException:
            if threading.current_thread() is not threading.main_thread():
                written()  # or a stop would wait for a save that has failed
            raise
        if result is None:
            written()
        elif written is not do_nothing:  # `torch.save` holds this writer until the file is complete
            weakref.finalize(result, written).atexit = False
        return result

    Patch(declared.NATIVE_SAVES, module, **{name: reporting})


def patch_torch_save(module: ModuleType) -> None:
    """Patch what `torch.save` calls, because other modules hold that function itself."""
    _report_calls(module, "_open_zipfile_writer", OwnCheckpoints.saving, 0)
    watch_restart()


def patch_safetensors(module: ModuleType) -> None:
    """Patch what `save_file` and `load_file` call."""
    _report_calls(module, "serialize_file", OwnCheckpoints.saving, 1)
    _report_calls(module, "safe_open", OwnCheckpoints.reading, 0)
