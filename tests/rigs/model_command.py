"""A model of a shell script and of its launcher's loop, around the real `advance`.

`explore` tries every order in which the programs' steps, one kill and one stop signal can come.
"""

import copy
import signal
from dataclasses import dataclass, field

from unbroken.cluster.attached import events as ev
from unbroken.cluster.attached.state import Round, Stage, State, Stop, Verdict
from unbroken.cluster.exit_status import EndFacts, ExitStatus, exit_status
from unbroken.worker import attached_link, link

SHELL = 1
KILLED = -signal.SIGKILL
STEPS = {
    "tool": ("started", "exited"),
    "preparation": ("started", "exited"),
    "trainer": ("started", "loaded", "training", "trained", "exited"),
}
"""A "preparation" is a tool that can be repeated. The other kinds train too: "launcher" is
torchrun, "spare" one that comes back as a spare, "spawner" starts its ranks itself, and "pool"
trains in the worker of a process pool.
"""


@dataclass
class Program:
    """`code` is what the shell has got, and `waits` the exit for which the placeholder waits."""

    kind: str
    pid: int
    at: str = ""
    member: int = 0
    waits: int | None = None
    code: int | None = None
    is_stuck: bool = False
    is_signalled: bool = False
    num_starts: int = 0

    @property
    def is_running(self):
        return bool(self.at) and self.waits is None and self.code is None

    @property
    def trains(self):
        return self.kind not in ("tool", "preparation")

    @property
    def is_launcher(self):
        return self.kind in ("launcher", "spare")


@dataclass
class World:
    """Everything that the rest of a launch depends on.

    Attributes:
        finished: The programs whose training has ended, by pid.
        excuses: What the user was told, or has asked for, that explains an unfinished training.
    """

    kinds: tuple
    is_parallel: bool
    stops_at_error: bool
    state: State = field(default_factory=lambda: State(is_shell_script=True))
    programs: list = field(default_factory=list)
    shell: int | None = None
    finished: frozenset = frozenset()
    excuses: frozenset = frozenset()
    has_script_finished: bool = False
    killed: str = ""
    inner: ExitStatus | None = None
    status: ExitStatus | None = None


