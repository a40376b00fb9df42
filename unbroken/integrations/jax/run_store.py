"""The `Store` of a followed JAX run.

Besides checkpoints, it journals every step, so that the run can be certified.
"""

from __future__ import annotations

import math
import os
import warnings
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from types import MappingProxyType
from typing import Any

import jax
from msgspec import structs

from unbroken.checkpoint import reader
from unbroken.checkpoint.committer import LiveJournal
from unbroken.checkpoint.store import Store
from unbroken.checkpoint.writer import CheckpointWriter, save_failed
from unbroken.core.codec import metrics
from unbroken.core.codec.losses import loss_bits
from unbroken.core.errors import (
    EnvironmentChanged,
    GaveUp,
    NoCheckpoint,
    Refused,
    SaveWarning,
    UnbrokenError,
)
from unbroken.core.journal.events import (
    CLOSED,
    CONTINUED,
    METRICS,
    ONCE,
    START,
    UNPROTECTED,
)
from unbroken.core.journal.inexact import Finding
from unbroken.core.journal.once import OnceKeys
from unbroken.core.journal.records import CommitEntry, EventRecord, StepRecord
from unbroken.core.limits import PERSIST_TIMEOUT_S
from unbroken.core.log import logger
from unbroken.core.ports import SystemClock, Tier
from unbroken.core.protocol import unprotected
from unbroken.core.protocol.unprotected import Unprotected
from unbroken.core.scheduler.scheduler_job import job_facts
from unbroken.integrations.jax.flatten import environment
from unbroken.integrations.jax.pytrees import Pytrees
from unbroken.state.jax_pieces import MARKER
from unbroken.store.logs.journal import read_journal
from unbroken.store.logs.log import reach
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import is_object

_FLUSH_S = 1.0
"""The journal in a folder is flushed this often, and before each commit.

In a bucket, only before each commit.
"""


class _JournalledPytrees(Pytrees):
    """A `Pytrees` that writes the loop's journal records before each checkpoint.

    The loop appends to `waiting`; the background thread does the rest.
    """

    def __init__(self, tier: Tier, lineage: str) -> None:
        super().__init__(tier, lineage, alone=False)
        self.waiting: deque[StepRecord | EventRecord] = deque()
        self.journal: LiveJournal | None = None
        self._uncommitted: deque[StepRecord | EventRecord] = deque()

    def flush(self, saving: CheckpointWriter) -> None:
        """Make the waiting records durable.

        If that fails, the next save writes them again, or reports the error.
        """
        try:
            if self.journal is not None:
                self._append(self.journal)
                self.journal.sync()
        except (UnbrokenError, OSError):
            self.journal = None
            saving.give_up()

    def _before_save(self, saving: CheckpointWriter, step: int) -> None:
        last = saving.last
        covered = 0 if last is None else last.step
        self._uncommitted = deque(record for record in self._uncommitted if record.step > covered)
        journal = saving.prepare(
            step, None, "" if last is None else last.state_root, self.processes.count
        )
        # A failure has ended the generation, so the new one repeats the steps since the checkpoint.
        if journal is not self.journal:
            self.waiting.extendleft(reversed(self._uncommitted))
            num_steps = sum(isinstance(record, StepRecord) for record in self._uncommitted)
            self.journal = journal
            self._uncommitted = deque()
            journal.add([CONTINUED.record(covered, {"steps": num_steps})])
        self._append(journal)

    def _append(self, journal: LiveJournal) -> None:
        generation = journal.generation
        for _ in range(len(self.waiting)):
            record = self.waiting.popleft()
            if isinstance(record, StepRecord):
                record = structs.replace(
                    record, clock=((generation.number, record.step, generation.world_size),)
                )
            self._uncommitted.append(record)
            journal.add([record])


