"""Supervise the command of `unbroken run --attach` as a single worker.

The command runs without a rank, as it would in a shell. If it starts a launcher, ours runs in that
process and owns the restarts. This one then only passes on signals and reports how that launcher
ended.

If a program that trains or launches fails below a shell or a driver script, its placeholder is
*held*. The failure counts as the worker's, but `stop` and `start` act on that program alone, and
the rest of the command keeps waiting for it. Other programs fail as they would without us. The
whole command starts again only if it has no finished training, or has died in an unfinished one.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
from collections.abc import Callable, Sequence

import msgspec

from unbroken.cluster.attached.service import SCRATCH_PREFIX
from unbroken.cluster.pool.background import Background
from unbroken.cluster.pool.orphans import GONE_WITHIN_S, end_strays, wait_for_exits
from unbroken.cluster.pool.placeholders import Placeholder, Placeholders, is_restarted
from unbroken.cluster.pool.torchrun import Assignment
from unbroken.cluster.pool.workers import Process, Setup, WorkerPool, as_stop_signal
from unbroken.core.errors import Refused
from unbroken.core.host.os import (
    PROCESS_POLL_S,
    exiting_code,
    group_members,
    is_alive,
    pidfd,
    processes_with,
    signal_process,
    wait_any,
)
from unbroken.core.ports import Clock, whole_environment
from unbroken.worker.attached_link import Exited
from unbroken.worker.last_words import OUTPUT_SUFFIX
from unbroken.worker.link import ATTEMPT_VARIABLE, LAUNCH_FILE

LAUNCHER_MARGIN_S = 30.0
"""A launcher inside the command has the same grace period for its workers, and needs time
after it.
"""

UNFINISHED = "WARNING: the command has ended {script} before its training had finished"
NOT_RESTARTED = "{script} was killed. It has not begun to train, so the command gets its exit code"


class CommandPool(WorkerPool):
    """Runs a command. Its *members* are the launchers and trainers among its processes.

    Attributes:
        stand_down: Called when the command starts a launcher, to end the helper processes that the
            launcher brings itself.
        before_start: Called with the placeholder of the program that starts, or 0 for the command.
        own_code: The command's exit code, if that is no reason to start it again. It then counts as
            a worker that has succeeded.
        is_delegated: A launcher inside the command has decided how the job ends.
    """

    def __init__(
        self, setup: Setup, clock: Clock, say: Callable[[str], None], grace_s: float
    ) -> None:
        super().__init__(setup, clock, say)
        self._grace_s = grace_s
        self.stand_down: Callable[[], None] = lambda: None
        self._has_delegated = self._has_stood_down = False
        self._is_in_grace = self._is_asked_to_end = False
        self._known: set[int] = set()
        self._members: dict[int, int] = {}
        """A pidfd for each running member, by pid."""
        self.before_start: Callable[[int], None] = lambda placeholder: None
        self.own_code = 0
        self.is_delegated = False
        self._placeholders = Placeholders(self.links.answer_attached, self.links.wake)
        self.links.answer_attached = self._placeholders.answer
        self._held: dict[int, Placeholder] = {}
        self._given_up: list[Placeholder] = []
        self._is_killed = False
        self._begin_command()

    def _begin_command(self) -> None:
        self._background = Background(f"{LAUNCH_FILE}={self.links.path}")
        self._ended_s: float | None = None
        """When the command's own process, or its last training after that, was seen to end."""
        self._has_lost_training = False
        self._has_lost_program = False

    @property
    def has_ended(self) -> bool:
        """After a stop signal, the members may commit although the wrapper that has started them is
        gone.
        """
        return super().has_ended and not (self._is_in_grace and self._members)

    @property
    def can_fork(self) -> bool:
        return super().can_fork and not self._has_stood_down

    @property
    def can_stand_by(self) -> bool:
        """Only for a command that trains in its own process, and in its first training.

        A launcher inside it has its own standbys.
        """
        return (
            self.can_fork
            and self._known == {self.processes[0].pid}
            and not self.links.launch.num_trained
        )

    @property
    def has_own_ranks(self) -> bool:
        return self._placeholders.has_ranks

    @property
    def has_only_own_errors(self) -> bool:
        """Whether the programs that were given up would have failed under the plain command too."""
        return all(set(placeholder.codes) == {1} for placeholder in self._given_up)

    def start(self, assignment: Assignment) -> None:
        # A waiting shell cannot enter a working directory that was mounted again.
        can_go_on = all(map(is_alive, self._held)) and not self.links.launch.directory
        if self._held and can_go_on and self._is_command_running:
            self._start_held(assignment)
            return
        self.close()
        self._has_delegated = self._is_killed = False
        self.links.inner_paths = {}
        self.links.members = []
        self.links.placeholders = {}
        self.links.outcomes = []
        for fd in self._members.values():
            os.close(fd)
        self._known = set()
        self._members = {}
        self._placeholders.remove_dead()
        self._begin_command()
        self.before_start(0)
        super().start(assignment)

    def _start_held(self, assignment: Assignment) -> None:
        links = self.links
        self.assignment = assignment
        self.codes = {}
        self.left_early = []
        self.is_started = True
        self._remove_error_file()
        links.inner_paths = {pid: path for pid, path in links.inner_paths.items() if is_alive(pid)}
        first = dict(whole_environment()) | self._envs[0]
        held = self._held
        self._held = {}
        for pid, placeholder in held.items():
            if placeholder in self._given_up:
                links.launch.awaited = links.unfinished = ""
                self._release(pid)
                continue
            if placeholder.is_training and self._training_programs().keys() == {pid}:
                links.launch.awaited = links.launch.awaited or links.unfinished
            self.before_start(pid)
            # What the script has set for this program, such as its device, stays.
            theirs = placeholder.starting.variables
            ours = self._variables(assignment, 0)
            placeholder.answer(
                {name: value for name, value in ours.items() if theirs.get(name) == first.get(name)}
            )

    def give_up(self) -> bool:
        """Make the next `start` pass a held failure on to the parent, which may have more to do.

        Returns False if nothing waits.
        """
        failed = [placeholder for placeholder in self._held.values() if placeholder.codes]
        # The plain command has no refusals, so the script is not prepared for one.
        if any(placeholder.codes[-1] in (0, Refused.exit_code) for placeholder in failed):
            return False
        if not failed or not self._is_command_running or self.processes[0].pid in self._held:
            return False
        self._given_up += failed
        return True

    def close(self) -> None:
        """End a command that is still waiting for a held program."""
        if self._held:
            self._held = {}
            super().stop()
            self.end_strays()

    @property
    def _is_command_running(self) -> bool:
        return not self._is_killed and self._command_code() is None

    @property
    def _is_script(self) -> bool:
        """Whether the command leaves its trainings to programs that restart by themselves."""
        of_members = list(self.links.placeholders.values())
        has_own_training = not {0, self.processes[0].pid}.isdisjoint(of_members)
        return not (has_own_training or self._placeholders.has_command_stepped)

    def _command_code(self) -> int | None:
        """Return the command's exit code, once no program that it has left is going to train."""
        process = self.processes[0]
        code = process.exit_code()
        is_cut_short = self._is_killed or self._is_asked_to_end
        if code is None or code < 0 or is_cut_short or process.is_spared or not self._is_script:
            return code
        now_s = self._clock.monotonic()
        programs = list(self._placeholders.by_pid.values())
        is_training = self._training_programs() or any(one.has_stepped for one in programs)
        if is_training or self._ended_s is None:
            self._ended_s = now_s
        has_set_up = any(one.is_expected for one in programs)
        if code and not (self.links.members or has_set_up):
            return code
        waits = is_training or self._background.may_train(
            process.pid, self._helpers, now_s - self._ended_s, has_set_up=has_set_up
        )
        return None if waits else code

    def _exit_code(self, process: Process) -> int | None:
        """Return 0 for a script that is not run again, and keep its code in `own_code`."""
        code = self._command_code()
        if code is None or self._is_killed or self._is_asked_to_end:
            return code
        self._watch_programs()
        links = self.links
        has_run = bool(links.members or links.launch.runs)
        if (
            not has_run and self._has_lost_program
        ):  # it may have trained in a way that we cannot see
            return code or -signal.SIGKILL
        # A program that calls unbroken itself is no member.
        is_left = not links.members and links.unfinished
        is_unfinished = self._has_lost_training or links.launch.awaited or is_left
        has_finished = has_run and not (is_unfinished or self._training_programs())
        is_final = (self._is_script and has_finished) or (self._given_up and code > 0)
        if self._held or (self._has_delegated and not self._given_up) or not is_final:
            process.is_spared = self._is_script and not self._held and (has_finished or not code)
            return code
        process.is_spared = self._is_script
        self.own_code = code
        return 0

    def _training_programs(self) -> dict[int, Placeholder]:
        with_members = set(self.links.placeholders.values())
        known = list(self._placeholders.by_pid.items())
        return {pid: placeholder for pid, placeholder in known if pid in with_members}

    def poll(self) -> None:
        super().poll()
        self._watch_programs()

    def _watch_programs(self) -> None:
        self._watch_members()
        for placeholder in self._placeholders.remove_dead():
            self._has_lost_training |= placeholder.is_training
            if placeholder.is_training and self.living and not self._is_asked_to_end:
                self._say(UNFINISHED.format(script=placeholder.starting.argv[0]))
        for pid, placeholder in list(self._placeholders.by_pid.items()):
            if placeholder.exited is not None and pid not in self._held:
                self._program_ended(pid, placeholder, placeholder.exited)

    def _watch_members(self) -> None:
        joined = list(self.links.members)
        for pid in {pid for pid, _ in joined} - self._known:
            self._known.add(pid)
            with contextlib.suppress(ProcessLookupError):
                self._members[pid] = pidfd(pid)
        ended = wait_any(list(self._members.values()), 0)
        for pid in [pid for pid, fd in self._members.items() if fd in ended]:
            os.close(self._members.pop(pid))
        # A pool reaps its workers at once, so one may be gone before it has got a pidfd.
        for pid in self._known - self._members.keys():
            if self.links.pool_workers.pop(pid, False) and not self._is_asked_to_end:
                self._pool_worker_ended(pid)
        if not any(role == "launcher" for _, role in joined):
            return
        self._has_delegated = True
        if not self._has_stood_down:
            self._has_stood_down = True
            self.stand_down()
        # A launcher reports its outcome before it exits. A shell would go on after its death as if
        # the training had finished.
        dead = (self._known - self._members.keys()).intersection(list(self.links.inner_paths))
        is_wrapper = self.processes[0].pid not in self._known
        is_unheld = any(
            self.links.placeholders[pid] not in self._placeholders.by_pid for pid in dead
        )
        if is_unheld and is_wrapper and not self._is_asked_to_end:
            self._end_command(-signal.SIGKILL)

    def _pool_worker_ended(self, pid: int) -> None:
        """Its pool would wait for the task forever, so the command fails in its place."""
        staged = self.links.stages.get(pid)
        has_exited = staged is not None and staged.stage == "exit"
        code = staged.exit_code if staged is not None and has_exited else -signal.SIGKILL
        if code and self._is_command_running:
            self._end_command(code)

    def _program_ended(self, pid: int, placeholder: Placeholder, exited: Exited) -> None:
        links = self.links
        if self._is_restarted(pid, placeholder, exited):
            self._held[pid] = placeholder
            placeholder.codes.append(exited.code)
            if self.living:
                self.exited(0, exited.code)
            return
        if exited.code == -signal.SIGKILL and not self._is_asked_to_end:
            self._has_lost_program |= not self._members and not placeholder.codes
            self._say(NOT_RESTARTED.format(script=placeholder.starting.argv[0]))
        if placeholder.is_training and links.stops and not self._is_asked_to_end:
            stop_signal = links.stops.popitem()[1]
            if not exited.is_wanted:  # the code after a training is meant for a finished one
                links.stops[self.assignment.round] = stop_signal
                self._end_command(0)
                return
            self._say(UNFINISHED.format(script=placeholder.starting.argv[0]))
        if exited.code and not self._held:
            self._remove_error_file()
        self._release(pid)

    def _release(self, pid: int) -> None:
        placeholder = self._placeholders.by_pid.get(pid)
        if placeholder is not None and placeholder.is_expected:
            self._background.training_ended(pid, self.processes[0].pid)
        self._placeholders.release(pid)

    def _is_restarted(self, pid: int, placeholder: Placeholder, exited: Exited) -> bool:
        links = self.links
        if self._is_asked_to_end:
            return False
        members = {one: role for one, role in links.members if links.placeholders[one] == pid}
        if not members.keys().isdisjoint(list(links.inner_paths)):
            self._say("the launcher inside the command has died")
            return True
        if "launcher" in members.values() and links.outcomes and exited.code >= 0:
            return False  # it has made its own restarts
        has_not_reopened = placeholder.codes and placeholder.is_training and links.launch.awaited
        if (members and links.launch.restart) or (has_not_reopened and not exited.is_wanted):
            return True
        parent = placeholder.starting.placeholder
        return is_restarted(
            placeholder,
            exited,
            has_trained=bool(members),
            has_error=os.path.isfile(self._error_file),
            is_helper=any(links.placeholders[one] == parent for one in self._members),
        )

    def _end_command(self, code: int) -> None:
        self.kill()
        self.codes[0] = code

    @property
    def _error_file(self) -> str:
        return self.logs.files.error_files.get(0, "")

    def _remove_error_file(self) -> None:
        for path in filter(os.path.isfile, (self._error_file, self._error_file + OUTPUT_SUFFIX)):
            with contextlib.suppress(OSError):
                os.unlink(path)

    def wait(self, fds: Sequence[int], timeout_s: float) -> bool:
        watched = [*fds, *self._members.values()]
        if self._ended_s is not None:  # the command's own descriptor stays readable
            return bool(wait_any(watched, timeout_s))
        return super().wait(watched, timeout_s)

    def ask_to_end(self, sig: signal.Signals, grace_s: float) -> float:
        self._is_in_grace = self._is_asked_to_end = True
        if not self._has_delegated:
            return super().ask_to_end(sig, grace_s)
        self.send(sig)
        return grace_s + LAUNCHER_MARGIN_S

    def send(self, sig: signal.Signals) -> None:
        """Signal the members themselves, because wrappers do not.

        A wrapper is ended, so that it starts nothing more.
        """
        for pid, fd in self._members.items():
            if pid != self.processes[0].pid:
                signal_process(pid, fd, as_stop_signal(sig))
        programs = self._training_programs()
        if programs and self.links.launch.restart and not self._is_asked_to_end:
            return
        if self.processes[0].pid not in programs or not self._members:
            super().send(sig)

    def kill(self) -> None:
        self._is_in_grace = False
        self._is_killed = True
        super().kill()

    def stop(self) -> None:
        if self._is_command_running and not self._is_asked_to_end:
            # Without a failed one, they hang or another node has failed.
            self._held = self._held or self._training_programs()
        else:
            self._held = {}
        if self._held:
            self.is_started = False
            self._end_held()
            return
        is_wrapper = bool(self._known) and self.processes[0].pid not in self._known
        is_wrapper |= self.links.attempt.has_driver
        if is_wrapper and self._is_in_grace and self.codes.get(0) != -signal.SIGKILL:
            self.codes[0] = 0  # the signal has ended the wrapper, and the members have left in time
        super().stop()
        if not self._has_delegated or 0 not in self.codes:
            return
        has_failed_itself = self._is_killed and not self._is_asked_to_end
        if (self._given_up or has_failed_itself) and not self.links.inner_paths:
            return
        has_died = bool(self.links.inner_paths)
        has_left = (
            not has_died
            and self.links.outcomes
            and self.links.launch.replaces_signalled
            and msgspec.json.decode(self.links.outcomes[-1])["end_signal"]
        )
        if self._is_asked_to_end or not (has_died or has_left):
            self.is_delegated = True
            self.own_code = self.codes[0]
            self.codes[0] = 0
            return
        self.codes[0] = self.codes[0] or 1
        self._say(
            "the launcher inside the command has " + ("died" if has_died else "left after a signal")
        )

    def _end_held(self) -> None:
        """Kill what is left of the held programs, and wait until their placeholders have asked."""
        mark = f"{LAUNCH_FILE}={self.links.path}"
        for pid, placeholder in self._held.items():
            self.leftovers.add(end_strays(mark, (), self._clock, below=pid))
            deadline_s = self._clock.monotonic() + GONE_WITHIN_S
            while placeholder.exited is None and is_alive(pid) and not self._is_killed:
                self._clock.sleep(PROCESS_POLL_S)
                if self._clock.monotonic() > deadline_s:
                    self.kill()
        # The children of a dead program are no longer below its placeholder.
        members = group_members({self.processes[0].pid})
        self.leftovers.add(pid for pid in members if exiting_code(pid))

    def end_strays(self) -> None:
        """Let the workers of a dead launcher commit their step, and then remove what it
        has left.
        """
        for pid, path in list(self.links.inner_paths.items()):
            if not path or (self._held and is_alive(pid)):
                continue
            mark = f"{LAUNCH_FILE}={path}"
            fds = [fd for _, fd in processes_with(mark)]
            wait_for_exits(fds, self._grace_s, self._clock)
            for fd in fds:
                os.close(fd)
            self.leftovers.add(end_strays(mark, (), self._clock))
            if os.path.basename(folder := os.path.dirname(path)).startswith(SCRATCH_PREFIX):
                shutil.rmtree(folder, ignore_errors=True)
        if not self._held:
            super().end_strays()

    def prepare_restart(self, *, may_import: bool = True) -> None:
        """Wait until the command trains.

        Before that, it may be about to start a launcher, and its imports are not the workers'.
        """
        if self._known and not self._has_delegated and not self._training_programs():
            super().prepare_restart(may_import=may_import)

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
