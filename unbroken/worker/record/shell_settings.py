"""Note the settings that a shell script hands to its program, other than arguments and variables.

    echo "penalty: $1" > config.yaml; python train.py    a file that is newer than the launch
    python train.py <<< "penalty: $1"                    the standard input
    python train.py --config <(echo "penalty: $1")       another descriptor
    python -c "import train; train.main(penalty=$1)"     a program without a file, also `python -`

The shell produces these anew at each launch, so a restart never replays them. A later launch
compares their digests, to tell whether it is still the same training.
"""

from __future__ import annotations

import contextlib
import os
import re
import stat
import sys
import traceback
from collections.abc import Iterator, Sequence
from types import CodeType

from xxhash import xxh3_64_hexdigest

from unbroken.core.host.os import peek_at_pipe
from unbroken.worker.record.command import NO_SETTING, SECRET_NAME, without_launch

MAX_BYTES = 64 << 10
"""Anything larger is data. A preparation may write its data in another order at each launch."""

MAX_FILES = 256

_STDIN = 0
_CHILD_OF_MULTIPROCESSING = "from multiprocessing"
"""Begins the code of such a child, which has other descriptors and pids at each start."""

_DESCRIPTOR = re.compile(r"(?:^|=)(?:/dev|/proc/self)/fd/(\d{1,4})$")
_COMMENT = re.compile(r"^[ \t]*#.*\n?", re.MULTILINE)
_ASSIGNMENT = re.compile(r"""(?<![\w.-])([\w.-]+)["']?[ \t]*[:=][ \t]*("[^"\n]*"|[^\s,{}]*)""")
_ADDRESS_NAME = re.compile(r"(?:^|[-_.])(?:port|addr|address|ip|endpoint|host|hostname)$")


class ShellSettings:
    """What one program has got from its shell. Create it before the program runs.

    Args:
        arguments: The program's arguments.

    Attributes:
        files: The `version_of` each small text file that is newer than the launch, by path.
    """

    def __init__(self, arguments: Sequence[str]) -> None:
        self.files: dict[str, str] = {}
        self._arguments = {os.path.abspath(word.rpartition("=")[2]) for word in arguments}
        self._stdin = _unread(_STDIN)
        self._others: dict[str, bytes] = {}
        for found in filter(None, map(_DESCRIPTOR.search, arguments)):
            self._others[f"the input /dev/fd/{found[1]}"] = _unread(int(found[1]))

    def read_file(self, path: str, *, has_settings_suffix: bool) -> None:
        """Note a file that the set-up reads, and that is newer than the launch.

        With another suffix, the file counts only if an argument names it. Otherwise it may be a
        marker, a lock or a cache.
        """
        is_settings = has_settings_suffix or path in self._arguments
        has_room = len(self.files) < MAX_FILES
        if not (is_settings and has_room and os.path.isfile(path)):  # opening a pipe would block
            return
        with contextlib.suppress(OSError), open(path, "rb") as file:
            if version := version_of(file.read(MAX_BYTES + 1)):
                self.files[path] = version

    def streams(self) -> dict[str, str]:
        """Return the `version_of` each input that has no path, by a name for messages."""
        contents = dict(self._others)
        # In `while read rate; do python train.py; done < rates`, the rest of the list is unread.
        if self._stdin and _unread(_STDIN) != self._stdin:
            contents["the standard input"] = self._stdin
        versions = {name: version_of(content) for name, content in contents.items() if content}
        return {name: version for name, version in versions.items() if version}


def inline_program() -> dict[str, str]:
    """Like `ShellSettings.streams`, for the code of `python -c` or `python -`. Otherwise empty.

    Such a program has no launch record. Call this in its main thread.
    """
    frames = [frame for frame, _ in traceback.walk_stack(sys._getframe())]
    main = frames[-1].f_code
    if main.co_filename == "<stdin>":  # Python has consumed the text, and keeps only its code
        text = "\n".join(_names_and_constants(main))
    elif main.co_filename == "<string>" and "-c" in sys.orig_argv:
        text = sys.orig_argv[sys.orig_argv.index("-c") + 1]
    else:
        return {}
    if text.startswith(_CHILD_OF_MULTIPROCESSING):
        return {}
    version = version_of(os.fsencode(text))
    return {"the program's code": version} if version else {}


def _names_and_constants(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_and_constants(constant)
        elif isinstance(constant, frozenset):  # of `x in {"a", "b"}`, whose order may vary
            yield from sorted(map(ascii, constant))
        else:
            yield ascii(constant)


def version_of(content: bytes) -> str:
    """Return two digests of a text, with a space between them. Return "" for data.

    The first digest is of all bytes, as for a file that was there before the launch. The second
    leaves out comments, times, job ids, addresses, credentials and where to resume. Two versions
    have the same settings if they share a digest.
    """
    if len(content) > MAX_BYTES or b"\0" in content:
        return ""
    text = _ASSIGNMENT.sub(_only_setting, _COMMENT.sub("", os.fsdecode(content)))
    settings = os.fsencode(without_own_launch(text))
    return f"{xxh3_64_hexdigest(content)} {xxh3_64_hexdigest(settings)}"


def without_own_launch(text: str) -> str:
    """Remove this job's id, its host and the time from a text."""
    variables = {os.fsdecode(name): os.fsdecode(value) for name, value in os.environb.items()}
    return without_launch(text, variables)


def _only_setting(assignment: re.Match[str]) -> str:
    name = assignment[1].lower()
    is_setting = not any(rule.search(name) for rule in (NO_SETTING, SECRET_NAME, _ADDRESS_NAME))
    return assignment[0] if is_setting else ""


def _unread(fd: int) -> bytes:
    """Return what a reader of a descriptor would get, and consume nothing.

    Returns nothing for a terminal, and for a pipe whose writer may add more.
    """
    with contextlib.suppress(OSError):
        mode = os.fstat(fd).st_mode
        if stat.S_ISFIFO(mode):
            return peek_at_pipe(fd, MAX_BYTES + 1)
        if stat.S_ISREG(mode):
            return os.pread(fd, MAX_BYTES + 1, os.lseek(fd, 0, os.SEEK_CUR))
    return b""