class Launch:
    """Changes a copy of a world by one move."""

    def __init__(self, world, advance):
        self.world = copy.copy(world)
        self.world.programs = [copy.copy(program) for program in world.programs]
        self._advance = advance

    def apply(self, *events):
        for event in events:
            self.world.state, actions = self._advance(self.world.state, event)
            for action in actions:
                self._act(action)

    def say(self, pid, *messages):
        self.apply(*(ev.Said(pid, message) for message in messages))

    def _act(self, action):
        world = self.world
        by_pid = {program.pid: program for program in world.programs}
        match action:
            case ev.StartCommand():
                assert not world.has_script_finished, "a finished script runs again"
                assert "preparation" not in world.excuses, "a killed preparation runs again"
                world.programs = [Program(kind, 10 * n) for n, kind in enumerate(world.kinds, 1)]
                world.shell = None
                self.apply(ev.WorkersStarting(), ev.CommandStarted(SHELL))
            case ev.RestartProgram(pid, is_preparation):
                assert by_pid[pid].waits is not None, "a running program is restarted"
                assert by_pid[pid].kind != "tool", "a tool's output is repeated"
                assert is_preparation == (not by_pid[pid].trains), "it finds its half-made files"
                starts = by_pid[pid].num_starts + 1
                vars(by_pid[pid]).update(
                    at="started", waits=None, is_stuck=False, num_starts=starts
                )
            case ev.ReleaseProgram(pid, ending) if by_pid[pid].waits is not None:
                self._release(by_pid[pid], ending)
            case ev.KillPrograms(pids):
                for pid in pids:
                    self.end_program(by_pid[pid], KILLED, is_seen=False)
            case ev.Signal(pid, sig) if pid == SHELL and world.shell is None:
                world.shell = -sig
            case ev.Signal(pid):
                for program in world.programs:
                    program.is_signalled |= program.member == pid
            case ev.KillCommand() | ev.EndCommand():
                world.shell = KILLED if world.shell is None else world.shell
                for program in world.programs:
                    program.waits, program.member, program.code = None, 0, program.code or KILLED
            case ev.Say(text) if text.startswith("WARNING"):
                world.excuses |= {"warning"}

    def _release(self, program, ending):
        world, code = self.world, program.waits
        is_killed = code < 0 or code > 128
        assert (ending is ev.Ending.BY_ITSELF) != is_killed, "a relaunch could skip the program"
        is_excused = world.state.is_stopping or world.state.given_up or program.at == "started"
        assert is_excused or not is_killed or not program.trains, "a killed training is left"
        if ending is ev.Ending.KILLED_PREPARATION:
            world.excuses |= {"preparation"}
        elif is_killed and program.at == "started":
            world.excuses |= {"never seen to train"}
        program.waits, program.code = None, code

    # The programs

    def step(self, program):
        steps = STEPS.get(program.kind, STEPS["trainer"])
        if program.is_signalled and program.at != "exited":
            self._stop(program)
            return
        program.at = steps[steps.index(program.at) + 1] if program.at else steps[0]
        if program.kind == "spare" and program.at == "training" and program.num_starts:
            self.world.finished |= {program.pid}  # on the other nodes
            self._end_launcher(program, ExitStatus(0, "spare"), is_spare=True)
            self.end_program(program, 0)
            return
        getattr(self, f"_{program.at}")(program)

    def _started(self, program):
        facts = program.is_launcher, program.kind == "preparation"
        self.apply(ev.ProgramStarted(program.pid, f"{program.pid}.py", 0, *facts))

    def _loaded(self, program):
        pid = program.pid
        if program.is_launcher:
            self._join(program, "launcher")
            self.say(program.member, link.Launching("socket"))
            assert self.world.state.command.sockets, "its workers' hangs are its own business"
            return
        self.say(pid, attached_link.MayTrain(placeholder=pid))
        if program.kind == "spawner":
            self.apply(ev.RankStarted(pid))
            assert self.world.state.has_ranks, "the code of a rank that it ends would stop the job"

    def _join(self, program, role):
        program.member = program.pid + 1 + program.num_starts
        self.say(program.member, link.Joined(role, program.pid))

    def _training(self, program):
        pid = program.pid
        opened = link.Opened(f"run-{pid}", "main", 0, 0)
        if not program.is_launcher:
            self._join(program, "trainer")
        self.say(program.member, attached_link.Training(None, True, True, placeholder=pid))
        if "preparation" in self.world.excuses:  # the service refuses it
            self.end_program(program, 4)
            return
        self.say(program.member, link.OpenedInside(opened) if program.is_launcher else opened)
        if program.kind == "pool":
            self.say(program.member, link.InPool(True))

    def _trained(self, program):
        self.world.finished |= {program.pid}
        if program.kind == "pool":
            self.say(program.member, link.InPool(False))
        if not program.is_launcher:
            self.say(program.member, link.Closed())
        self.say(program.member, attached_link.TrainingEnded(0, placeholder=program.pid))

    def _exited(self, program):
        if program.is_launcher:
            self._end_launcher(program, ExitStatus(0, "done"))
        self.end_program(program, 0)

    def _stop(self, program):
        if program.is_launcher:
            self._end_launcher(program, ExitStatus(0, "stopped", "SIGTERM"))
        self.end_program(program, 143 if program.is_launcher else 0)

    def _end_launcher(self, program, status, is_spare=False):
        self.world.inner = status
        self.say(program.member, link.Ended("", is_spare, bool(status.end_signal)))

    def end_member(self, program):
        member, program.member = program.member, 0
        if member:
            self.apply(ev.MemberExited(member))

    def end_program(self, program, code, is_seen=True):
        if program.is_running:
            program.waits = code
            self.end_member(program)
            if is_seen:
                self.apply(ev.ProgramExited(program.pid, code))

    # Faults

    def kill_program(self, program):
        self.world.killed = "program"
        if program.kind == "pool" and program.at == "training":
            program.is_stuck = True
            self.end_member(program)
        else:
            has_ranks = program.kind == "spawner" and program.at != "started"
            self.end_program(program, 137 if has_ranks else KILLED)

    def kill_placeholder(self, program):
        self.world.killed = "placeholder"
        if program.at != "training":  # as `timeout -s KILL` does, on purpose
            self.world.excuses |= {"ended by the script"}
        program.code = KILLED
        self.end_member(program)
        self.apply(ev.PlaceholderDied(program.pid))

    def kill_shell(self):
        self.world.killed = "shell"
        self.world.shell = KILLED

    def signal(self):
        self.world.excuses |= {"stop"}
        self.apply(ev.Stopping(), ev.Signalled(signal.SIGTERM))

    # The shell and the launcher's loop

    def end_shell(self, code):
        world = self.world
        world.shell = code
        trainers = {program.pid for program in world.programs if program.trains}
        world.has_script_finished = world.finished == trainers and not world.killed

    def see_exit(self):
        self.apply(ev.CommandExited(self.world.shell))
        command = self.world.state.command
        if command.stage is Stage.LINGERING and not command.is_training:
            self.apply(ev.BackgroundIdle())

    def end_round(self, gives_up):
        world = self.world
        self.apply(ev.RoundEnded())
        failure = world.state.command.verdict.failure
        if failure and gives_up:
            world.excuses |= {"given up"}
            self.apply(ev.GivingUp())
        goes_on = world.state.given_up if gives_up else failure != 4
        if failure and goes_on and not world.state.is_stopping:
            self.apply(ev.RoundBegan(0))
            return
        self.apply(ev.LaunchEnded())
        self._exit(failure)

    def _exit(self, failure):
        world, state = self.world, self.world.state
        assert not any(program.waits for program in world.programs), "a placeholder waits forever"
        is_refused = "preparation" in world.excuses and not world.finished
        facts = EndFacts(
            leader=ExitStatus(5 if failure or state.given_up else 0, "leader"),
            end_signal=signal.SIGTERM if state.is_stopping else None,
            verdict=state.command.verdict or Verdict(),
            has_run=state.has_run,
            inner=None if state.command.sockets else world.inner,
            awaited=state.runs.awaited,
            left_out="a preparation was killed" if is_refused else "",
        )
        world.status = exit_status(facts)


