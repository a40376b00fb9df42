"""What a launcher knows of its runs and of its attached command. Only `rules.advance` changes it.

Take the command `bash job.sh`, which runs `prepare.py`, `train.py` and `evaluate.py`. It runs
without a rank, as it would in a shell. Each of these Python *programs* runs below a *placeholder*,
the process that the shell waits for (`worker/attach/placeholder.py`). When `train.py` fails, its
placeholder is *held*: that program starts again alone, and the shell keeps waiting for it.

The *members* are the processes that train or that launch ranks. A launcher among them is ours, and
makes its own restarts.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Literal

from msgspec import Struct

from unbroken.worker.link import Ended, Opened

NOT_REOPENED = (
    "The program has ended before its training loop, so the training is unfinished. If it refuses "
    "its own earlier output, add its option to resume or to overwrite. If a script skips it "
    "because that output exists, remove that check. Then start the command again. The run "
    "continues from its last snapshot."
)


class Phase(enum.Enum):
    """How far a program has got. A restart keeps its phase."""

    TOOL = "nothing shows that it trains"
    SETTING_UP = "it has loaded a training loop, a trainer or a launcher, or its script has trained"
    TRAINING = "it has begun a training that has not ended"
    TRAINED = "its last training has ended"


class Hold(enum.Enum):
    """What a program's placeholder waits for."""

    NONE = "the program runs"
    RESTART = "the next round starts it again"
    GIVEN_UP = "the next round passes its exit code on to its parent"


class Program(Struct, frozen=True, kw_only=True):
    """One Python program of the command.

    Attributes:
        parent: The placeholder above its own, or 0.
        codes: The exit codes with which it has failed so far.
        has_stepped: It has trained without a run, or in one of its own.
        has_ranks: It has started ranks itself.
        is_repeatable: Its parent only waits for it, and passes no data through its standard
            streams. No other program has started since.
    """

    script: str
    parent: int = 0
    phase: Phase = Phase.TOOL
    hold: Hold = Hold.NONE
    codes: tuple[int, ...] = ()
    has_stepped: bool = False
    has_ranks: bool = False
    is_repeatable: bool = False


class Member(Struct, frozen=True, kw_only=True):
    """A process that trains or launches. It is remembered until the whole command starts again.

    Attributes:
        placeholder: The pid of its program's placeholder, or 0.
        socket: A launcher's socket until it reports its end, or "" while that path is not known.
        has_task: It is the worker of a process pool, and is training.
        is_managed: A framework such as Ray has started it, on behalf of a driver program.
    """

    role: Literal["launcher", "trainer"]
    placeholder: int = 0
    is_alive: bool = True
    socket: str | None = None
    has_task: bool = False
    is_managed: bool = False


class Stage(enum.Enum):
    """The life of the command's own process."""

    RUNNING = "it runs"
    LINGERING = "it has exited, and a program that it has left in the background may train"
    EXITED = "it has exited"
    KILLED = "the launcher has killed it"


class Round(enum.Enum):
    """The command's part in the leader's round."""

    RUNNING = "the round goes on"
    HOLDING = "the round is over, and the command waits for its held programs"
    OVER = "the round is over, and no process of the command is left"


class Stop(enum.Enum):
    """Whether a signal has asked the launch to end."""

    NONE = "no signal has come"
    GRACE = "the members finish their step and commit"
    OVERDUE = "their grace period has ended"


class End(Struct, frozen=True):
    """The exit that has ended a round: the command's, or that of a held program.

    Attributes:
        is_final: It is a script's own result, and no reason to run that again.
        is_early: It was a success, but came before an unfinished run was opened again (I25).
    """

    code: int
    is_final: bool = False
    is_early: bool = False


class Verdict(Struct, frozen=True, kw_only=True):
    """What the end of a round means.

    Attributes:
        failure: The code by which the restart policy judges it, or 0 if nothing starts again.
        script_code: The exit code of a command that is not run again, or minus a signal.
        is_delegated: A launcher inside the command has decided how the job ends.
        remark: What the exit code does not show.
    """

    failure: int = 0
    script_code: int = 0
    is_delegated: bool = False
    remark: str = ""


