"""Guess what a path is by its name. All rules about names are here, and none touches the disk.

For example, `out/checkpoint-500` is of the kinds CHECKPOINT and ONE_STEP, and `out/args.json` is a
DESCRIPTION. The other modules use a kind where the job's calls alone do not tell what a file is
for.
"""

from __future__ import annotations

import enum
import os
import re
import sysconfig
from collections.abc import Callable, Iterator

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
_LOCK = re.compile(r"(?i)(^|[/._-])(lock|lck|lockdir|lockfile|lock\.d|mutex)$")
_NUMBER = re.compile(r"\d+")


class Kind(enum.Enum):
    """What a name suggests. A path may be of several kinds, or of none."""

    SYSTEM = enum.auto()
    """Part of the operating system, or of Python's standard library."""
    LIBRARY = enum.auto()
    """Installed code, or in a cache that several jobs can use at once."""
    RUNTIME = enum.auto()
    """A device, or a file of a launcher, unless it is below the working directory."""
    TRACKER = enum.auto()
    """The folder of W&B or MLflow, or TensorBoard's events."""
    DESCRIPTION = enum.auto()
    """A log or the settings of a run. No set-up takes it for a cache."""
    CHECKPOINT = enum.auto()
    """One checkpoint, as a file or a folder."""
    SERIALISED = enum.auto()
    """In a format that programs use both for checkpoints and for data."""
    ONE_STEP = enum.auto()
    """A trainer's checkpoint. In other names, such as `checkpoint_0.pt`, a number may be a rank."""
    FLAG = enum.auto()
    """Without a format, so it may matter only by being there."""
    STEP_0 = enum.auto()
    """The initial state, which a set-up may save."""
    LOCK = enum.auto()
    """It may be a lock that is only a file or a folder."""
    STREAM = enum.auto()
    """In a format that programs also keep open and add to, such as a dump of activations."""


_RULES: dict[Kind, Callable[[str], object]] = {
    Kind.SYSTEM: lambda path: path.startswith(_SYSTEM),
    Kind.LIBRARY: _LIBRARY.search,
    Kind.RUNTIME: _RUNTIME.search,
    Kind.TRACKER: _TRACKER.search,
    Kind.DESCRIPTION: lambda path: _DESCRIPTION.search(os.path.basename(path)),
    Kind.CHECKPOINT: lambda path: _CHECKPOINT.search(path.rstrip(os.sep)),
    Kind.SERIALISED: lambda path: path.endswith(_SERIALISED),
    Kind.ONE_STEP: _OF_ONE_STEP.search,
    Kind.FLAG: lambda path: os.path.splitext(path)[1] in ("", ".flag", ".marker", ".once"),
    Kind.STEP_0: _OF_STEP_0.search,
    Kind.LOCK: _LOCK.search,
    Kind.STREAM: lambda path: path.endswith((".bin", ".h5", ".msgpack", ".pkl", ".tar")),
}


def is_of_kind(path: str, *kinds: Kind) -> bool:
    """Return True if the path is of any of these kinds."""
    return any(_RULES[kind](path) for kind in kinds)


def is_recordable(path: str) -> bool:
    """Return False for a path such as `/dev/stdout`, and for a name that the record cannot hold."""
    return not path.startswith(_NOT_A_FILE) and path.isprintable()


def numbered(path: str) -> tuple[str, list[int]]:
    """Split `out/step-30` into its family, `out/step-0`, and the numbers in its name, `[30]`."""
    folder, name = os.path.split(path)
    numbers = [int(number) for number in _NUMBER.findall(name)]
    return os.path.join(folder, _NUMBER.sub("0", name)), numbers


def parents(path: str) -> Iterator[str]:
    """Yield the folders above a path, innermost first and without the root."""
    while path := path.rpartition(os.sep)[0]:
        yield path
