"""Tell the launcher where a training is, so that it can keep the job's files (I27).

This does not go through `LaunchRecord.call`: a backup must end even if the record is turned off.
"""

from __future__ import annotations

import contextlib
import os

from unbroken.core.errors import Refused
from unbroken.worker.attached_link import Answer, Request, Resumed, RunFinished, RunOpened
from unbroken.worker.job_files.process import JobFiles


class KeeperClient:
    """One rank's part in one training, which was restored to `step`."""

    def __init__(self, files: JobFiles, number: int, step: int, rank: int) -> None:
        self._files = files
        self._record = files.record
        self._number = number
        self._step = step
        self._rank = rank
        self._is_finished = False
        self._has_resumed = False

    def opened(self, *, is_new: bool, has_one_node: bool) -> None:
        """Call before a collective, after which the other ranks see the files too."""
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
        """Call after the last code that a restart repeats."""
        record, files = self._record, self._files
        is_last = files.resumes_outputs or not files.is_replaying
        if is_last and not (self._rank or self._is_finished or self._has_resumed):
            if files.is_replaying:
                record.call(files.put_results_back)
            self._resume(is_changed=record.is_changed)

    def reached(self, step: int) -> None:
        """No backup may outlast a new step: on another node, or in a run that was extended."""
        if step > self._step and not self._has_resumed:
            self._resume(is_changed=True)

    def finished(self, step: int) -> None:
        if not self._rank:
            self._ask(RunFinished(self._number, step, self._record.is_changed))

    def _resume(self, *, is_changed: bool) -> None:
        self._has_resumed = True
        self._record.call(self._files.show_versions, {})
        self._ask(Resumed(self._number, self._step, is_changed))

    def _ask(self, request: Request) -> Answer:
        answer = self._record.process.ask(request)
        if answer.refusal:
            raise Refused(answer.refusal)
        for name in os.listdir("/proc/self/fd") if answer.joined else ():
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/self/fd/{name}") in answer.joined:
                    os.lseek(int(name), 0, os.SEEK_END)
        return answer
