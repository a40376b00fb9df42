"""Guess what a path is by its name. All rules about names are here, and none touches the disk.

For example, `out/checkpoint-500` is of the kinds CHECKPOINT and ONE_STEP, and `out/args.json` is a
DESCRIPTION. The other modules use a kind where the job's calls alone do not tell what a file is
for.

The *set-up* is the script's code before its training, which each restart runs again. A *hidden*
path stays on the disk, but appears absent to that code.
"""

from __future__ import annotations

import enum
import os
import re
import sysconfig
from collections.abc import Callable, Iterator

from unbroken.core.launch.timestamps import without_time

_NOT_A_FILE = ("/proc/", "/sys/", "/dev/fd/", "/dev/std", "/dev/null", "/dev/tty", "/dev/pts/")
_SYSTEM = ("/etc/", "/usr/share/", "/usr/lib/", os.path.join(sysconfig.get_path("stdlib"), ""))
_LIBRARY = re.compile(
    r"/(__pycache__|\.cache|\.triton|node_modules|(site|dist)-packages|torchinductor_[^/]*)(/|$)"
)
_RUNTIME = re.compile(r"^/(dev|proc|sys|run)/|/(unbroken|torchelastic)")
_TRACKER = re.compile(r"/(wandb|mlruns|[^/]*tfevents[^/]*)$")
_DESCRIPTION = re.compile(
    r"(?i)(^|[._-])(logs?|config|cfg|args|h?params|opts?|options|hyp|settings|command|"
    r"tfevents)([._-]|$)|\.(ya?ml|py|sh)$"
)
_CHECKPOINT = re.compile(
    r"(?i)(checkpoint|ckpt|step|iter|epoch)[-_=]?\d+$|\.(ckpt|pth?|bin|safetensors)$"
)
_SERIALISED = (".distcp", ".pkl", ".pickle", ".npz", ".keras", ".h5", ".msgpack", ".tar")
_OF_ONE_STEP = re.compile(r"/(checkpoint-|step-|iter_)\d+$|(epoch|step)=\d[^/]*\.ckpt$")
_OF_STEP_0 = re.compile(r"(?i)(step|iter|epoch)[-_=]?0+(\.ckpt|\.pth?)?$|/checkpoint-0$")
_PROGRESS = re.compile(r"(?i)checkpoint|ckpt|(step|iter|epoch)[-_=]?\d|^(last|latest|best)[._-]")
_LOCK = re.compile(r"(?i)(^|[/._-])(lock|lck|lockdir|lockfile|lock\.d|mutex)$")
_LOCK_CHARACTERS = len("/lockfile")  # the search would otherwise try each of a path's positions
_NUMBER = re.compile(r"\d+")


class Kind(enum.Enum):
    """What a name suggests. A path may be of several kinds, or of none."""

    SYSTEM = enum.auto()
    """Part of the operating system, or of Python's standard library."""
    LIBRARY = enum.auto()
    """Installed code, or in a cache that several jobs can use at once."""
    RUNTIME = enum.auto()
    """A device, a file of the kernel, or a file of unbroken or torchrun.

    A project in `~/unbroken-demo` matches too, so `check.py` exempts the working directory.
    """
    TRACKER = enum.auto()
    """The folder of W&B or MLflow, or TensorBoard's events."""
    DESCRIPTION = enum.auto()
    """A log, the settings or a copy of the code, such as `train.log`, `args.json` or `run.sh`.

    A script writes such a file at each start, and skips no work because the file exists. So it can
    be hidden from a restart, unlike a cache such as a tokenised data set.
    """
    LOG = enum.auto()
    """A description that no program reads, such as `prepare.log`."""
    CHECKPOINT = enum.auto()
    """One checkpoint, as a file or a folder."""
    SERIALISED = enum.auto()
    """In a format that programs use both for checkpoints and for data."""
    ONE_STEP = enum.auto()
    """A checkpoint whose number is surely a step or an epoch, such as `checkpoint-500`.

    If a later launch asks for it by name, it is no longer hidden. In other names, such as
    `checkpoint_0.pt`, the number may be a rank.
    """
    PROGRESS = enum.auto()
    """The name suggests that a training has saved it, such as `last.pkl` or `ckpt`."""
    FLAG = enum.auto()
    """Without a suffix, or with one such as `.flag`, so it may matter only by being there.

    A script may create `mail_sent` so as to send a mail only once. `undo.py` leaves that in place.
    """
    STEP_0 = enum.auto()
    """A checkpoint of the initial state, such as `checkpoint-0`.

    It is hidden from a restart even if the set-up has saved it, or the script would resume from it.
    """
    OF_ONE_LAUNCH = enum.auto()
    """It ends in a number or has a time, so a script that finds it may choose another name."""
    LOCK = enum.auto()
    """It may be a lock that is taken by creating the path, and released by removing it."""
    STREAM = enum.auto()
    """In a format that programs also keep open and add to, such as a dump of activations."""


_RULES: dict[Kind, Callable[[str], object]] = {
    Kind.SYSTEM: lambda path: path.startswith(_SYSTEM),
    Kind.LIBRARY: _LIBRARY.search,
    Kind.RUNTIME: _RUNTIME.search,
    Kind.TRACKER: _TRACKER.search,
    Kind.DESCRIPTION: lambda path: _DESCRIPTION.search(os.path.basename(path)),
    Kind.LOG: lambda path: os.path.basename(path) == "log.txt" or path.endswith(".log"),
    Kind.CHECKPOINT: lambda path: _CHECKPOINT.search(path.rstrip(os.sep)),
    Kind.SERIALISED: lambda path: path.endswith(_SERIALISED),
    Kind.ONE_STEP: _OF_ONE_STEP.search,
    Kind.PROGRESS: lambda path: _PROGRESS.search(os.path.basename(path)),
    Kind.FLAG: lambda path: os.path.splitext(path)[1] in ("", ".flag", ".marker", ".once"),
    Kind.STEP_0: _OF_STEP_0.search,
    Kind.OF_ONE_LAUNCH: lambda path: (
        path[-1:].isdigit() or without_time(name := os.path.basename(path)) != name
    ),
    Kind.LOCK: lambda path: _LOCK.search(path, max(0, len(path) - _LOCK_CHARACTERS)),
    Kind.STREAM: lambda path: path.endswith((".bin", ".h5", ".msgpack", ".pkl", ".tar")),
}


def is_of_kind(path: str, *kinds: Kind) -> bool:
    """Return True if the path is of any of these kinds."""
    return any(_RULES[kind](path) for kind in kinds)


def is_recordable(path: str) -> bool:
    """Return True if the path may go into the launch record, which lists the job's files.

    A path such as `/dev/stdout` may not, and neither may a name with an unprintable character.
    """
    return not path.startswith(_NOT_A_FILE) and path.isprintable()


def numbered(path: str) -> tuple[str, list[int]]:
    """Split `out/step-30` into its family, `out/step-0`, and the numbers in its name, `[30]`.

    Of two paths in one family, callers take the one with the higher numbers for the newer one.
    """
    folder, name = os.path.split(path)
    numbers = [int(number) for number in _NUMBER.findall(name)]
    return os.path.join(folder, _NUMBER.sub("0", name)), numbers


def parents(path: str) -> Iterator[str]:
    """Yield the folders above a path, innermost first and without the root."""
    while path := path.rpartition(os.sep)[0]:
        yield path
