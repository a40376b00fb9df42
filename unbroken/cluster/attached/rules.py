"""Decide what starts again when a part of an attached command ends. All functions are pure.

A training is repeated, and so is a preparation that was killed. The shell and an evaluation have no
snapshot, and fail as they would without us:

| What has ended                                      | What follows                             |
|-----------------------------------------------------|------------------------------------------|
| a training program, by a failure                    | it starts again, and its parent waits    |
| a preparation, by its first SIGKILL                 | the same, without what it has written    |
| any other program                                   | its parent gets the exit code            |
| a script, in its preparation or after its trainings | the launch ends with its exit code       |
| the command, with an unfinished training            | the whole command starts again           |
| a launcher inside the command, by itself            | the launch ends as that one has reported |

The leader's restart policy still decides whether a failure is worth another round.

Take `bash job.sh`, which runs `train.py`. The terms, which `state.py` defines in full, are:

- `train.py` is a *program*. The shell waits for its *placeholder*, a process of ours, by whose pid
  the program is known. The placeholder is *held* while its program waits for a restart.
- A *member* is a process that trains or launches ranks. A *tool* is a program that shows no sign
  of training. An exit is *wanted* if the program's parent has sent it the signal.
- `job.sh` is a *script*, because it does not train in its own process. It *lingers* if it has
  exited, but may have left a training in the background.
- A run is *awaited* if an earlier round has left it unfinished, until a restart opens it again.
"""

from __future__ import annotations

import signal

from msgspec.structs import replace

from unbroken.cluster.attached import events as ev
from unbroken.cluster.attached.events import Action, Ending, Event
from unbroken.cluster.attached.messages import (
    add_program,
    take_message,
    with_command,
    with_member,
    with_program,
    with_runs,
)
from unbroken.cluster.attached.state import (
    Command,
    End,
    Hold,
    Phase,
    Round,
    Stage,
    State,
    Stop,
    Verdict,
)
from unbroken.core.errors import Refused

Step = tuple[State, list[Action]]

MAX_SET_UP_KILLS = 2
"""A program that has only imported a trainer may be an evaluation, which is killed each time."""

UNFINISHED = "WARNING: the command has ended {script} before its training had finished"
NOT_RESTARTED = "{script} was killed. It has not begun to train, so the command gets its exit code"
LAUNCHER_DIED = "the launcher inside the command has died"
LAUNCHER_LEFT = "the launcher inside the command has left after a signal"

_STOP_CODES = {code for sig in (signal.SIGTERM, signal.SIGUSR1) for code in (-sig, 128 + sig)}


def advance(state: State, event: Event) -> Step:
    """Return the state after an event, and what the driver has to do, in order."""
    had_launcher = state.command.has_launcher
    state, actions = _react(state, event)
    if state.command.has_launcher and not had_launcher:
        actions.append(ev.StandDown())
    if state.command.stage is Stage.LINGERING and not _may_linger(state):
        state, more = _command_ended(state)
        actions += more
    if state.command.round is Round.RUNNING:
        state = with_command(state, verdict=_verdict(state))
    return state, actions


