"""What the processes of an attached command ask of the outermost launcher on their node.

The requests use the socket of `link.py`, and `cluster/attached` answers them. They concern the
restart of single programs, the numbers of the trainings, and the job's files. For example, a set-up
that is about to overwrite a file first sends `Overwriting`.

*Repeated code* is the code that a restart runs again, such as the set-up.
"""

from __future__ import annotations

import contextlib
import os

import msgspec
from msgspec import Struct, field

from unbroken.core.host import unix_sockets

PLACEHOLDER = "UNBROKEN_PLACEHOLDER"
"""The pid of the nearest placeholder above a process. See `attach/placeholder.py`."""


def own_placeholder() -> int:
    """Return the pid of this process's placeholder, or 0 if it restarts with the whole command."""
    return int(os.environb.get(PLACEHOLDER.encode(), 0))


class _Request(Struct, frozen=True, tag=True, kw_only=True):
    placeholder: int = field(default_factory=own_placeholder)


class Starting(_Request, frozen=True):
    """A Python program of the command offers to get a placeholder.

    With `is_in_background`, a shell has started it with `&`.
    """

    argv: list[str]
    variables: dict[str, str]
    is_in_background: bool = False


class RankBegan(_Request, frozen=True):
    """A process that a script has started is one of its ranks.

    `rank` is the local one, if that is known, and `script` has no folder.
    """

    rank: int
    script: str
    parent: int = field(default_factory=os.getppid)


class Rendezvous(_Request, frozen=True):
    """A process that no launcher has started enters `init_process_group`, or leaves it."""

    is_waiting: bool


class Exited(_Request, frozen=True):
    """A placeholder's program has ended. The answer may take as long as an outage.

    Attributes:
        is_wanted: A process other than the launcher, such as its shell, has signalled it to end.
    """

    code: int
    is_wanted: bool = False


class MayTrain(_Request, frozen=True):
    """A program has loaded a training loop or a trainer.

    With `has_stepped`, it has trained without a run, or in one that it has opened itself.
    """

    has_stepped: bool = False


class Recording(_Request, frozen=True):
    """A process begins the launch record with this name. The answer's `index` tells it from the
    records of that name which programs beside it keep.
    """

    name: str


class Training(_Request, frozen=True):
    """Asks for a training's number. `index` is its place in its program, if the caller knows it."""

    index: int | None
    has_one_node: bool
    begins: bool = False
    is_managed: bool = False
    """If the caller dies, its framework may continue the training in another process."""
    task: str = ""
    """Describes a training that begins in a child of `multiprocessing`, or in a search."""
    is_trial: bool = False


class TrainingEnded(_Request, frozen=True):
    """The training at this place in its program has ended."""

    index: int


class Delegating(_Request, frozen=True):
    """Asks if this start of the program, or a program that it has started, has had a training."""


class Repeating(_Request, frozen=True):
    """A process is about to run the set-up of a run that may exist.

    Attributes:
        command: Names its launch record.
        keeps: The files are to be backed up. A standby and the ranks of other nodes only ask.
    """

    number: int
    command: str
    keeps: bool


class AboutRun(_Request, frozen=True):
    """The base class of rank 0's reports about the training with this `number`.

    With `is_changed`, the launch has other arguments or files than the one before.
    """

    number: int
    step: int
    is_changed: bool


class RunOpened(AboutRun, frozen=True):
    """The run is open. With `is_repeat`, an earlier start has got this far too.

    `folder` is the working directory.
    """

    is_repeat: bool
    has_one_node: bool
    folder: str


class Resumed(AboutRun, frozen=True):
    """The last code before the restored step has been repeated."""


class RunFinished(AboutRun, frozen=True):
    """The training has reached its end."""


class HandedOver(_Request, frozen=True):
    """What the command has repeated on this node is over, and another node has rank 0."""


class Continuing(_Request, frozen=True):
    """Repeated code is about to open a log, or to look for a dataset's cache."""

    path: str


class Clearing(_Request, frozen=True):
    """Repeated code means to remove a folder, which stays because it holds results."""

    path: str


class Updating(_Request, frozen=True):
    """Repeated code is about to touch a file, or to open it for a change that keeps its bytes.

    Attributes:
        is_target: A child process may be about to replace it instead.
        is_own: That child has done so, and the file is therefore the job's.
        table: It is a database, and the code deletes from this table.
    """

    path: str
    is_target: bool = False
    is_own: bool = False
    table: str = ""


class Overwriting(_Request, frozen=True):
    """Python is about to replace a file.

    Attributes:
        in_place: It is going to empty the file, and not to rename another one over it.
        input_of: The `command` whose set-up has read it, or "".
        is_unseen: A repeated set-up has looked for it, and was not shown this version.
        is_converted: It is the user's, and a repeated set-up has read the first one's result.
        is_removal: The code after a training has read it, and removes it.
    """

    path: str
    in_place: bool
    input_of: str = ""
    is_unseen: bool = False
    is_converted: bool = False
    is_removal: bool = False


class Waiting(_Request, frozen=True):
    """A launcher has stopped its workers because of what may be an outage."""


class Disowning(_Request, frozen=True):
    """The job writes into this folder, but it belongs to a service that outlives a restart."""

    path: str


AboutTraining = Starting | Recording | Training | TrainingEnded | Delegating
AboutFiles = (
    Repeating
    | RunOpened
    | Resumed
    | RunFinished
    | HandedOver
    | Continuing
    | Clearing
    | Updating
    | Overwriting
)
Request = (
    RankBegan | Rendezvous | Exited | MayTrain | Waiting | Disowning | AboutTraining | AboutFiles
)


class Answer(Struct, kw_only=True):
    """The launcher's answer. Each kind of request uses only some of the fields.

    Attributes:
        variables: Tells a placeholder to start its program, with these further variables.
        is_preparation: That program was killed before it showed any sign of training.
        index, number: The training's place in its program from 0, and in the command from 1.
        is_guess: No run had this program's arguments, so `number` is the launcher's guess.
        repeats_set_up: The program has run its set-up with the launch record of another run.
        is_finished: The run was at its end already.
        has_trained: The answer to `Delegating`.
        versions: The copies to read in place of some files.
        joined: Open files that have got their old bytes back. Writes must continue at their end.
        refusal: Why the job must stop, or "".
    """

    variables: dict[str, str] | None = None
    is_preparation: bool = False
    index: int = 0
    number: int = 0
    is_guess: bool = False
    repeats_set_up: bool = False
    is_finished: bool = False
    has_trained: bool = False
    versions: dict[str, str] = {}
    joined: list[str] = []
    refusal: str = ""


def ask(link: str, request: Request) -> Answer:
    """Wait for the answer. It is empty if the launcher is gone, or is on another host."""
    with contextlib.suppress(OSError, UnicodeError, msgspec.MsgspecError):
        answer = unix_sockets.ask(link, msgspec.json.encode(request) + b"\n", timeout_s=None)
        return msgspec.json.decode(answer, type=Answer)
    return Answer()
