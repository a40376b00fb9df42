"""Tell the launcher what repeated code changes through a child process or through SQLite.

After a repeated set-up, the launcher finds that `backup.pt` has changed. It may put the old version
back if the set-up has run `cp init.pt backup.pt`, but not if another job has written the file.
Likewise, a table may be empty because the set-up has cleared it, or because other jobs have taken
the last trials from that queue.

The *set-up* is the script's code before a training, which each restart runs again.
"""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attached_link import Updating
from unbroken.worker.job_files.process import JobFiles
from unbroken.worker.record.hook import Hook

_COPIERS = ("cp", "mv", "rsync")
_QUOTED_OPERATOR = re.compile(r"""(["'])[;&|>]+\1""")
"""As in `grep -c ">" genes.fasta`. The lexer drops the quotes, and would leave a redirection."""


def hook_unseen_changes(patches: ExitStack, files: JobFiles) -> None:
    """Hook the start of programs and the opening of databases, until `patches` is closed."""
    record, start = files.record, subprocess.Popen.__init__

    def announce(path: str, table: str = "") -> None:
        if files.is_replaying:
            record.process.ask(Updating(os.path.realpath(path), is_own=not table, table=table))

    def before_program(command: Any, folder: Any = None) -> None:
        record.call(files.killed_attempt.before_program)
        for path in _targets(command, folder) if files.is_replaying else ():
            record.call(announce, path)

    def popen(process: Any, args: Any, *more: Any, **options: Any) -> None:
        before_program(args, options.get("cwd"))
        start(process, args, *more, **options)

    def system(original: Callable[..., int], command: Any) -> int:
        before_program(command)
        return original(command)

    def connect(original: Callable[..., Any], database: Any, *args: Any, **kwargs: Any) -> Any:
        path = ""
        with contextlib.suppress(OSError, TypeError):  # the call itself reports it, if it matters
            path = os.path.abspath(os.fsdecode(database).removeprefix("file:").partition("?")[0])

        def authorize(action: int, table: str, *_: object) -> int:
            if action == sqlite3.SQLITE_DELETE:  # also for DROP TABLE
                record.call(announce, path, table)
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
    patches.enter_context(Patch(row, subprocess.Popen, __init__=popen))
    patches.enter_context(Patch(row, os, system=Hook(os.system, system)))
    with contextlib.suppress(ImportError):  # some builds of Python lack it
        import sqlite3

        for module in (sqlite3, sqlite3.dbapi2):
            patches.enter_context(Patch(row, module, connect=Hook(module.connect, connect)))


def _targets(command: Any, folder: Any) -> Iterator[str]:
    """Yield the paths that a command surely replaces: those after `>`, and the target of `cp`."""
    with contextlib.suppress(ValueError, TypeError):  # the call itself reports it
        if isinstance(command, list | tuple):
            command = shlex.join(map(os.fsdecode, command))
        text = _QUOTED_OPERATOR.sub("''", os.fsdecode(command))
        lexer = shlex.shlex(text, posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        base, words = os.fsdecode(folder or "."), [""]
        for word in [*lexer, ";"]:
            if words[-1] in (">", "&>"):
                yield os.path.join(base, word)
            if word not in (";", "&&", "||", "|"):
                words.append(word)
                continue
            if words[1:2] == ["cd"]:
                base = os.path.join(base, words[-1])
            elif len(words) > 1 and os.path.basename(words[1]) in _COPIERS:
                yield (target := os.path.join(base, words[-1]))
                yield from (os.path.join(target, os.path.basename(one)) for one in words[2:-1])
            words = [""]
