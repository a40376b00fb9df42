"""The events that `rules.advance` takes, and the actions that it returns to `pool/command.py`.

`state.py` defines the terms. A field named `pid` is that of a program's placeholder, except in
`Said`, where it is the sender's.
"""

from __future__ import annotations

import enum
import signal

from msgspec import Struct

from unbroken.worker import attached_link, link


class _Record(Struct, frozen=True, tag=True):
    """The tag lets a test store a sequence of events as JSON."""


# What the command's processes do


class Said(_Record, frozen=True):
    """A process has sent a message over the launcher's socket."""

    pid: int
    message: link.Request | attached_link.Request


class ProgramStarted(_Record, frozen=True):
    """A Python program has got a placeholder. `is_launcher` is true of torchrun and its like.

    See `Program` for `is_repeatable`.
    """

    pid: int
    script: str
    parent: int = 0
    is_launcher: bool = False
    is_repeatable: bool = False


class RankStarted(_Record, frozen=True):
    """A program has started one of several ranks by itself. A `pid` of 0 stands for the command."""

    pid: int


class ProgramExited(_Record, frozen=True):
    """A program has ended, and its placeholder waits for the decision.

    Attributes:
        is_wanted: Its parent has sent it a signal to end.
        has_error: It has ended with an uncaught exception.
    """

    pid: int
    code: int
    is_wanted: bool = False
    has_error: bool = False


class PlaceholderDied(_Record, frozen=True):
    """A placeholder was killed itself, so its parent goes on without the program."""

    pid: int


class MemberExited(_Record, frozen=True):
    """A member has exited. `code` is the exit code that it has announced, or else SIGKILL's."""

    member: int
    code: int = -signal.SIGKILL


class CommandStarted(_Record, frozen=True):
    """The command's own process exists."""

    process: int


class CommandExited(_Record, frozen=True):
    """The command's own process has exited."""

    code: int


class BackgroundIdle(_Record, frozen=True):
    """Nothing that a script has left running has begun to train in time."""


class TimedOut(_Record, frozen=True):
    """The command hangs, and counts as having exited with this code."""

    code: int


# What the leader and the user decide


class RoundBegan(_Record, frozen=True):
    """The leader starts the workers.

    Attributes:
        is_remounted: The working directory was mounted again. A waiting shell cannot enter it.
    """

    attempt: int
    is_remounted: bool = False


class WorkersStarting(_Record, frozen=True):
    """All workers are about to run their program from the top."""


class RunExpected(_Record, frozen=True):
    """This node is a spare, and the job's workers have to find this run."""

    directory: str


class Pausing(_Record, frozen=True):
    """The workers are to stop for a planned restart. Without a reason, they have stopped."""

    reason: str = ""


class Stopping(_Record, frozen=True):
    """A signal has asked the launch to end."""


class Signalled(_Record, frozen=True):
    """The launcher passes a signal on, for a pause or a stop."""

    signal: int


class Killing(_Record, frozen=True):
    """The launcher waits no longer for the command."""


class RoundEnded(_Record, frozen=True):
    """The launcher stops its workers."""


class GivingUp(_Record, frozen=True):
    """The restart policy has given up. The parent of a held program may have more to do."""


class LaunchEnded(_Record, frozen=True):
    """No round follows."""


Event = (
    Said
    | ProgramStarted
    | RankStarted
    | ProgramExited
    | PlaceholderDied
    | MemberExited
    | CommandStarted
    | CommandExited
    | BackgroundIdle
    | TimedOut
    | RoundBegan
    | WorkersStarting
    | RunExpected
    | Pausing
    | Stopping
    | Signalled
    | Killing
    | RoundEnded
    | GivingUp
    | LaunchEnded
)


# Actions


class Ending(enum.Enum):
    """How a program has ended, for the launches that follow."""

    BY_ITSELF = "it has exited, or its parent has ended it"
    INTERRUPTED = "a signal from outside has ended it"
    KILLED_PREPARATION = "it was killed while it may have been writing a training's data"


class StartCommand(_Record, frozen=True):
    """Run the whole command from its first line."""


class RestartProgram(_Record, frozen=True):
    """Let a held placeholder run its program again. A preparation first takes back its files."""

    pid: int
    is_preparation: bool = False


class ReleaseProgram(_Record, frozen=True):
    """Let a placeholder end as its program has. `is_trainer` is False in `Phase.TOOL`."""

    pid: int
    ending: Ending
    is_trainer: bool = False


class KillPrograms(_Record, frozen=True):
    """Kill what is left of these held programs, and leave their placeholders."""

    pids: tuple[int, ...]


class Signal(_Record, frozen=True):
    """Signal a member, or the command's own process."""

    process: int
    signal: int


class KillCommand(_Record, frozen=True):
    """Kill the command's process group, without waiting."""


class EndCommand(_Record, frozen=True):
    """Kill and reap the command."""


class EndStrays(_Record, frozen=True):
    """Kill what has left the command's process group, and the workers of these dead launchers."""

    sockets: tuple[str, ...]


class SpareBackground(_Record, frozen=True):
    """Let the processes that a script has left running live on, as under the plain command."""


class StandDown(_Record, frozen=True):
    """End the helper processes, because a launcher inside the command brings its own."""


class ForgetError(_Record, frozen=True):
    """Remove the error file of a program whose parent deals with its failure."""


class Say(_Record, frozen=True):
    """Print a line for the user."""

    text: str


Action = (
    StartCommand
    | RestartProgram
    | ReleaseProgram
    | KillPrograms
    | Signal
    | KillCommand
    | EndCommand
    | EndStrays
    | SpareBackground
    | StandDown
    | ForgetError
    | Say
)