def _react(state: State, event: Event) -> Step:
    command = state.command
    match event:
        case ev.Said():
            return take_message(state, event), []
        case ev.ProgramStarted():
            return add_program(state, event), []
        case ev.RankStarted(pid):
            state = with_command(with_program(state, pid, has_ranks=True), has_set_up=True)
            return replace(state, has_ranks=True), []
        case ev.ProgramExited(pid) if pid in command.programs and pid not in command.held:
            return _program_exited(state, event)
        case ev.PlaceholderDied(pid) if pid in command.programs:
            return _placeholder_died(state, pid)
        case ev.MemberExited(pid) if pid in command.living_members:
            return _member_exited(state, event)
        case ev.CommandStarted(pid):
            return with_command(state, pid=pid), []
        case ev.CommandExited(code) if command.stage is Stage.RUNNING:
            return with_command(state, stage=Stage.LINGERING, code=code), []
        case ev.CommandExited(code) if command.stage is Stage.KILLED:
            return _end_round(state, End(code)), []
        case ev.BackgroundIdle() if command.stage is Stage.LINGERING:
            return _command_ended(state)
        case ev.TimedOut(code):
            return _end_round(_hold_trainings(state) if code else state, _exit(state, code)), []
        case ev.RoundBegan():
            return _begin_round(replace(state, attempt=event.attempt), event)
        case ev.WorkersStarting():
            return with_runs(_await_unfinished(state), num_trained=0), []
        case ev.RunExpected(directory):
            return with_runs(state, awaited=directory), []
        case ev.Pausing(reason):
            return replace(state, pause=reason), []
        case ev.Stopping():
            return replace(state, stop=Stop.GRACE), []
        case ev.Signalled(sig):
            return state, [ev.Signal(pid, sig) for pid in _to_signal(state)]
        case ev.Killing():
            return _kill(state)
        case ev.RoundEnded():
            return _stop_round(state)
        case ev.GivingUp():
            return _give_up(state), []
        case ev.LaunchEnded() if command.round is Round.HOLDING:
            return with_command(state, round=Round.OVER), _end_waiting(command)
    return state, []


# Programs


def _program_exited(state: State, exited: ev.ProgramExited) -> Step:
    pid, command = exited.pid, state.command
    program = command.programs[pid]
    if _is_restarted(state, exited):
        said: list[Action] = [ev.Say(LAUNCHER_DIED)] if _has_lost_launcher(command, pid) else []
        state = with_program(state, pid, hold=Hold.RESTART, codes=(*program.codes, exited.code))
        return _end_round(state, _exit(state, exited.code)), said

    actions: list[Action] = []
    ending = _ending(exited.code, is_wanted=exited.is_wanted)
    is_killed = exited.code == -signal.SIGKILL and not state.is_stopping
    if is_killed:
        actions.append(ev.Say(NOT_RESTARTED.format(script=program.script)))
    if is_killed and _is_preparation(command, pid) and not exited.is_wanted:
        ending = Ending.KILLED_PREPARATION
    if program.phase is Phase.TRAINING and state.stops and not state.is_stopping:
        # The training has stopped on a signal that this launcher has not got.
        *others, (_, name) = state.stops.items()
        if not exited.is_wanted:  # the code after a training is meant for a finished one
            state, killing = _abort(replace(state, stops=dict([*others, (state.attempt, name)])), 0)
            return state, actions + killing
        state = replace(state, stops=dict(others))
        actions.append(ev.Say(UNFINISHED.format(script=program.script)))
    if program.has_stepped and pid not in command.with_members:
        state = with_command(state, has_trained_alone=not exited.code)
    if exited.code and not command.held:
        actions.append(ev.ForgetError())
    state, releasing = _release(state, pid, ending, has_failed=bool(exited.code))
    return state, actions + releasing


def _is_restarted(state: State, exited: ev.ProgramExited) -> bool:
    """Whether a program that has ended starts again. Otherwise its parent gets the exit code."""
    command, code = state.command, exited.code
    program = command.programs[exited.pid]
    roles = {one.role for one in command.members.values() if one.placeholder == exited.pid}
    is_training = program.phase is Phase.TRAINING
    if state.is_stopping:
        return False
    if _has_lost_launcher(command, exited.pid):
        return True
    if "launcher" in roles and command.outcomes and code >= 0:
        return False  # the inner launcher has made its own restarts
    if roles and state.pause:  # it has ended for a planned restart
        return True
    if exited.is_wanted:
        return False
    if program.codes and is_training and state.runs.awaited:
        return True  # its restart has not got as far as the run
    if code in (0, -signal.SIGPIPE):
        return False

    # A program that starts ranks passes on the code of a killed rank, or of one that it then ended.
    has_lost_rank = program.has_ranks and code > 128
    if roles:  # it has members. Outside a training, an exit code alone does not restart it
        return code < 0 or has_lost_rank or is_training or exited.has_error
    living = (command.members[pid] for pid in command.living_members)
    is_helper = any(member.placeholder == program.parent for member in living)
    if is_helper:  # the process that has started it will notice
        return False
    if program.phase is Phase.TOOL:  # only once, because a lack of memory would kill it again
        is_first_kill = code == -signal.SIGKILL and not program.codes
        return is_first_kill and program.is_repeatable and _is_preparation(command, exited.pid)
    if code == Refused.exit_code:  # the restart policy then ends the whole command
        return exited.has_error
    is_killed = code == -signal.SIGKILL or has_lost_rank
    return is_killed and (program.has_stepped or len(program.codes) < MAX_SET_UP_KILLS)


