"""Drive the state machine of `cluster/attached`: observe the command's processes, and act on them.

To the launcher's loop, the command of `unbroken run --attach` is a single worker. This module has
the pids, sockets and signals. `_observe` turns what the processes do into events, the pure
`attached/rules.py` answers with actions, and `_act` carries those out.

In `bash job.sh`, each Python *program* runs below a *placeholder*, the process that the shell waits
for. A placeholder is *held* while its program waits for a restart. The *members* are the processes
that train or launch ranks. A *stray* is a descendant that has left its process group.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Callable, Mapping, Sequence

from unbroken.cluster.attached import events as ev
from unbroken.cluster.attached.service import SCRATCH_PREFIX, AttachedCommand
from unbroken.cluster.attached.state import Command, Round, Stage, Stop
from unbroken.cluster.pool.background import Background
from unbroken.cluster.pool.early_ranks import EarlyRanks
from unbroken.cluster.pool.leftovers import GONE_WITHIN_S, end_strays, wait_for_exits
from unbroken.cluster.pool.links import RankEnd
from unbroken.cluster.pool.member_exits import MemberExits
from unbroken.cluster.pool.placeholders import Placeholders
from unbroken.cluster.pool.torchrun import Assignment
from unbroken.cluster.pool.workers import Setup, WorkerPool, as_stop_signal
from unbroken.core.host.os import (
    PROCESS_POLL_S,
    exiting_code,
    group_members,
    is_alive,
    processes_with,
    reaped_code,
    wait_any,
)
from unbroken.core.ports import Clock, whole_environment
from unbroken.worker.attached_link import Answer, RankBegan, Rendezvous, Request
from unbroken.worker.last_words import OUTPUT_SUFFIX
from unbroken.worker.link import ATTEMPT_VARIABLE, LAUNCH_FILE

LAUNCHER_MARGIN_S = 30.0
"""A launcher inside the command has the same grace period for its workers, and needs time
after it.
"""


class CommandPool(WorkerPool):
    """Runs an attached command. `codes` has the exit that has ended the round, as local rank 0."""

    def __init__(
        self,
        setup: Setup,
        clock: Clock,
        say: Callable[[str], None],
        service: AttachedCommand,
    ) -> None:
        super().__init__(setup, clock, say)
        self._service = service
        self._placeholders = Placeholders(self.links, service)
        self._early_ranks = EarlyRanks(clock)
        self.links.answer_attached = self._answer
        self._mark = f"{LAUNCH_FILE}={self.links.path}"
        self._background = Background(self._mark)
        self._idle_since_s: float | None = None
        """When the command's own process, or its last training after that, was seen to end."""
        self._exits = MemberExits()
        self.links.on_joined = self._exits.watch
        self._has_helpers = True
        self._grace_s = setup.grace_s

    @property
    def _command(self) -> Command:
        return self.links.state.command

    # What the launcher's loop asks

    @property
    def failures(self) -> dict[int, int]:
        verdict = self._command.verdict
        return {0: verdict.failure} if verdict is not None and verdict.failure else {}

    @property
    def has_ended(self) -> bool:
        """After a stop signal, the members may commit although their wrapper is gone."""
        may_commit = self.links.state.stop is Stop.GRACE and bool(self._command.living_members)
        return super().has_ended and not may_commit

    @property
    def can_fork(self) -> bool:
        return super().can_fork and self._has_helpers

    @property
    def can_stand_by(self) -> bool:
        """Only for a command that trains in its own process, and in its first training.

        A launcher inside it has its own standbys.
        """
        trains_itself = self._command.members.keys() == {self._command.pid}
        return self.can_fork and trains_itself and not self.links.state.runs.num_trained

    def wait(self, fds: Sequence[int], timeout_s: float) -> bool:
        watched = [*fds, self._exits.fileno()]
        if self._command.stage is Stage.LINGERING:  # the command's own descriptor stays readable
            return bool(wait_any(watched, timeout_s))
        return super().wait(watched, timeout_s)

    # What the launcher's loop orders

    def start(self, assignment: Assignment) -> None:
        self._observe_holding()
        self.assignment = assignment
        self.codes = {}
        self.left_early = []
        self.is_started = True
        self._apply(ev.RoundBegan(assignment.round, is_remounted=bool(self.links.launch.directory)))

    def time_out(self, local: int, code: int) -> None:
        self._apply(ev.TimedOut(code))

    def ask_to_end(self, sig: signal.Signals) -> float:
        if not self._command.has_launcher:
            return super().ask_to_end(sig)
        self._apply(ev.Stopping())
        self.send(sig)
        return self._grace_s + LAUNCHER_MARGIN_S

    def send(self, sig: signal.Signals) -> None:
        self._observe_members()
        self._apply(ev.Signalled(as_stop_signal(sig)))

    def kill(self) -> None:
        self._apply(ev.Killing())

    def stop(self) -> None:
        self.is_started = False
        self._apply(ev.RoundEnded())

    def give_up(self) -> bool:
        self._observe_holding()
        before = self.links.state.given_up
        self._apply(ev.GivingUp())
        return self.links.state.given_up != before

    def close(self) -> None:
        self._apply(ev.LaunchEnded())

    def end_strays(self) -> None:
        """Let the workers of a dead launcher commit their step, and remove what it has left."""
        is_holding = self._command.round is Round.HOLDING
        for pid, path in self._command.sockets.items():
            if path and not (is_holding and is_alive(pid)):
                self._end_workers_of(path)
        if not is_holding:
            super().end_strays()

    def prepare_restart(self, *, may_import: bool = True) -> None:
        """Warm up the next start, but only once the command trains.

        Before that, it may be about to start a launcher, and its imports are not the workers'.
        """
        command = self._command
        if command.has_launcher or command.with_members:
            if self.setup.server is not None:
                self.setup.server.stop_following()
        elif command.members:
            super().prepare_restart(may_import=may_import)

    # Events

    def _answer(self, pid: int, request: Request) -> Answer:
        if isinstance(request, RankBegan):
            parent = self._command.programs.get(request.placeholder)
            self._early_ranks.add(pid, request, [parent.script] if parent else self.setup.argv)
            return Answer()
        if isinstance(request, Rendezvous):
            self._early_ranks.note_rendezvous(pid, is_waiting=request.is_waiting)
            return Answer()
        return self._placeholders.answer(pid, request)

    def _observe(self) -> None:
        # A script's exit is judged by how its programs have ended. So read its exit code first,
        # but tell the state machine last.
        code = self.processes[0].exit_code()
        self._observe_members()
        self._observe_early_ranks()
        self._observe_placeholders()
        for pid, exited in self._placeholders.waiting().items():
            has_error = os.path.isfile(self._error_file)
            own = exited.code or self._ignored_kill(pid)
            self._apply(ev.ProgramExited(pid, own, exited.is_wanted, has_error))
        self._observe_command(self._ignored_kill(0) if code == 0 else code)

    def _ignored_kill(self, placeholder: int) -> int:
        """Return the exit code of a killed rank whose parent has gone on as if it had finished.

        Many scripts only `join` their ranks. Returns 0 unless a peer has failed for the loss of
        that rank, because a parent may also kill all its ranks on purpose.
        """
        state = self.links.state
        if not state.runs.unfinished or state.is_stopping or state.pause:
            return 0
        members = state.command.members
        own = {pid for pid, member in members.items() if member.placeholder == placeholder}
        ends = [end for end in self.links.attempt.ends if end.pid in own]
        if not any(end.is_hearsay for end in ends):
            return 0
        killed = (end for end in ends if not end.report and end.code <= 0)
        return next((end.code or -signal.SIGKILL for end in killed), 0)

    def _observe_holding(self) -> None:
        """Catch up on what has happened between two rounds, while programs are held.

        The exits of programs wait for the next round, in which they count as failures.
        """
        if self._command.round is Round.HOLDING:
            self._observe_members()
            self._observe_placeholders()
            self._observe_command(self.processes[0].exit_code())

    def _observe_members(self) -> None:
        for pid in self._exits.collect(lambda: self._command.living_members, self._note_lost_ranks):
            staged = self.links.stages.get(pid)
            if staged is not None and staged.stage == "exit":
                self._apply(ev.MemberExited(pid, staged.exit_code))
            else:
                self._apply(ev.MemberExited(pid))

    def _note_lost_ranks(self, pidfds: Mapping[int, int]) -> None:
        """Record the first ranks that exit with a failure. Their parent then ends the others.

        `pidfds` has the processes that have just exited, in that order.
        """
        links, lost = self.links, []
        if any(end.pid in links.ranks and end.pid not in self._exits for end in links.attempt.ends):
            return
        for pid in filter(links.ranks.__contains__, pidfds):
            code = exiting_code(pid)
            code = reaped_code(pidfds[pid]) if code is None else code
            staged = links.stages.get(pid)
            if code or (code is None and staged is not None and staged.stage == "loop"):
                lost.append(RankEnd(pid, links.ranks[pid], code=code or 0))
        # Of exits that are seen together, the parent has probably caused those by SIGTERM.
        first = [end for end in lost if end.code not in (-signal.SIGTERM, 128 + signal.SIGTERM)]
        for end in sorted(first or lost, key=lambda end: end.code >= 0):
            links.note_exit(end)

    def _observe_early_ranks(self) -> None:
        """Kill a program whose ranks wait for a killed one. It then restarts as after any kill."""
        state = self.links.state
        for lost in self._early_ranks.awaited(state.command.members):
            if state.is_stopping or state.pause:
                return
            self.links.note_exit(RankEnd(lost.pid, lost.began.rank, code=lost.code))
            if placeholder := lost.began.placeholder:
                self.leftovers.add(end_strays(self._mark, (), self._clock, below=placeholder))
            else:
                self._apply(ev.TimedOut(lost.code))

    def _observe_placeholders(self) -> None:
        for pid in self._command.programs:
            if not is_alive(pid):
                self._apply(ev.PlaceholderDied(pid))

    def _observe_command(self, code: int | None) -> None:
        if code is None:
            return
        self._apply(ev.CommandExited(code))
        command = self._command
        if command.stage is not Stage.LINGERING:
            return
        now_s = self._clock.monotonic()
        if command.is_training or self._idle_since_s is None:
            self._idle_since_s = now_s
        if not command.is_training and not self._background.may_train(
            command.pid, self._helpers, now_s - self._idle_since_s, has_set_up=command.is_setting_up
        ):
            self._apply(ev.BackgroundIdle())

    # Actions

    def _apply(self, event: ev.Event) -> None:
        """Apply an event, and carry out its actions and those of the messages before it."""
        self.links.apply(event)
        for action in self.links.take_actions():
            self._act(action)
        end = self._command.end
        if end is not None and not self.codes:
            self.codes[0] = end.code
            self.left_early = [0] if end.is_early else []
            self._output.ended(0, self.failures.get(0, 0))

    def _act(self, action: ev.Action) -> None:
        match action:
            case ev.StartCommand():
                self._start_command()
            case ev.RestartProgram(pid, is_preparation):
                self._service.restart(pid)
                first = dict(whole_environment()) | self._envs[0]
                ours = self._variables(self.assignment, 0)
                self._placeholders.restart(pid, ours, first, is_preparation=is_preparation)
            case ev.ReleaseProgram(pid, ending, is_trainer):
                if is_trainer:
                    self._background.training_ended(pid, self._command.pid)
                self._placeholders.release(pid, ending)
            case ev.KillPrograms(pids):
                self._kill_programs(pids)
            case ev.Signal(pid, sig) if pid == self._command.pid:
                self.processes[0].send(signal.Signals(sig))
            case ev.Signal(pid, sig):
                self._exits.send(pid, signal.Signals(sig))
            case ev.KillCommand():
                super().kill()
            case ev.EndCommand():
                super().stop()
            case ev.EndStrays(sockets):
                for path in sockets:
                    self._end_workers_of(path)
                super().end_strays()
            case ev.SpareBackground():
                self.processes[0].is_spared = True
            case ev.StandDown() if self._has_helpers:
                self._has_helpers = False
                self.close_helpers()
            case ev.ForgetError():
                self.links.attempt.ends = []
                for path in (self._error_file, self._error_file + OUTPUT_SUFFIX):
                    if os.path.isfile(path):
                        with contextlib.suppress(OSError):
                            os.unlink(path)
            case ev.Say(text):
                self._say(text)

    def _start_command(self) -> None:
        self._background = Background(self._mark)
        self._idle_since_s = None
        self._service.restart(0)
        super().start(self.assignment)
        self.links.apply(ev.CommandStarted(self.processes[0].pid))

    def _kill_programs(self, pids: Sequence[int]) -> None:
        """Kill what runs below these placeholders, and wait until each asks for its next order.

        If a placeholder does not ask in time, the whole command is killed.
        """
        for pid in pids:
            self.leftovers.add(end_strays(self._mark, (), self._clock, below=pid))
            deadline_s = self._clock.monotonic() + GONE_WITHIN_S
            while pid not in self._placeholders.waiting() and is_alive(pid):
                if self._clock.monotonic() > deadline_s:
                    self.links.apply(ev.Killing())
                    break
                self._clock.sleep(PROCESS_POLL_S)
        # The children of a dead program are no longer below its placeholder.
        members = group_members({self._command.pid})
        self.leftovers.add(pid for pid in members if exiting_code(pid))

    def _end_workers_of(self, socket: str) -> None:
        mark = f"{LAUNCH_FILE}={socket}"
        fds = [fd for _, fd in processes_with(mark)]
        wait_for_exits(fds, self._grace_s, self._clock)
        for fd in fds:
            os.close(fd)
        self.leftovers.add(end_strays(mark, (), self._clock))
        if os.path.basename(folder := os.path.dirname(socket)).startswith(SCRATCH_PREFIX):
            shutil.rmtree(folder, ignore_errors=True)

    @property
    def _error_file(self) -> str:
        return self.logs.files.error_files.get(0, "")

    def _argv(self, local: int) -> tuple[str, ...]:
        """Substitute nothing: `$$` and `${local_rank}` belong to a shell or a launcher inside the
        command.
        """
        return self.setup.argv

    def _variables(self, assignment: Assignment, local: int) -> dict[str, str]:
        """Leave out the rank and the addresses.

        Trainers would take them for a distributed job, and start no ranks of their own.
        """
        return self._exported | {ATTEMPT_VARIABLE: str(assignment.round)}
