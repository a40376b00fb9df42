"""Tell the launcher what repeated code changes through a child process or through SQLite.

After a repeated set-up, the launcher finds that `backup.pt` has changed. It may put the old version
back if the set-up has run `cp init.pt backup.pt`, but not if another job has written the file.
So a file counts as the job's if the command names it as a target, and it changes while that runs.
Likewise, a table may be empty because the set-up has cleared it, or because other jobs have taken
the last trials from that queue.

The *set-up* is the script's code before a training, which each restart runs again.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any
from weakref import WeakKeyDictionary

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attached_link import Updating
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.job_files.versions import status_of
from unbroken.worker.record.hook import Hook

_COPIERS = ("cp", "mv", "rsync")
_QUOTED_OPERATOR = re.compile(r"""(["'])[;&|>]+\1""")
"""As in `grep -c ">" genes.fasta`. The lexer drops the quotes, and would leave a redirection."""
_DESCRIPTOR = re.compile(r"(?<=\s)\d(?=[<>])")
"""As in `cp a b 2>/dev/null`. The lexer would make it an argument."""

_Versions = dict[str, tuple[int, ...]]


def hook_unseen_changes(patches: ExitStack, files: JobFiles) -> None:
    """Hook the start of programs and the opening of databases, until `patches` is closed."""
    record, start, wait = files.record, subprocess.Popen.__init__, subprocess.Popen.wait
    running: WeakKeyDictionary[Any, _Versions] = WeakKeyDictionary()

    def announce(path: str, **facts: Any) -> None:
        if files.is_replaying:
            record.process.ask(Updating(os.path.realpath(path), **facts))

    def before_program(command: Any, folder: Any = None) -> _Versions:
        record.call(files.killed_attempt.before_program)
        paths = list(_targets(command, folder)) if files.is_replaying else []
        for path in paths:
            record.call(announce, path, is_target=True)
        return {path: record.call(_version, path) or () for path in paths}

    def after_program(before: _Versions) -> None:
        for path, version in before.items():
            if record.call(_version, path) not in (version, (), None):
                record.call(announce, path, is_own=True)

    def popen(process: Any, args: Any, *more: Any, **options: Any) -> None:
        before = before_program(args, options.get("cwd"))
        start(process, args, *more, **options)
        if before:
            running[process] = before

    def wait_for_child(process: Any, timeout: float | None = None) -> int:
        code = wait(process, timeout)
        if running:
            after_program(running.pop(process, {}))
        return code

    def system(original: Callable[..., int], command: Any) -> int:
        before = before_program(command)
        status = original(command)
        after_program(before)
        return status

    def connect(original: Callable[..., Any], database: Any, *args: Any, **kwargs: Any) -> Any:
        path = ""
        with contextlib.suppress(OSError, TypeError):  # the call itself reports it, if it matters
            path = os.path.abspath(os.fsdecode(database).removeprefix("file:").partition("?")[0])

        def authorize(action: int, table: str, *_: object) -> int:
            if action == sqlite3.SQLITE_DELETE:  # also for DROP TABLE
                record.call(announce, path, table=table)
            return sqlite3.SQLITE_OK

        record.call(files.killed_attempt.before_use, path)
        connection = original(database, *args, **kwargs)
        # A callback waits for the GIL under the connection's mutex. Another thread that uses the
        # connection waits for that mutex under the GIL, so both would hang.
        has_one_thread = args[3] if len(args) > 3 else kwargs.get("check_same_thread", True)
        # A factory's own code may have set an authorizer, and SQLite has only one.
        factory = args[4] if len(args) > 4 else kwargs.get("factory", sqlite3.Connection)
        is_plain = factory.__init__ is sqlite3.Connection.__init__
        if files.is_replaying and has_one_thread and is_plain:
            connection.set_authorizer(authorize)  # it runs only when a statement is compiled
        return connection

    row = declared.UNSEEN_CHANGES
    patches.enter_context(Patch(row, subprocess.Popen, __init__=popen, wait=wait_for_child))
    patches.enter_context(Patch(row, os, system=Hook(os.system, system)))
    with contextlib.suppress(ImportError):  # some builds of Python lack it
        import sqlite3

        for module in (sqlite3, sqlite3.dbapi2):
            patches.enter_context(Patch(row, module, connect=Hook(module.connect, connect)))


def _version(path: str) -> tuple[int, ...]:
    status = status_of(os.path.realpath(path))
    return () if status is None else (status.st_ino, status.st_size, status.st_mtime_ns)


def _targets(command: Any, folder: Any) -> Iterator[str]:
    """Yield the paths that a command may replace: those after `>`, and the target of `cp`."""
    with contextlib.suppress(ValueError, TypeError):  # the call itself reports it
        if isinstance(command, list | tuple):
            command = shlex.join(map(os.fsdecode, command))
        text = _QUOTED_OPERATOR.sub("''", _DESCRIPTOR.sub("", os.fsdecode(command)))
        lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        base, words = os.fsdecode(folder or "."), [""]
        for word in [*lexer, ";"]:
            if words[-1] in (">", "&>"):
                yield os.path.join(base, word)
            if word not in (";", "&&", "||", "|"):
                words.append(word)
                continue
            words = list(itertools.takewhile(lambda one: not one.startswith(tuple("<>&")), words))
            if words[1:2] == ["cd"]:
                base = os.path.join(base, words[-1])
            elif len(words) > 1 and os.path.basename(words[1]) in _COPIERS:
                yield (target := os.path.join(base, words[-1]))
                yield from (os.path.join(target, os.path.basename(one)) for one in words[2:-1])
            words = [""]