def _has_lost_launcher(command: Command, pid: int) -> bool:
    return any(command.members[launcher].placeholder == pid for launcher in command.sockets)


def _is_preparation(command: Command, pid: int) -> bool:
    """Whether a program may write a training's data.

    A sweep may run the same one before each training. A monitor runs beside a training.
    """
    program = command.programs[pid]
    is_early_tool = program.phase is Phase.TOOL and program.script in command.preparations
    return is_early_tool and not command.living_members


def _is_repeated_preparation(command: Command, pid: int) -> bool:
    program = command.programs[pid]
    return program.phase is Phase.TOOL and bool(program.codes) and pid not in command.with_members


def _ending(code: int, *, is_wanted: bool = False) -> Ending:
    return Ending.BY_ITSELF if 0 <= code < 128 or is_wanted else Ending.INTERRUPTED


def _release(state: State, pid: int, ending: Ending, *, has_failed: bool = True) -> Step:
    if has_failed and _is_repeated_preparation(state.command, pid):
        ending = Ending.KILLED_PREPARATION
    if ending is Ending.KILLED_PREPARATION:
        state = with_command(state, has_killed_preparation=True)
    programs = dict(state.command.programs)
    is_trainer = programs.pop(pid).phase is not Phase.TOOL
    return with_command(state, programs=programs), [ev.ReleaseProgram(pid, ending, is_trainer)]


def _interrupt(command: Command, pid: int) -> Action:
    is_killed = _is_repeated_preparation(command, pid)
    return ev.ReleaseProgram(pid, Ending.KILLED_PREPARATION if is_killed else Ending.INTERRUPTED)


def _placeholder_died(state: State, pid: int) -> Step:
    actions = [_interrupt(state.command, pid)]
    programs = dict(state.command.programs)
    program = programs.pop(pid)
    state = with_command(state, programs=programs)
    if program.phase is Phase.TRAINING:
        state = with_command(state, has_lost_training=True)
        if state.command.end is None and not state.is_stopping:
            actions.append(ev.Say(UNFINISHED.format(script=program.script)))
    # Its parent would go on as if the training had finished.
    if program.hold is not Hold.NONE or _has_unheld_launcher(state):
        state, killing = _abort(state, -signal.SIGKILL)
        actions += killing
    return state, actions


def _member_exited(state: State, exited: ev.MemberExited) -> Step:
    has_task = state.command.members[exited.member].has_task
    state = with_member(state, exited.member, is_alive=False)
    # Its pool would wait for the task forever, so the command fails in its place.
    if has_task and exited.code and state.command.is_running and not state.is_stopping:
        return _abort(state, exited.code)
    if _has_unheld_launcher(state):
        return _abort(state, -signal.SIGKILL)
    return state, []


def _has_unheld_launcher(state: State) -> bool:
    """Whether an inner launcher has died without a report, and has no placeholder to restart it."""
    command = state.command
    if state.is_stopping or command.pid in command.members:
        return False
    launchers = (command.members[pid] for pid in command.sockets)
    return any(not one.is_alive and one.placeholder not in command.programs for one in launchers)


# The command


