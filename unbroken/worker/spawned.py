"""Support a script that starts its own ranks with `multiprocessing`, as
`torch.multiprocessing.spawn` does.

The launcher sees one worker, and kills its descendants with it. Four things would still go wrong:

- The ranks inherit TORCHELASTIC_USE_AGENT_STORE, so none of them would open the port that the
  script has chosen.
- A stop signal would end the parent, and with it the ranks, before they have saved their step.
- A rank would not know the settings that its parent has read, and so miss an edit of them.
- A failure would be reported as the parent's, without the rank and its error.
"""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
import sys
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from multiprocessing.connection import wait
from multiprocessing.process import BaseProcess
from types import FrameType
from typing import Any, cast

from unbroken.core.host.os import HANG_EXIT_CODE
from unbroken.core.launch.attachment import ATTACHMENT, attachment_in_force, path_with_bootstrap
from unbroken.core.ports import environment, stop_signals, temporary_environment
from unbroken.core.restarts.failures import FINAL_EXIT_CODES
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker import recording
from unbroken.worker.attached_link import RankBegan, ask
from unbroken.worker.exits import report_error, report_exit, uncatchable
from unbroken.worker.link import RankExited, tell
from unbroken.worker.rank_errors import group_rank, note_rank, tell_last_error
from unbroken.worker.record.current import launch_record
from unbroken.worker.record.reads import Reads
from unbroken.worker.restarting import exit_without_unwinding

_USE_AGENT_STORE = "TORCHELASTIC_USE_AGENT_STORE"


def support_spawned_ranks() -> None:
    """Wrap the start of this process's children. Call before the script can change MASTER_PORT."""
    # A hot standby would wait at a lookup in `os.environ`, because it does not know its port yet.
    # `os.environb` is not observed.
    has_store = os.environb.get(_USE_AGENT_STORE.encode()) == b"True"
    launchers_port = os.environb.get(b"MASTER_PORT", b"").decode() if has_store else ""
    # Such a command gets signals from the launcher, but no store.
    is_attached = bool(os.environb.get(ATTACHMENT.encode()))
    if not launchers_port and not is_attached:
        return
    start = BaseProcess.start
    ranks: list[BaseProcess] = []
    num_spawns: Counter[int] = Counter()

    def start_child(process: Any) -> None:
        target = process._target
        is_rank = getattr(target, "__module__", "") == "torch.multiprocessing.spawn"
        # Loader workers and pools are daemons.
        if target is not None and (is_rank or not process.daemon):
            child = _Child(target, launchers_port, is_rank, is_helper=group_rank() is not None)
            record = launch_record()
            child.may_become_rank = not (child.is_helper or record is None or record.section)
            if is_rank or child.may_become_rank:
                child.parent_reads = ((record and record.call(record.reads)) or Reads()).packed()
            Patch(declared.SPAWNED_RANKS, process, _target=child)
        if is_rank:
            process._target.num_spawns = num_spawns[process._args[1]]
            num_spawns[process._args[1]] += 1
        with _hooks_for(process):
            start(process)
        if is_rank:
            ranks.append(process)
            _forward_stop_signals(ranks)
            if len(ranks) == 1:
                _fail_with_ranks(sys.modules["torch.multiprocessing.spawn"], is_attached)

    Patch(declared.SPAWNED_RANKS, BaseProcess, start=start_child)


@contextlib.contextmanager
def _hooks_for(process: Any) -> Iterator[None]:
    """Make a child that is not forked load our hooks.

    A new interpreter imports the script again, and must get the recorded code too.
    """
    record = launch_record()
    if record is None or (process._start_method or multiprocessing.get_start_method()) == "fork":
        yield
        return
    with (
        temporary_environment("PYTHONPATH", path_with_bootstrap()),
        temporary_environment(recording.PARENT_RECORDS, str(record.process.private.parent)),
    ):
        yield


