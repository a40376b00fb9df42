"""The entries of a launch record. They are stored: see docs/format.md.

A *section* counts where a program is: 0 in its first set-up, 1 in its first training, 2 after that,
3 in its second training, and so on. The stored key of that number is "phase".
"""

from __future__ import annotations

import stat

from msgspec import Struct, field


class _Entry(Struct, frozen=True, tag=True, omit_defaults=True):
    pass


class Started(_Entry, frozen=True):
    """A process has started.

    `arguments` has a short digest of each, because one may be a secret.
    """

    launch: str
    time_s: float
    arguments: list[str]
    slurm_job: str = ""


class Opened(_Entry, frozen=True):
    """A process has opened a run.

    Attributes:
        seed: What the unseeded generators were derived from.
        is_new: The run had no snapshot.
        is_branch: It is a branch of the run in `directory`, and counts its own steps.
        is_changed: The launch has other arguments or files than the one before.
        has_outputs: The job's outputs are recorded.
        packages: The installed distributions, as "name-version".
    """

    directory: str
    section: int = field(name="phase")
    seed: str
    is_new: bool = False
    is_branch: bool = False
    is_changed: bool = False
    has_outputs: bool = False
    packages: list[str] = []


class Placed(_Entry, frozen=True):
    """A process has begun before its job had formed, and so with a seed of its own.

    Attributes:
        copy: The index of its command among the copies that a platform has started.
        first_rank, rank: The rank that its environment suggested, and the one that it then took.
    """

    copy: int
    first_rank: int
    rank: int
    seed: str


class Input(_Entry, frozen=True):
    """A file that the job has read.

    Attributes:
        version: The digest of its content, or of its size and three samples if it is not held.
        is_held: A restart gets the recorded content.
        module: The name under which it was imported.
    """

    path: str
    version: str
    is_held: bool = False
    module: str = ""


class Polled(_Entry, frozen=True):
    """The job has read a settings file again: in its loop, or in its set-up and with a
    new content.
    """

    path: str
    section: int = field(name="phase")


class Output(_Entry, frozen=True):
    """The job has created a path, or has replaced the content of one that `existed`.

    Attributes:
        step: The number of finished steps at that time.
        is_cache: A dataset has written it. No snapshot has a dataset's contents, so a restart needs
            the file as it is.
    """

    path: str
    section: int = field(name="phase")
    is_folder: bool = False
    existed: bool = False
    step: int = 0
    is_cache: bool = False


class Removed(_Entry, frozen=True):
    """The job has removed or renamed a path that is not among its outputs, or a step has removed
    one that a set-up had written.
    """

    path: str
    section: int = field(name="phase")
    step: int


class Closed(_Entry, frozen=True):
    """A process has closed its run, and was not killed in that training."""

    is_finished: bool = False


class FileState(Struct, frozen=True, array_like=True):
    """One version of a file, a link or a folder.

    Attributes:
        target: Where a link points.
        digest: The digest of the content, if the file is small and its content is recorded.
    """

    mode: int
    size: int
    mtime_ns: int
    inode: int
    target: str = ""
    digest: str = ""

    @property
    def is_folder(self) -> bool:
        return stat.S_ISDIR(self.mode)


class Before(_Entry, frozen=True):
    """Training is about to change a path, which has this `state` or is absent.

    `number` counts these entries of one rank in one round.
    """

    path: str
    section: int = field(name="phase")
    step: int
    number: int
    state: FileState | None


class Appended(_Entry, frozen=True):
    """The job has added text to one of its outputs at `offset`, after `step` finished steps.

    This is recorded once in each section, but at each write of a background thread.
    """

    path: str
    section: int = field(name="phase")
    step: int
    offset: int
    in_background: bool = False


class Idle(_Entry, frozen=True):
    """A rank has stopped counting its writes to one of very many logs.

    The other fields are its last count: a `Tally` of `job_files/tallies.py`.
    """

    path: str
    base: int
    floor: int
    num_bytes: int
    end: int


class Rewritten(_Entry, frozen=True):
    """Training has written a log anew, as for a new column.

    Its earlier lengths mean nothing then.
    """

    path: str
    step: int


class Timestamp(_Entry, frozen=True):
    """A time or a random name, as `call` has returned it, has become part of an output's name."""

    call: str
    text: str


Entry = (
    Started
    | Placed
    | Opened
    | Input
    | Polled
    | Output
    | Appended
    | Idle
    | Rewritten
    | Timestamp
    | Removed
    | Closed
    | Before
)


class Line(Struct, frozen=True, array_like=True):
    """An entry, with the start of the workers and the rank that it belongs to."""

    round: str
    rank: int
    entry: Entry


def is_training(section: int) -> bool:
    """Return True if this section is a training, and not the code before or after one."""
    return section % 2 == 1