def _may_linger(state: State) -> bool:
    """Whether the launcher waits for the programs of a script that has exited."""
    command = state.command
    if command.code < 0 or state.is_stopping or not state.is_script:
        return False
    return not command.code or bool(command.members) or command.is_setting_up


def _command_ended(state: State) -> Step:
    """End the round with the command's exit. That is *final* if the script is not run again."""
    state = with_command(state, stage=Stage.EXITED)
    command, code = state.command, state.command.code
    if state.is_stopping or command.held or command.end is not None:
        return _end_round(state, _exit(state, code)), []
    is_done = state.is_script and (_has_finished(state) or _has_ended_in_preparation(state))
    is_final = is_done or bool(state.given_up and code > 0)
    end = End(code, is_final=True) if is_final else _exit(state, code)
    is_spared = state.is_script and (is_final or not code)
    return _end_round(state, end), [ev.SpareBackground()] if is_spared else []


def _has_finished(state: State) -> bool:
    command, runs = state.command, state.runs
    # A program that calls unbroken itself is no member.
    has_left_run = bool(runs.unfinished) and not command.members
    is_unfinished = command.has_lost_training or bool(runs.awaited) or has_left_run
    return state.has_run and not (is_unfinished or command.with_members)


def _has_ended_in_preparation(state: State) -> bool:
    """Whether a script has ended while it may have been preparing data.

    It is then not run again, because it could take its half-written files for complete ones. A stop
    signal is left to the launcher, which stops the job.
    """
    command = state.command
    if state.has_run or state.runs.awaited or command.code in _STOP_CODES:
        return False
    return command.has_killed_preparation or (state.is_shell_script and not command.has_set_up)


def _exit(state: State, code: int) -> End:
    return End(code, is_early=not code and state.is_early_exit)


def _end_round(state: State, end: End) -> State:
    """Record the first exit of a round as its cause. Later ones may only follow from it."""
    is_first = state.command.round is Round.RUNNING and state.command.end is None
    return with_command(state, end=end) if is_first else state


def _kill(state: State) -> Step:
    if state.command.round is Round.OVER:  # its pid may be another process's by now
        return state, []
    if state.command.stage is Stage.LINGERING:
        state = _end_round(state, End(state.command.code))
    state = replace(state, stop=Stop.OVERDUE) if state.is_stopping else state
    return with_command(state, stage=Stage.KILLED), [ev.KillCommand()]


def _abort(state: State, code: int) -> Step:
    return _kill(_end_round(state, End(code)))


def _to_signal(state: State) -> list[int]:
    """Return the processes that get a signal. Wrappers pass none on to the members."""
    command = state.command
    members = [pid for pid in command.living_members if pid != command.pid]
    # The wrapper waits through a pause. At a stop it is ended, so that it starts nothing more.
    is_waiting = bool(command.with_members and state.pause) and not state.is_stopping
    is_placeholder = command.pid in command.with_members and bool(command.living_members)
    is_spared = is_waiting or is_placeholder or command.end is not None
    return members if is_spared else [*members, command.pid]


def _verdict(state: State) -> Verdict | None:
    """Return what the round's end means, or None while the round goes on.

    - `failure`: the restart policy judges this code, and may start another round.
    - `script_code`: nothing starts again, and the launch reports this code.
    - `is_delegated`: a launcher inside the command has made the restarts, so its report counts.
    """
    command, end = state.command, state.command.end
    if end is None:
        return None
    code = end.code
    failure = code or (Refused.exit_code if end.is_early else 0)
    if command.held and command.is_running and not state.is_stopping:
        return Verdict(failure=failure)
    if state.stop is Stop.GRACE and _is_wrapper(command) and code != -signal.SIGKILL:
        code = failure = 0  # the signal has ended the wrapper, and the members leave in time

    has_died = bool(command.sockets)  # an inner launcher has not reported its end
    is_aborted = command.stage is Stage.KILLED and not state.is_stopping
    is_own_end = bool(state.given_up or is_aborted) and not has_died
    if is_own_end or not command.has_launcher:
        return Verdict(script_code=code) if end.is_final else Verdict(failure=failure)
    has_left = state.leaves_on_signal and any(one.is_stopped for one in command.outcomes[-1:])
    if state.is_stopping or not (has_died or has_left):
        return Verdict(script_code=code, is_delegated=True)
    return Verdict(failure=failure or 1, remark=LAUNCHER_DIED if has_died else LAUNCHER_LEFT)


