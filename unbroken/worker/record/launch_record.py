"""The launch record of one process: what it replays from earlier starts, and what it adds.

Say that a set-up reads `config.yaml`, draws an unseeded split and names a folder after the time.
`LaunchRecord` loads the `History` of earlier starts, from which a restart gets the same file
(`Inputs`), the same `seed` and the same name (`Timestamps`). It writes new entries to `Storage`.

The *private* copy of the record is on this node, and the *shared* one in the run folder. A *round*
is one start of the workers, and a *launch* all rounds of one `unbroken run`.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from msgspec.structs import replace
from xxhash import xxh32_hexdigest

from unbroken.core.errors import Refused, UnbrokenError
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.options.permissions import (
    EVERYTHING,
    Permission,
    Permissions,
    allowing,
)
from unbroken.core.ports import SystemClock, unix_time
from unbroken.core.scheduler.scheduler_job import launch_of_job
from unbroken.worker.attached_link import Answer, Request
from unbroken.worker.record.entries import Closed, Input, Line, Opened, Placed, Started, is_training
from unbroken.worker.record.history import History
from unbroken.worker.record.inputs import Inputs, has_changed, installed_packages, recorded_inputs
from unbroken.worker.record.reads import Reads
from unbroken.worker.record.shell_settings import ShellSettings
from unbroken.worker.record.storage import Storage
from unbroken.worker.record.timestamps import Timestamps
from unbroken.worker.record.variables import VariableReads

T = TypeVar("T")


class Moment(NamedTuple):
    """Where a program is: its section, and the number of finished steps."""

    section: int
    step: int


DAMAGED = (
    "{damage}. Without that record, the set-up may draw other random numbers, choose other names, "
    "or destroy the job's files. Copy .launch from a backup. To train on all the same, set "
    "{allowing}"
)


@dataclass(kw_only=True)
class Process:
    """What a `LaunchRecord` needs to know about its process. `recording.py` fills it in.

    Attributes:
        private: This command's folder inside the launcher's private one.
        program: Names the script or module. A shell script may run several.
        seed: The seed for the unseeded generators, unless the run has one already.
        copy: The index of its command among the copies that a platform has started.
        directory: The folder of an existing run that the process is expected to open, or "".
        future_directory: The folder of `--attach`, if it has no run yet.
        must_find: An earlier attempt has opened that run, so its record must be readable.
        is_attached: The program knows nothing of restarts, so its outputs are recorded too.
        is_standby, is_helper: Neither a hot standby nor a child of `multiprocessing` adds to the
            record.
        allowed: What `if_changed` allows.
        launched_s: When this node's launcher began.
        slurm_job, is_requeued: A job that Slurm has requeued continues its launch, because no
            person has started it.
        has_delegated: Returns True once a child of this process has finished the training, whose
            results it may then read.
        is_training_program: Returns True once it has loaded a training loop or a trainer.
        sees_all_outputs: Repeated code finds what later code has written, as it would without us.
        shared: A folder for this command that outlives the launcher, on this host.
        ask: Reaches the launcher that keeps the job's files.
    """

    private: Path
    program: str
    arguments: Sequence[str]
    launch: str
    round: str
    rank: int
    seed: str
    copy: int | None = None
    directory: str = ""
    future_directory: str = ""
    must_find: bool = False
    is_attached: bool = False
    is_standby: bool = False
    is_helper: bool = False
    allowed: Permissions = frozenset()
    has_other_nodes: bool = False
    launched_s: float = math.inf
    slurm_job: str = ""
    is_requeued: bool = False
    has_delegated: Callable[[], bool] = lambda: False
    is_training_program: Callable[[], bool] = lambda: False
    sees_all_outputs: bool = False
    shared: str = ""
    ask: Callable[[Request], Answer] = lambda request: Answer()

    @property
    def takes_edits(self) -> bool:
        """Whether a restart reads the code and the settings files from the disk."""
        return Permission.EDITS in self.allowed


class LaunchRecord:
    """One process's view of the launch record.

    The hooks report what the program reads, and the session reports when a run is opened and
    closed. All of them go through `call`.

    Attributes:
        section: 0 before the first training, 1 in that training, 2 after it, and so on.
        completed: Returns the number of finished steps.
        on_rank: Called when a hot standby learns its rank.
        differs: This launch has other arguments or files than the one before.
        is_changed: The launch `differs`, or this restart has taken edits. It is assumed if
            `if_changed` is "continue".
        is_other_training: The run has begun anew with other settings, or on a branch.
        parent_reads: In a spawned rank, the `reads` of the process that has started it.
    """

    def __init__(self, process: Process) -> None:
        self.process = process
        self.pid = os.getpid()
        self.section = 0
        self.has_compared = False
        self.completed: Callable[[], int] = lambda: 0
        self.on_rank: Callable[[int], None] = lambda rank: None
        self._part = OptionalPart(
            "the launch record", is_own=lambda error: not isinstance(error, Refused)
        )
        self._inside = threading.local()
        self._directory = ""
        self._has_shared_set_up = False
        self.is_other_training = False
        self.parent_reads = Reads()
        self._opened: list[str] = []

        now_s = unix_time(SystemClock())
        self.storage = Storage(process.private, process.program, process.round, process.rank)
        self.storage.is_paused = process.is_standby or process.is_helper
        self._load()
        self.seed = [process.seed, *(opened.seed for opened in self.history.entries(Opened))][-1]
        self._take_earlier_place()
        self._shell_settings = ShellSettings(process.arguments)
        self.inputs = Inputs(
            self.storage,
            self.history,
            self._shell_settings,
            takes_edits=process.takes_edits,
            started_s=process.launched_s,
        )
        self.variables = VariableReads()
        self.timestamps = Timestamps(self.storage, self.history)
        arguments = [short_digest(word) for word in process.arguments]
        self.storage.add(Started(process.launch, now_s, arguments, process.slurm_job))

    def call(self, action: Callable[..., T], /, *args: Any, **kwargs: Any) -> T | None:
        """Run our own code, which sees the real files.

        Returns None if it is running already, or if an error has turned it off.
        """
        if self._part.is_off or self.is_inside:
            return None
        self._inside.is_set = True
        try:
            return self._part.call(lambda: action(*args, **kwargs))
        finally:
            self._inside.is_set = False

    @property
    def is_inside(self) -> bool:
        return bool(getattr(self._inside, "is_set", False))

    def is_set_up(self) -> bool:
        """Return False during a training, and in a forked child."""
        return not is_training(self.section) and os.getpid() == self.pid

    @property
    def moment(self) -> Moment:
        return Moment(self.section, self.completed())

    def first_name_part(self, call: str, text: str) -> str | None:
        """Return what the first start's set-up got in place of this time or random name, if any."""
        return self.call(self.timestamps.formatted, call, text) if self.is_set_up() else None

    def reads(self) -> Reads:
        """Return the files and variables that this program has read.

        Those of its parent count too, because a parent passes its settings to a rank as arguments.
        """
        new_files = self._shell_settings.files.copy()
        own = Reads(
            held=self.inputs.held(),
            data=self.inputs.data(),
            readers=self.variables.readers.copy(),
            assigned=self.variables.assigned(),
            new_files=[Input(path, version) for path, version in new_files.items()],
            streams=self._shell_settings.streams(),
        )
        return self.parent_reads | own

    def _load(self) -> None:
        process = self.process
        lines = self.storage.read_private()
        opened_here = [line.entry.directory for line in lines if isinstance(line.entry, Opened)]
        self._read_history(next(iter(opened_here), process.directory), lines)
        history = self.history
        # This node's own copy serves the restarts of a launch.
        needs_shared = not (opened_here or self.storage.is_paused)
        is_allowed = Permission.LOST in process.allowed
        if needs_shared and not is_allowed and (damage := self.storage.damage()):
            raise Refused(DAMAGED.format(damage=damage, allowing=allowing(Permission.LOST)))

        self.has_outputs = process.is_attached and all(
            opened.has_outputs for opened in history.entries(Opened)
        )
        self._is_changed = history.is_new_launch and self._differs_from_last_launch()
        self.differs = self._is_changed
        has_edits = process.takes_edits and history.last_launch and self._differs_from_last_launch()
        self.is_changed = self._is_changed or bool(has_edits) or process.allowed == EVERYTHING

    def _take_earlier_place(self) -> None:
        """If a platform starts each rank, take the seed and rank that this copy had (`Placed`)."""
        places = {(one.copy, one.first_rank): one for one in self.history.entries(Placed)}
        if self.process.copy is None or not self.history.last_launch:
            return
        if (place := places.get((self.process.copy, self.process.rank))) is not None:
            self.seed = place.seed
            if place.rank != self.storage.rank:
                self.storage.rank = place.rank
                self._load()

    def _read_history(self, directory: str, private: list[Line]) -> None:
        shared = []
        if directory or self._may_move_before_run:
            self.storage.use_run(directory or self.process.future_directory)
            self._directory = directory
            with (
                contextlib.nullcontext()
                if self.process.must_find and not private
                else contextlib.suppress(UnbrokenError, OSError)
            ):
                shared = self.storage.read_shared()
        in_private = {(line.round, line.rank) for line in private}
        lines = private + [line for line in shared if (line.round, line.rank) not in in_private]
        # A requeued job continues the first launch of its Slurm job.
        if self.process.is_requeued and self.process.is_attached:
            starts = [
                line.entry
                for line in lines
                if isinstance(line.entry, Started)
                and line.entry.slurm_job == self.process.slurm_job
            ]
            self.process.launch = starts[0].launch if starts else self.process.launch
        if not directory:  # a person's launch repeats no set-up that has never trained
            starts_by_round = {
                one.round: one.entry for one in lines if isinstance(one.entry, Started)
            }
            lines = [
                line
                for line in lines
                if (line.round, line.rank) in in_private
                or getattr(starts_by_round.get(line.round), "launch", "") == self.process.launch
            ]
        self.history = History(
            lines, self.process.launch, "" if self.storage.is_paused else self.storage.round
        )

    @property
    def _may_move_before_run(self) -> bool:
        """True if no run exists yet, and another launcher may continue this launch."""
        process = self.process
        may_move = process.slurm_job or process.has_other_nodes or launch_of_job()
        return bool(process.future_directory and may_move)

    def share_set_up(self) -> None:
        """Let a requeued job find the record, although the run does not exist yet.

        Call when the first set-up has named a folder after the time, or has numbered it.
        """
        if self._may_move_before_run and not self._has_shared_set_up:
            self._has_shared_set_up = self.process.is_training_program()
            if self._has_shared_set_up and not self.storage.rank:
                self.storage.share(needs_run=False)

    def _differs_from_last_launch(self) -> bool:
        history = self.history
        started = next(history.entries(Started, launch=history.last_launch))
        if started.arguments != [short_digest(word) for word in self.process.arguments]:
            return True
        inputs = recorded_inputs(history, history.last_launch, 0)
        return any(entry.is_held and has_changed(entry) for entry in inputs.values())

    def promoted(self, round_: str, rank: int) -> None:
        """Make a hot standby's record that of a worker.

        The job has written more since the standby began.
        """
        self.storage.round = round_
        self.storage.rank = rank
        self.on_rank(rank)
        self.storage.is_paused = False
        self.process.is_standby = False
        self.storage.add()
        self._load()

    def joined(self, launch: str, round_: str, rank: int) -> None:
        """File this start under the job that the copies of its command have formed."""
        storage, copy = self.storage, self.process.copy
        before = storage.round, storage.rank
        if self._opened or copy is None:
            return
        if before != (round_, rank):
            own = [
                line.entry for line in storage.read_private() if (line.round, line.rank) == before
            ]
            storage.round = round_
            storage.rank = rank
            storage.add(
                *(replace(one, launch=launch) if isinstance(one, Started) else one for one in own)
            )
        storage.add(Placed(copy, self.process.rank, rank, self.seed))

    # The run

    def changes(self, directory: str) -> list[str]:
        """Describe the inputs that differ from those that the run was last trained with."""
        if self._opened:
            return []
        if not self._directory:  # only the script knew its run folder
            self._read_history(directory, self.storage.read_private())
        self.has_compared = bool(self.history.last_launch)
        return self.inputs.changes(self.history)

    def opened(
        self, directory: str, *, is_new: bool, has_outputs: bool, is_branch: bool = False
    ) -> None:
        """Begin a training. The first rank waits until other nodes can read its record."""
        if not self._opened:
            self.storage.use_run(directory)
            self.variables.close()  # the steps do not pay for it
        if directory not in self._opened:
            self._opened.append(directory)
        self.section = 2 * len(self._opened) - 1
        self.has_outputs &= has_outputs
        is_first_rank = self.storage.rank == 0
        packages = installed_packages() if is_first_rank else []
        self.storage.add(
            Opened(
                directory,
                self.section,
                self.seed,
                is_new,
                is_branch,
                self._is_changed,
                self.has_outputs,
                packages,
            )
        )
        # A run that was lost before its first checkpoint is new too, but repeats its steps.
        self.is_other_training = is_new and (is_branch or self._is_changed)
        self._is_changed = False
        if is_first_rank:
            self.storage.share()

    def closed(self, *, is_finished: bool) -> None:
        """End a training. What follows is the set-up of the next one."""
        last_step = self.completed()
        self.completed = lambda: last_step  # lets go of the run
        self.section += 1
        self.storage.add(Closed(is_finished))


def short_digest(text: str) -> str:
    """Return a digest that is too short to confirm a guess of a long secret."""
    return xxh32_hexdigest(os.fsencode(text))