def moves(world):
    """Yield the name and the arguments of each method of `Launch` that can come next."""
    command, state = world.state.command, world.state
    may_commit = state.stop is Stop.GRACE and command.living_members
    if command.end is not None and not may_commit:
        yield "end_round", False
        if command.verdict.failure and "given up" not in world.excuses:
            yield "end_round", True
        return
    is_unseen = command.stage is not Stage.EXITED and command.end is None
    if world.shell is not None and is_unseen and not (command.is_training and command.code):
        yield ("see_exit",)
    codes = [program.code for program in world.programs]
    has_error = world.stops_at_error and not world.is_parallel and any(codes)
    if world.shell is None and (has_error or None not in codes):
        code = next(filter(None, codes), 0) if has_error else 0
        yield "end_shell", code if code >= 0 else 128 - code
    for index, program in enumerate(world.programs):
        is_next = world.is_parallel or (None not in codes[:index] and not has_error)
        may_start = not program.at and program.code is None and world.shell is None and is_next
        if may_start or (program.is_running and not program.is_stuck):
            yield "step", index
        if program.is_running and not world.killed:
            yield "kill_program", index
            yield "kill_placeholder", index
    if world.shell is None and not world.killed:
        yield ("kill_shell",)
    if not state.is_stopping:
        yield ("signal",)


def explore(world, advance):
    """Yield each world in which the launch has ended. Raises AssertionError with the moves."""
    first = Launch(world, advance)
    first.apply(ev.RoundBegan(0))
    pending, seen = [(first.world, ())], set()
    while pending:
        world, path = pending.pop()
        if world.status is not None:
            assert world.state.command.round is Round.OVER
            yield world, path
            continue
        has_moved = False
        for name, *arguments in moves(world):
            launch = Launch(world, advance)
            move = (*path, (name, *arguments))
            if name in ("step", "kill_program", "kill_placeholder"):
                arguments = [launch.world.programs[arguments[0]]]
            try:
                getattr(launch, name)(*arguments)
            except AssertionError as error:
                raise AssertionError(f"{error}: {move}") from None
            has_moved |= name != "signal" and not name.startswith("kill") and launch.world != world
            if (key := repr(launch.world)) not in seen:
                seen.add(key)
                pending.append((launch.world, move))
        assert has_moved, f"the launch hangs: {path}"