def _is_wrapper(command: Command) -> bool:
    """Whether the members are other processes than the command's own, as below a shell or Ray."""
    return command.has_driver or (bool(command.members) and command.pid not in command.members)


# Rounds


def _hold_trainings(state: State) -> State:
    """Hold all trainings if none has failed. They hang then, or another node has failed."""
    command = state.command
    if command.is_running and not (command.held or state.is_stopping):
        for pid in command.with_members:
            state = with_program(state, pid, hold=Hold.RESTART)
    return state


def _stop_round(state: State) -> Step:
    state = _hold_trainings(state)
    command = state.command
    if command.held and command.is_running and not state.is_stopping:
        return with_command(state, round=Round.HOLDING), [ev.KillPrograms(tuple(command.held))]
    actions: list[Action] = [ev.EndCommand()]
    if command.verdict is not None and command.verdict.remark:
        actions.append(ev.Say(command.verdict.remark))
    return with_command(state, round=Round.OVER), actions


def _give_up(state: State) -> State:
    """Mark the failed programs, so that the next round gives their parents the exit codes."""
    command = state.command
    failed = {pid: codes for pid in command.held if (codes := command.programs[pid].codes)}
    # The plain command has no refusals, so the script is not prepared for one.
    is_refused = any(codes[-1] in (0, Refused.exit_code) for codes in failed.values())
    has_parent = command.round is Round.HOLDING and command.pid not in command.held
    if is_refused or not (has_parent and command.is_running):
        return state
    for pid, codes in failed.items():
        state = replace(
            with_program(state, pid, hold=Hold.GIVEN_UP), given_up=state.given_up + codes
        )
    return state


def _begin_round(state: State, began: ev.RoundBegan) -> Step:
    command = state.command
    is_holding = command.round is Round.HOLDING
    if command.round is Round.RUNNING:  # the command has waited for its job (`given_ranks.py`)
        return state, []
    if is_holding and command.is_running and not began.is_remounted:
        return _continue_command(state)
    actions = _end_waiting(command) if is_holding else []
    actions += [_interrupt(command, pid) for pid in command.programs]
    return replace(state, command=Command(round=Round.RUNNING)), [*actions, ev.StartCommand()]


def _end_waiting(command: Command) -> list[Action]:
    return [ev.EndCommand(), ev.EndStrays(tuple(filter(None, command.sockets.values())))]


def _continue_command(state: State) -> Step:
    """Begin a round in the waiting command: restart each held program, or pass its exit code on."""
    command = state.command
    actions: list[Action] = [ev.ForgetError()]
    state = with_command(state, round=Round.RUNNING, end=None)
    for pid in command.sockets.keys() - command.living_members:
        state = with_member(state, pid, socket=None)
    for pid in command.held:
        program = command.programs[pid]
        if program.hold is Hold.GIVEN_UP:
            state = with_runs(state, awaited="", unfinished="")
            state, releasing = _release(state, pid, _ending(program.codes[-1]))
            actions += releasing
            continue
        # Beside another training, the run that was opened last may be that one's.
        if program.phase is Phase.TRAINING and state.command.with_members == [pid]:
            state = _await_unfinished(state)
        state = with_program(state, pid, hold=Hold.NONE)
        actions.append(ev.RestartProgram(pid, _is_repeated_preparation(command, pid)))
    return state, actions


def _await_unfinished(state: State) -> State:
    return with_runs(state, awaited=state.runs.awaited or state.runs.unfinished)
