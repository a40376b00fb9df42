"""Record in the `State` what a process of an attached command has said.

For example, `Joined` makes its sender a *member*: a process that trains or launches ranks. The
terms are those of `state.py`. These functions are pure, and leave the decisions to `rules.py`.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from unbroken.cluster.attached.events import ProgramStarted, Said
from unbroken.cluster.attached.state import Member, Phase, Program, Runs, State
from unbroken.worker import attached_link, link


def with_command(state: State, **changes: Any) -> State:
    return replace(state, command=replace(state.command, **changes))


def with_runs(state: State, **changes: Any) -> State:
    return replace(state, runs=replace(state.runs, **changes))


def with_program(state: State, pid: int, **changes: Any) -> State:
    """Change a program, if it is known. The sender may be the command, or a program that ended."""
    programs = state.command.programs
    if pid not in programs:
        return state
    return with_command(state, programs={**programs, pid: replace(programs[pid], **changes)})


def with_member(state: State, pid: int, **changes: Any) -> State:
    members = state.command.members
    if pid not in members:
        return state
    return with_command(state, members={**members, pid: replace(members[pid], **changes)})


def add_program(state: State, started: ProgramStarted) -> State:
    command = state.command
    program = Program(
        script=started.script, parent=started.parent, is_repeatable=started.is_repeatable
    )
    # An earlier program that still runs is a server, or drives others whose work it cannot undo.
    others = {pid: replace(one, is_repeatable=False) for pid, one in command.programs.items()}
    state = with_command(state, programs=others | {started.pid: program})
    if started.is_launcher or started.script in state.training_scripts:
        return _expect_training(state, started.pid)
    if state.has_run:
        return state
    return with_command(state, preparations=command.preparations | {started.script})


def take_message(state: State, said: Said) -> State:
    """Return the state after a message. Most messages leave it as it is."""
    message = said.message
    match message:
        case link.Opened() | link.OpenedInside() | link.Closed() | link.Trained():
            return replace(state, runs=_runs_after(state.runs, message))
        case link.WentPlain() | link.TrialBegins():
            return with_runs(state, awaited="", unfinished="")
        case link.Joined(role, placeholder, is_managed):
            socket = "" if role == "launcher" else None
            member = Member(
                role=role, placeholder=placeholder, socket=socket, is_managed=is_managed
            )
            if placeholder in (0, state.command.pid):
                state = replace(state, trains_itself=True)
            return with_command(state, members={**state.command.members, said.pid: member})
        case link.InPool(is_training):
            return with_member(state, said.pid, has_task=is_training)
        case link.Launching(path):
            return with_member(state, said.pid, socket=path)
        case link.Ended():
            state = with_member(state, said.pid, socket=None)
            state = with_command(state, outcomes=(*state.command.outcomes, message))
            # If it was a spare, another node has reopened the run.
            awaited = "" if message.is_spare else state.runs.awaited
            return with_runs(state, inner=None, unfinished="", awaited=awaited)
        case link.Stopped(signal, attempt):
            return replace(state, stops={**state.stops, attempt: signal})
        case link.Ranked() | link.Preparing():
            return with_command(state, has_set_up=True)
        case attached_link.MayTrain(has_stepped=has_stepped, placeholder=pid):
            state = _expect_training(state, pid)
            if has_stepped:
                state = replace(with_program(state, pid, has_stepped=True), has_stepped=True)
            return replace(state, trains_itself=True) if has_stepped and not pid else state
        case attached_link.Training(begins=True, placeholder=pid) if pid in state.command.programs:
            scripts = state.training_scripts | {state.command.programs[pid].script}
            state = with_program(state, pid, phase=Phase.TRAINING)
            return replace(state, training_scripts=scripts)
        case attached_link.TrainingEnded(placeholder=pid):
            return with_program(state, pid, phase=Phase.TRAINED)
    return state


def _expect_training(state: State, pid: int) -> State:
    program = state.command.programs.get(pid)
    if program is not None and program.phase is Phase.TOOL:
        state = with_program(state, pid, phase=Phase.SETTING_UP)
    return with_command(state, has_set_up=True)


def _runs_after(
    runs: Runs, message: link.Opened | link.OpenedInside | link.Closed | link.Trained
) -> Runs:
    match message:
        case link.Closed():
            return replace(runs, unfinished="")
        case link.Trained(number):
            return replace(runs, num_trained=max(number, runs.num_trained))
        case link.OpenedInside(opened):
            runs = replace(runs, inner=opened)
        case opened:
            # A spare knows only of the job's first run, which may be finished.
            awaited = runs.awaited if runs.opened else ""
            runs = replace(runs, opened=(*runs.opened, opened), awaited=awaited)
    awaited = "" if opened.directory == runs.awaited else runs.awaited
    return replace(runs, unfinished=opened.directory, awaited=awaited)
