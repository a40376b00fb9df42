"""Make a hot standby wait before it changes something that the running job uses.

A *hot standby* is a spare process. It runs the script's *set-up*, which is the code before the
training, while the job is still training. So it can take a failed worker's place at once, which is
its *promotion*. Until then, it must not remove `out`, begin a second tracker run or take the job's
port, so it waits at such a call.

Its set-up may still use the caches of libraries and its own temporary files, and run programs that
only read. `Writes` also lets it log, by postponing the text. These hooks cannot see native code or
child processes. `standby/native_writes.py` makes those wait, except on the paths allowed here.
"""

from __future__ import annotations

import functools
import os
import re
import socket
import subprocess
import threading
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.process import BaseProcess
from typing import Any, NamedTuple

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.patching.phase import ProcessPhase
from unbroken.worker.job_files.classify import Kind, is_of_kind
from unbroken.worker.job_files.decide import Action, Fact, Operation, action_for
from unbroken.worker.record.callers import CACHES, calling_module, is_importing_library
from unbroken.worker.standby.parking import Parking, parking

_CLIENTS = (
    "requests.",
    "urllib3.",
    "httpx.",
    "httpcore.",
    "httpx2.",
    "httpcore2.",
    "multiprocess.",
)
"""These libraries act for their caller, so the caller decides whether a standby waits.

A download through `requests` goes ahead for `huggingface_hub`, and waits for `wandb`. Each name
ends with a dot, as the result of `calling_module` does, so that only whole names match.
"""

_FRAMEWORKS = (
    "torch.",
    "transformers.",
    "accelerate.",
    "deepspeed.",
    "datasets.",
    "megatron.",
    "bitsandbytes.",
    "numpy.",
    "cpuinfo.",
)
"""The programs that these start only examine the machine, build kernels or load data."""

_READS_ONLY = re.compile(
    r"(\S*/)?(git( -C \S+)? (rev-parse|status|diff|log|show|describe|version)|nvidia-smi|rocm-smi|"
    r"nvcc|uname|hostname|lscpu|ldconfig|df)( [^;&|>`$\n]*)?"
)


_access = os.access


def exists(path: str) -> bool:
    """Return True if the path is on the disk, even if `view.py` hides it from the job."""
    return _access(path, os.F_OK)


def guarded_standby() -> Parking | None:
    """Return the standby's state, on which it can wait, or None if this process need not wait.

    That is None in a worker, and so also after the promotion. The launcher guards a standby if the
    job is attached, has `--standby hot`, or needs the standby for a planned change.
    """
    standby = parking()
    return standby if standby is not None and standby.rules.is_guarded else None


class PostponedWrite(NamedTuple):
    """A write that a standby makes only after its promotion.

    Attributes:
        write: Writes the postponed text to the real file.
        is_complete: Returns True if the script has opened the file with mode "w" and has closed it.
            A log, to which the training adds rows, is never complete.
        is_unchanged: Returns True if it is complete, and the job's file has the same text.
    """

    path: str
    write: Callable[[], None]
    is_complete: Callable[[], bool]
    is_unchanged: Callable[[], bool]