@dataclass
class _Child:
    """The target of a child process.

    It is a class so that `multiprocessing` can send it to a new interpreter.

    Attributes:
        is_rank: `torch.multiprocessing.spawn` has started it.
        is_helper: Its parent is a rank. That rank may outlive its error, so it reports none.
        may_become_rank: Its parent has not begun to train, as with the bare `Process` of PyTorch's
            tutorial.
    """

    target: Callable[..., Any]
    launchers_port: str
    is_rank: bool = False
    is_helper: bool = False
    may_become_rank: bool = False
    num_spawns: int = 0
    parent_reads: bytes = b""

    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        for number in stop_signals():  # a forked child has inherited its parent's handlers
            if getattr(signal.getsignal(number), "func", None) is _stop_ranks:
                signal.signal(number, signal.SIG_DFL)
        rendezvous: Any = sys.modules.get("torch.distributed.rendezvous")
        if rendezvous is not None:
            Patch(
                declared.SPAWNED_RANKS,
                rendezvous,
                _create_c10d_store=partial(self._create_store, rendezvous._create_c10d_store),
            )
        if self.is_rank:
            self._begin_record(args[1])
        elif self.may_become_rank:
            self._wait_for_rank()
        if self.is_helper:
            return self.target(*args, **kwargs)
        if self.is_rank:
            note_rank(args[1])
        try:
            return self.target(*args, **kwargs)
        except (Exception, SystemExit) as end:
            # `torch.multiprocessing.spawn` catches the error, and exits with 1.
            error = end.__context__ if isinstance(end, SystemExit) and end.code else end
            if isinstance(error, Exception):
                if (rank := group_rank()) is not None:
                    note_rank(rank)
                tell_last_error(error)
            raise

    def _begin_record(self, rank: int) -> None:
        recording.begin(
            sys.argv, spawned_rank=rank, num_spawns=self.num_spawns, is_late=not self.is_rank
        )
        if (record := launch_record()) is not None:
            record.parent_reads = Reads.unpacked(self.parent_reads)

    def _wait_for_rank(self) -> None:
        """Begin the record when this process sets RANK, or joins others in a process group."""
        putenv = os.putenv

        def become(rank: int) -> None:
            if self.may_become_rank:
                self.may_become_rank = False
                self._begin_record(rank)
                if (attachment := attachment_in_force()) and not attachment.is_rank:
                    ask(attachment.link, RankBegan(rank, os.path.basename(sys.argv[0])))

        def put(name: Any, value: Any) -> None:
            putenv(name, value)
            if os.fsdecode(name) == "RANK" and value.isdigit():
                become(int(value))

        Patch(declared.SPAWNED_RANKS, os, putenv=put)
        c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
        if c10d is not None:
            update = c10d._update_default_pg

            def join(group: Any) -> None:
                update(group)
                if group is not None and group.size() > 1:
                    become(group.rank())

            Patch(declared.SPAWNED_RANKS, c10d, _update_default_pg=join)

    def _create_store(
        self, create: Callable[..., Any], hostname: str, port: int, *args: Any, **kwargs: Any
    ) -> Any:
        """Use the launcher's store only if the script asks for its port.

        On any other port, rank 0 hosts the store.
        """
        with temporary_environment(_USE_AGENT_STORE, str(str(port) == self.launchers_port)):
            return create(hostname, port, *args, **kwargs)


def _fail_with_ranks(spawn: Any, is_attached: bool) -> None:
    """Report the loss of a rank.

    An attached script must not catch it, because it would then not be restarted.
    """
    join = spawn.ProcessContext.join

    def join_or_exit(
        context: Any, timeout: float | None = None, grace_period: float | None = None
    ) -> Any:
        if (killed := _wait_for_killed_rank(context, timeout)) is not None:
            _tell_exit(killed)
            # By default, torch sends SIGTERM and waits 30 s. Our handler would use them up, because
            # it waits for the end of a step, and a collective of NCCL waits for the dead rank.
            grace_period = grace_period or 0
        try:
            return join(context, 0, grace_period)
        except spawn.ProcessExitedException as error:
            if killed is None:
                _tell_exit(RankExited(error.error_index, error.exit_code, error.error_pid))
            if not is_attached:
                raise
            # The script may catch a rank's own `sys.exit(n)`. Our exits leave an error file.
            is_request = os.path.isfile(environment("TORCHELASTIC_ERROR_FILE"))
            if error.exit_code > 0 and error.exit_code != HANG_EXIT_CODE and not is_request:
                raise
            if error.exit_code in FINAL_EXIT_CODES:  # the rank has given its reason
                exit_without_unwinding(report_exit(error.exit_code))
            report_error(error)
            exit_without_unwinding(report_exit(1))

    Patch(declared.SPAWNED_RANKS, spawn.ProcessContext, join=join_or_exit)


def _wait_for_killed_rank(context: Any, timeout: float | None) -> RankExited | None:
    """Wait until any rank exits, and return one that a signal has killed, or None.

    A stop signal does not count, because the other ranks may be saving.
    """
    ready = wait(list(context.sentinels), timeout) if context.sentinels else []
    for index in map(context.sentinels.get, ready):
        process = context.processes[index]
        process.join()
        if process.exitcode < 0 and -process.exitcode not in stop_signals():
            return RankExited(index, process.exitcode, process.pid)
    return None


def _tell_exit(end: RankExited) -> None:
    if group_rank() is None:  # the children of a rank are only its helpers
        tell(end)


def _forward_stop_signals(ranks: list[BaseProcess]) -> None:
    if threading.current_thread() is threading.main_thread():
        for number in stop_signals():
            # The script's own handler stays in charge.
            if signal.getsignal(number) == signal.SIG_DFL:
                signal.signal(number, partial(_stop_ranks, ranks))


def _stop_ranks(ranks: list[BaseProcess], number: int, _: FrameType | None) -> None:
    """Let the ranks save their step, then exit.

    The code after `spawn` is meant for a finished training.
    """
    living = [rank for rank in ranks if rank.is_alive()]
    for rank in living:
        with contextlib.suppress(ProcessLookupError):
            os.kill(cast(int, rank.pid), number)
    for rank in living:
        rank.join()  # the launcher bounds this wait with its grace period
    has_saved = bool(living) and all(rank.exitcode == 0 for rank in living)
    with uncatchable(ATTACHMENT in os.environ):
        sys.exit(0 if has_saved else 128 + number)
