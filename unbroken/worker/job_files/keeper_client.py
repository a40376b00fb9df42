"""Tell the launcher where a training is, so that its `FileKeeper` knows when to repair files.

The requests do not go through `LaunchRecord.call`: the launcher's backup must end even if an error
has turned the record off.
"""

from __future__ import annotations

import contextlib
import os

from unbroken.core.errors import Refused
from unbroken.worker.attached_link import Answer, Request, Resumed, RunFinished, RunOpened
from unbroken.worker.job_files.process import JobFiles


class KeeperClient:
    """The requests of one rank in one training. Rank 0 sends most of them.

    Args:
        files: The process's `JobFiles`.
        number: The training's number in the command.
        step: The step to which the training was restored.
        rank: This process's rank.
    """

    def __init__(self, files: JobFiles, number: int, step: int, rank: int) -> None:
        self._files = files
        self._record = files.record
        self._number = number
        self._step = step
        self._rank = rank
        self._is_finished = False
        self._has_resumed = False

    def opened(self, *, is_new: bool, has_one_node: bool) -> None:
        """Report that the run is open. The launcher puts back the files that the restore needs.

        Call before a collective, after which the other ranks see those files too.
        """
        record, files = self._record, self._files
        if self._rank:
            return
        request = RunOpened(
            self._number,
            self._step,
            record.is_changed,
            is_repeat=files.is_replaying or not is_new,
            has_one_node=has_one_node,
            folder=os.getcwd(),
        )
        answer = self._ask(request)
        self._is_finished = answer.is_finished
        record.call(files.show_versions, answer.versions)

    def resumed(self) -> None:
        """Have the launcher settle its backup. Call after the last code that a restart repeats.

        Nothing happens in a training that had finished, because the code after it is repeated too.
        """
        record, files = self._record, self._files
        is_last = files.resumes_outputs or not files.is_replaying
        if is_last and not (self._rank or self._is_finished or self._has_resumed):
            if files.is_replaying:
                record.call(files.put_results_back)
            self._resume(is_changed=record.is_changed)

    def reached(self, step: int) -> None:
        """Call at each snapshot. After a new step, the backup is settled if `resumed` has not done
        it.

        That happens on the node of another rank, and in a finished run that was given more steps.
        """
        if step > self._step and not self._has_resumed:
            self._resume(is_changed=True)

    def finished(self, step: int) -> None:
        """Report the training's end, so that the launcher backs up its outputs."""
        if not self._rank:
            self._ask(RunFinished(self._number, step, self._record.is_changed))

    def _resume(self, *, is_changed: bool) -> None:
        self._has_resumed = True
        self._record.call(self._files.show_versions, {})
        self._ask(Resumed(self._number, self._step, is_changed))

    def _ask(self, request: Request) -> Answer:
        """Send a request and wait. Raises Refused if the launcher has found a file that is lost."""
        answer = self._record.process.ask(request)
        if answer.refusal:
            raise Refused(answer.refusal)
        # The launcher has put old rows in front of these logs, so our offsets are too small.
        for name in os.listdir("/proc/self/fd") if answer.joined else ():
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/self/fd/{name}") in answer.joined:
                    os.lseek(int(name), 0, os.SEEK_END)
        return answer