class StandbyGuard(ExitStack):
    """Holds a standby at its side effects. Closing it removes its hooks.

    The file hooks call `before_change` and `before_read`. `standby/collectives.py` calls
    `before_collective`, through `JobFiles`. `watch` adds hooks for processes and sockets.

    Attributes:
        postponed: The writes that wait for the promotion.
        recreated: The job's files and folders that this set-up has made again since its last
            collective. They still appear absent to the other ranks' standbys, so
            `JobFiles.before_collective` passes this list on and empties it.
    """

    def __init__(self) -> None:
        super().__init__()
        self._main_thread = threading.get_native_id()
        self.postponed: list[PostponedWrite] = []
        self.recreated: list[str] = []
        self._temporary: tuple[str, ...] = ()

    def disturbs(self, path: str) -> bool:
        """Return True if this is a standby, and the caller must not change that path yet."""
        if guarded_standby() is None or not path:
            return False
        caller = calling_module()
        if caller == "tempfile." and not exists(path):
            self._temporary += (path + os.sep,)
        # `CACHES` names the modules that look after their own files, such as `triton`.
        if caller.startswith(CACHES) or (path + os.sep).startswith(self._temporary):
            return False
        is_cache = (
            is_of_kind(path, Kind.LIBRARY)
            or caller.startswith("datasets.")
            or is_importing_library()
        )
        # A library's cache is made for several jobs at once, so a new entry disturbs nobody.
        facts = {Fact.IN_USE: not is_cache or exists(path)}
        return action_for(ProcessPhase.STANDBY, Operation.OVERWRITE, facts) is Action.WAIT

    def before_change(self, path: str) -> None:
        """Wait for the promotion if a change of this path would disturb the job.

        Any other path is allowed for the standby's native code too.
        """
        if path and (standby := guarded_standby()) is not None:
            if self.disturbs(path):
                standby.wait(f"before it changes {path}")
            elif not exists(path + os.sep):  # an existing folder may hold anything
                standby.allow(_locked_build(path) or path)
        self.make_postponed_writes()

    def before_read(self, path: str) -> None:
        """Wait for the promotion if the set-up reads back a write that was postponed."""
        if any(path == one.path and not one.is_unchanged() for one in self.postponed):
            if (standby := parking()) is not None:
                standby.wait(f"before it reads back {path}")
            self.make_postponed_writes()

    def before_collective(self) -> None:
        """Wait for the promotion if a finished file is postponed and has a new text.

        Other ranks may read a file once they have met its writer in a collective.
        """
        for one in self.postponed:
            is_stale = one.is_complete() and not one.is_unchanged()
            if is_stale and (standby := parking()) is not None:
                standby.wait(f"before other ranks may read its new {one.path}")
        self.make_postponed_writes()

    def make_postponed_writes(self) -> None:
        """Make the postponed writes, if this process has been promoted.

        Only the script's thread may touch their open files.
        """
        if self.postponed and parking() is None and threading.get_native_id() == self._main_thread:
            postponed = self.postponed
            self.postponed = []
            for one in postponed:
                one.write()
                self.recreated.append(one.path)

    def watch(self) -> None:
        """Install the hooks. They do nothing after the promotion."""
        self._guard(
            subprocess.Popen, "__init__", lambda _, args, *__, **___: _describe_program(args)
        )
        self._guard(os, "system", _describe_program)
        self._guard(BaseProcess, "start", lambda _: "starts a process")
        self._guard(
            socket.socket,
            "connect",
            lambda one, address: _describe_socket("connects to", one, address),
        )
        self._guard(
            socket.socket, "bind", lambda one, address: _describe_socket("listens on", one, address)
        )

    def _guard(self, owner: Any, name: str, describe: Callable[..., str]) -> None:
        """Make a function wait. `describe` says what a call does, or "" if it is harmless."""
        original = getattr(owner, name)

        @functools.wraps(original)
        def guarded(*args: Any, **kwargs: Any) -> Any:
            standby = guarded_standby()
            if standby is not None and not _is_trusted() and (action := describe(*args, **kwargs)):
                standby.wait(f"before it {action}")
            return original(*args, **kwargs)

        self.enter_context(Patch(declared.STANDBY_EFFECTS, owner, **{name: guarded}))


def _locked_build(path: str) -> str:
    """Return the folder of the torch extension whose lock this is, or "".

    The standby may then change that whole folder. Otherwise its compiler would wait for the
    promotion while the standby has the lock, and a worker that needs the extension would hang.
    """
    folder, name = os.path.split(path)
    return folder if name == "lock" and exists(os.path.join(folder, "build.ninja")) else ""


def _is_trusted() -> bool:
    """Return True if the caller is a library whose programs and connections do no harm."""
    return calling_module(_CLIENTS).startswith((*CACHES, *_FRAMEWORKS)) or is_importing_library()


def _describe_program(command: Any) -> str:
    """Return "runs PROGRAM", or "" if the program only reads.

    The text is printed, so it leaves out what may be a secret: the arguments, and the value in a
    line such as `TOKEN=abc upload`.
    """
    words = [command] if isinstance(command, str | bytes | os.PathLike) else command
    line = " ".join(map(os.fsdecode, words))
    return "" if _READS_ONLY.fullmatch(line) else f"runs {line.partition(' ')[0].partition('=')[0]}"


def _describe_socket(action: str, connection: socket.socket, address: Any) -> str:
    """Describe a connection or a listener, or return "" if the call only looks something up.

    That is so for port 0, and for a datagram socket, with which programs find their own address.
    """
    if not isinstance(address, tuple):
        return f"{action} a local socket"
    host, port = address[:2]
    return f"{action} {host}:{port}" if port and connection.type == socket.SOCK_STREAM else ""