class RunStore(Store):
    """A Store in which all processes always take part, and for which a failed save is a warning
    until the run ends.
    """

    _kind = "jax"
    _facts = MappingProxyType(
        {"loop": "foreign", "units": 1, "data": {"kind": "foreign", "ids": "content"}}
    )

    def __init__(
        self, url: str | os.PathLike[str], *, if_unprotected: str = "continue", **options: Any
    ) -> None:
        super().__init__(url, **options)
        self._if_unprotected = if_unprotected
        self.pytrees = _JournalledPytrees(self._tier, self._lineage)
        self._clock = SystemClock()
        self._once: OnceKeys | None = None
        self._next_flush_s = math.inf if is_object(self._place) else 0.0

    def start(
        self, template: Any, init: Callable[[], Any] | None, resume: str, began_s: float
    ) -> tuple[Any, int]:
        """Take the folder, restore its newest state or save the initial one, and open a generation.

        Returns the state and its step.
        """
        processes = self.pytrees.processes
        is_resumed = processes.decide(
            lambda: None, type(None), lambda _: self._take_folder(resume), bool
        )
        met_s = self._clock.monotonic()
        state = (
            processes.together(lambda: template if init is None else init())
            if not is_resumed
            else self.load(into=template)
        )
        base = self._loaded
        self._loaded = None
        step = 0 if base is None else base.step
        processes.together(lambda: self._begin(base, state))
        moments = {"process": began_s, "rendezvous": met_s, "align": self._clock.monotonic()}
        facts = {"source": "disk" if is_resumed else "fresh", "attempt": 0, **job_facts()}
        self.record(START.record(step, facts, at=moments))
        if not is_resumed:
            # A restart must not depend on the script drawing the same initial weights.
            self.save(0, state)
        elif self.pytrees.is_leader:
            logger.info(
                f"{self._place}: resumed from step {step} in {moments['align'] - began_s:.1f} s"
            )
        return state, step

    def record(self, record: StepRecord | EventRecord) -> None:
        """Journal a record in the background. Does nothing except on process 0."""
        if self._saving is not None:
            self.pytrees.waiting.append(record)
            if (now_s := self._clock.monotonic()) >= self._next_flush_s and not self._in_flight:
                self._next_flush_s = now_s + _FLUSH_S
                self._flush()

    def record_step(
        self,
        step: int,
        loss: float | None,
        digest: str,
        samples: int,
        logged: Mapping[str, metrics.Value],
    ) -> None:
        """Journal a step and its metrics."""
        bits, units = loss_bits(loss), (digest,) if digest else ()
        self.record(
            StepRecord(
                step=step,
                units=units,
                num_samples=samples,
                loss=bits,
                clock=(),
                time_s=self._clock.monotonic(),
            )
        )
        if logged:
            self.record(METRICS.record(step, metrics.encode(logged)))

    def once(self, key: str, step: int) -> bool:
        """Return True on process 0 if the key is new.

        It counts as used from the checkpoint of `step` on.
        """
        if self._saving is None:
            return False
        if self._once is None:  # only a script that uses keys pays for reading the journals
            self._once = OnceKeys(_used_keys(Repository.open(self._tier, self._lineage)))
        if not self._once.first(key):
            return False
        self.record(ONCE.record(step, {"key": key}))
        return True

    def wait_for(self, step: int) -> None:
        """Wait for the checkpoint of `step`. Raises SaveFailed if it is not durable."""
        self._background.join(PERSIST_TIMEOUT_S)
        if self._failures and self._failures[-1][0] == step:
            super()._raise_failures()

    def finish(self, step: int) -> None:
        """Wait for the checkpoint of `step` as `wait_for` does, and journal the end of the run."""
        self.wait_for(step)
        self.record(CLOSED.record(step, {}, at={"end": self._clock.monotonic()}))

    def close(self) -> None:
        """Flush the journal, wait for pending saves and release the folder."""
        if not self._is_closed:
            self._flush()
        super().close()

    def _flush(self) -> None:
        if (saving := self._saving) is not None:
            self._background.submit(lambda: self.pytrees.flush(saving))

    def _pytrees_for(self, state: Any) -> Pytrees:
        return self.pytrees

    def _raise_failures(self) -> None:
        """Warn of failed saves.

        Process 0 also journals that the run is not protected (I21), and raises GaveUp if asked to.
        """
        while self._failures:
            step, cause = self._failures.pop(0)
            text = str(save_failed(step, cause))
            last = self._saving and self._saving.last
            since = last.step if last else -1
            if self._saving is not None and since < step:  # a later save may have succeeded already
                problem = Unprotected(
                    since=max(since, 0), step=step, reason=text, remedy=unprotected.STORAGE
                )
                self.pytrees.waiting.append(UNPROTECTED.record(step, structs.asdict(problem)))
                text = str(problem)
                if self._if_unprotected == "stop":
                    raise GaveUp(text) from cause
            warnings.warn(f"{text}; training continues", SaveWarning, stacklevel=2)

    def _take_folder(self, resume: str) -> bool:
        """Take the lease. Returns True if there is a checkpoint to resume from."""
        if resume == "never" and Repository.exists(self._tier):
            raise Refused(
                f'resume="never", but a run exists in {self._place}: choose another folder, or '
                'resume="auto"'
            )
        if resume == "must" and self.latest() is None:
            raise NoCheckpoint(
                f'resume="must", but {self._place} has no checkpoint: is this the right folder, '
                "and is it mounted?"
            )
        self._open(0)
        return self.latest() is not None

    def _begin(self, base: CommitEntry | None, state: Any) -> None:
        """Open a generation that continues from `base`, and record whether the environment has
        changed since then.
        """
        if (saving := self._saving) is None:
            return
        step, root = (0, "") if base is None else (base.step, base.state_root)
        self.pytrees.journal = saving.prepare(step, base, root, self.pytrees.processes.count)
        now = environment(jax.tree_util.tree_leaves(state))
        before = (
            now
            if base is None
            else bytes(reader.open_checked(saving.repository, base).get(MARKER)).decode()
        )
        if before != now:
            reason = f"step {step} was computed with {before}, and continues with {now}"
            # Other devices add in another order. Another version of JAX may compute the same bits.
            has_same_devices = before.partition(" on ")[2] == now.partition(" on ")[2]
            finding = Finding.suspected(reason) if has_same_devices else Finding.changed(reason)
            record = finding.record(step)
            warnings.warn(record.facts["reason"], EnvironmentChanged, stacklevel=2)
            self.record(record)


def _used_keys(repository: Repository) -> Iterator[str]:
    """Yield the keys of `once` that the surviving lineage has journalled."""
    state = repository.log.state
    last_steps = reach(state)
    for generation in state.generations:
        for line in read_journal(
            repository.tier, repository.lineage, generation.number, generation.nonce
        ):
            record = line.record
            if (
                isinstance(record, EventRecord)
                and record.name == ONCE.name
                and record.step <= last_steps.get(generation.number, -1)
            ):
                yield str(record.facts["key"])
