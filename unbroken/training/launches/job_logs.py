"""Save how far the job's own files had got at a snapshot, and put them back there at a resume.

A restart *cuts* (truncates) the logs to the resumed step. Until then, the restarted script is
*replaying*: it repeats code whose outputs are on the disk already.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import chain

import msgspec

from unbroken.core.errors import StepLost
from unbroken.core.host.os import look_up_again
from unbroken.core.journal.inexact import Finding
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.protocol.messages import Plan
from unbroken.training.collectives.exchange import Exchange
from unbroken.worker.job_files.current import job_files
from unbroken.worker.job_files.keeper_client import KeeperClient
from unbroken.worker.job_files.logs import Length, merged
from unbroken.worker.job_files.undo import SavedFiles


class _Saved(msgspec.Struct):
    """What `JobLogs` stores once training has changed a file. Until then it stores only lengths."""

    lengths: list[Length]
    files: SavedFiles
    temporary: list[str] = []


_DECODER: msgspec.msgpack.Decoder[list[Length] | _Saved] = msgspec.msgpack.Decoder(
    list[Length] | _Saved
)


class JobLogs:
    """The lengths of the job's own logs and the states of other files, as part of a rank's state.

    If a log had 500 bytes at the snapshot of step 10, a resume from there truncates it to 500
    bytes, so that the repeated steps are not logged twice.

    Create it on all ranks, after the restore.

    Args:
        saved: What `state` returned for the snapshot.
        keeper: The launcher's backup of the training's files, if it makes one.
        completed: Returns the number of finished steps.
    """

    def __init__(
        self,
        saved: bytes,
        plan: Plan,
        exchange: Exchange,
        keeper: KeeperClient | None,
        completed: Callable[[], int],
    ) -> None:
        self._keeper = keeper
        self._saved = saved
        self._plan = plan
        self._exchange = exchange
        self._files = files = job_files()
        self._lengths: list[Length] = []
        self._saved_files = SavedFiles()
        self._temporary: list[str] = []
        self._needs_barriers = False
        if files is not None:
            files.record.completed = completed
        if plan.source != "fresh" or plan.generation > 0:
            own = _DECODER.decode(saved) if saved else []
            if isinstance(own, _Saved):
                self._saved_files = own.files
                self._temporary = own.temporary
                own = own.lengths
            has_files = files is not None and files.has_any_to_resume
            of_ranks = exchange.share((own, has_files), tuple[list[Length], bool])
            self._lengths = merged((lengths for lengths, _ in of_ranks), own)
            # The ranks wait for each other in `resume` only if one besides rank 0 has files.
            self._needs_barriers = any(has_files for _, has_files in of_ranks[1:])

    def state(self) -> bytes:
        files = self._files
        if files is None:
            return b""
        if self._keeper is not None:
            self._keeper.reached(files.record.completed())
        if files.is_replaying:
            return self._saved
        lengths, saved, temporary = files.record.call(files.snapshot) or ([], None, [])
        if saved is not None or temporary:
            return msgspec.msgpack.encode(_Saved(lengths, saved or SavedFiles(), temporary))
        return msgspec.msgpack.encode(lengths) if lengths else b""

    def resume(self) -> None:
        """Truncate the logs to their saved lengths, after the last code that a restart repeats.

        Call on all ranks. Only the first call has an effect.
        """
        needs_barriers = self._needs_barriers
        self._needs_barriers = False
        self._before_cut()
        if needs_barriers:  # the launcher would put back a log that is cut too early
            self._exchange.share(True, bool)
        self._cut(self._lengths)
        if needs_barriers:
            self._await_cuts()

    def lost_files(self) -> Finding | None:
        """Return the finding about the training's temporary files. Call after `resume`.

        Raises:
            StepLost: A hot standby has run its set-up with other names.
        """
        files = self._files
        if files is None or self._plan.source == "fresh":
            return None
        renamed = files.record.call(files.temporary.has_other_names) or []
        if renamed and files.temporary.was_standby:
            raise StepLost(f"a hot standby cannot take over {renamed[0]}")
        lost = renamed + (files.record.call(files.temporary.resume, self._temporary) or [])
        if not lost:
            return None
        return Finding.lost(f"the training's temporary file {lost[0]} is gone")

    def _await_cuts(self) -> None:
        """Wait until all ranks have truncated their logs, and all hosts see the removed folders."""
        files = self._files
        own = [] if files is None else sorted(files.undo.removed_folders)
        removed = set(chain.from_iterable(self._exchange.share(own, list[str])))
        if not removed:
            return
        if files is not None:
            for folder in removed:
                files.record.call(look_up_again, folder)
        self._exchange.share(True, bool)

    def _before_cut(self) -> None:
        files = self._files
        if files is not None and files.is_replaying:
            files.record.call(files.logs.flush)
        if files is not None and self._keeper is not None:
            self._keeper.resumed()

    def close(self) -> None:
        """Like `resume`, for a run that was finished already.

        It uses no collective, so a log of several ranks stays as it is.
        """
        lengths = [
            msgspec.structs.replace(one, has_other_writer=True) if one.num_ranks > 1 else one
            for one in self._lengths
        ]
        self._before_cut()
        self._cut(lengths)

    def _cut(self, lengths: list[Length]) -> None:
        self._lengths = []
        files, plan = self._files, self._plan
        if files is not None and files.resumes_outputs:
            trial = trial_in_force()
            files.record.call(
                files.resume_outputs,
                lengths,
                self._saved_files,
                is_early=plan.early,
                last_step=max(plan.last_step, plan.step + 1) if trial else plan.last_step,
            )