class Command(Struct, frozen=True, kw_only=True):
    """One start of the whole command.

    Attributes:
        code: The exit code of its own process, once that has exited.
        programs: Its current programs, by the pid of their placeholder.
        outcomes: What the launchers among its members have reported at their ends.
        preparations: The scripts that it has started before its first training.
        has_set_up: It has got as far as a program that trains.
        has_trained_alone: The last program that trained without becoming a member ended with 0.
        has_lost_training: A placeholder was killed during its training.
    """

    pid: int = 0
    round: Round = Round.OVER
    stage: Stage = Stage.RUNNING
    code: int = 0
    programs: Mapping[int, Program] = {}
    members: Mapping[int, Member] = {}
    outcomes: tuple[Ended, ...] = ()
    preparations: frozenset[str] = frozenset()
    has_set_up: bool = False
    has_killed_preparation: bool = False
    has_trained_alone: bool = False
    has_lost_training: bool = False
    end: End | None = None
    verdict: Verdict | None = None

    @property
    def is_running(self) -> bool:
        return self.stage in (Stage.RUNNING, Stage.LINGERING)

    @property
    def held(self) -> list[int]:
        return [pid for pid, one in self.programs.items() if one.hold is not Hold.NONE]

    @property
    def with_members(self) -> list[int]:
        """The programs that have trained or launched."""
        placeholders = {member.placeholder for member in self.members.values()}
        return [pid for pid in self.programs if pid in placeholders]

    @property
    def living_members(self) -> list[int]:
        return [pid for pid, member in self.members.items() if member.is_alive]

    @property
    def has_launcher(self) -> bool:
        return any(member.role == "launcher" for member in self.members.values())

    @property
    def has_driver(self) -> bool:
        """Whether a framework has started the ranks."""
        return any(member.is_managed for member in self.members.values())

    @property
    def sockets(self) -> dict[int, str]:
        """The sockets of the launchers that have not reported their end, by pid."""
        return {pid: one.socket for pid, one in self.members.items() if one.socket is not None}

    @property
    def is_training(self) -> bool:
        return bool(self.with_members) or any(one.has_stepped for one in self.programs.values())

    @property
    def is_setting_up(self) -> bool:
        return any(one.phase is not Phase.TOOL for one in self.programs.values())


class Runs(Struct, frozen=True, kw_only=True):
    """The runs that a launch has opened.

    Attributes:
        opened: The runs of this launcher's own workers, in order.
        inner: The run that the workers of a launcher inside the command have open.
        unfinished: The folder of the run that was opened last, until the script ends it.
        awaited: The folder of a run that an earlier round has left unfinished, until it is opened.
        num_trained: The number of the last training that has ended in this start of the workers.
    """

    opened: tuple[Opened, ...] = ()
    inner: Opened | None = None
    unfinished: str = ""
    awaited: str = ""
    num_trained: int = 0

    @property
    def last(self) -> Opened | None:
        return self.inner or (self.opened[-1] if self.opened else None)


class State(Struct, frozen=True, kw_only=True):
    """One launch. Without an attached command, only `runs`, `stop`, `pause` and `stops` change.

    Attributes:
        is_shell_script: The command is a shell script. All before its programs is preparation.
        leaves_on_signal: A signal to the launcher inside the command ends only this node's part in
            the job, so that launcher is started again. Otherwise it has stopped the whole job.
        attempt: The number of the leader's round.
        pause: Why the workers are signalled in order to start them again, or "".
        stops: The signals after which workers have stopped, by attempt.
        given_up: The exit codes of the programs that restarts did not help.
        training_scripts: The scripts that have begun a training.
        trains_itself: The command has trained or launched in its own process, in any start.
        has_ranks: The command or one of its programs has started ranks itself.
        has_stepped: A program has trained without a run, or in one of its own.
    """

    is_shell_script: bool = False
    leaves_on_signal: bool = False
    attempt: int = 0
    runs: Runs = Runs()
    command: Command = Command()
    stop: Stop = Stop.NONE
    pause: str = ""
    stops: Mapping[int, str] = {}
    given_up: tuple[int, ...] = ()
    training_scripts: frozenset[str] = frozenset()
    trains_itself: bool = False
    has_ranks: bool = False
    has_stepped: bool = False

    @property
    def is_stopping(self) -> bool:
        return self.stop is not Stop.NONE

    @property
    def is_early_exit(self) -> bool:
        """Whether an exit with 0 would leave a run behind that a restart has to open (I25)."""
        return bool(self.runs.awaited) and not (self.is_stopping or self.pause)

    @property
    def is_script(self) -> bool:
        """Whether the command leaves its trainings to programs that restart by themselves."""
        return not self.trains_itself

    @property
    def has_run(self) -> bool:
        """Whether this start of the command has begun a training, or has one to continue."""
        return bool(self.command.members or self.runs.opened or self.command.has_trained_alone)
