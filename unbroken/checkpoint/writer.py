"""Write a lineage's checkpoints without an agent, as `Store` and DCP do.

`CheckpointWriter` holds the *lease*, the lock that keeps other writers out of the folder, and runs
the `Committer` in this process. A `Store` calls `save`, and then `collect` to delete old
checkpoints. DCP's ranks write their own files, so it calls `prepare` and `commit` instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from unbroken.checkpoint.committer import Committer, LiveJournal
from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.checkpoint.protocol import Receipt, Ticket
from unbroken.checkpoint.restore_plan import PassedOver
from unbroken.compat.python import add_note
from unbroken.core.codec import metrics
from unbroken.core.codec.metrics import Value
from unbroken.core.errors import Fenced, Refused, SaveFailed
from unbroken.core.journal.events import METRICS
from unbroken.core.journal.records import (
    CommitEntry,
    Keep,
    RunFacts,
    Writer,
)
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.ports import Clock, Nonces, Tier
from unbroken.store import paths
from unbroken.store.commits.lineages import require_log
from unbroken.store.logs.lease import OWN_LEASE, WriterLease, own_writer
from unbroken.store.packs.deltas import FullEvery
from unbroken.store.packs.parts import AnyPart
from unbroken.store.repository import Part, Repository
from unbroken.store.tiers.choose import name_of
from unbroken.store.tiers.disk import DiskTier
from unbroken.store.tiers.probe import settled

_MAX_NAMED = 8

_WRITERS = {"store": "a Store", "dcp": "torch.distributed.checkpoint", "jax": "a JAX run"}


def _foreign(root: str, there: str, kind: str) -> str:
    """Explain why a folder that belongs to another kind of writer is refused."""
    if there:
        return (
            f"{root} is written by {_WRITERS.get(there, repr(there))}, not by {_WRITERS[kind]}: "
            "use another folder for it"
        )
    return (
        f"{root} holds a training run, whose history {_WRITERS[kind]} would fork: use another "
        "folder for it"
    )


def require_kind(repository: Repository, kind: str) -> None:
    """Raise Refused if the folder belongs to another kind of writer."""
    if (there := str(repository.facts.options.get("writer", ""))) != kind:
        raise Refused(_foreign(name_of(repository.tier), there, kind))


def _require_scratch(tier: Tier) -> None:
    """Raise Refused if a script under `unbroken check` would write outside its scratch folders."""
    if (trial := trial_in_force()) is not None and not name_of(tier).startswith(trial.stores):
        raise Refused(
            f"unbroken check does not let the script write to {name_of(tier)}: run this part of "
            "it separately"
        )


class DiskSaveFailed(SaveFailed, OSError):
    """A save failed with an error of the operating system, such as ENOSPC in `errno`."""

    def __str__(self) -> str:
        return str(self.strerror)


def save_failed(step: int, cause: Exception, what: str = "") -> SaveFailed:
    """Build a SaveFailed with the cause's type, message and errno.

    `what` replaces the default description.
    """
    text = f"{what or f'step {step} was not saved'}: {type(cause).__name__}: {cause}"
    link: BaseException | None = cause
    for _ in range(16):
        if isinstance(link, OSError) and link.errno is not None:
            return DiskSaveFailed(link.errno, text)
        link = link.__cause__ or link.__context__ if link is not None else None
    return SaveFailed(text)


def saves_failed(failures: Sequence[tuple[int, Exception]]) -> SaveFailed:
    """Return the first failure, with the others attached as notes."""
    (step, cause), *others = failures
    failure = save_failed(step, cause)
    for other_step, other in others:
        add_note(failure, str(save_failed(other_step, other)))
    return failure


class CheckpointWriter:
    """The writer of one lineage.

    In an object store there is no lease, and the newest generation wins.

    `notes` holds warnings for the caller to show. Set `full_every` to store deltas.
    """

    def __init__(
        self,
        repository: Repository,
        lease: WriterLease | None,
        writer: Writer,
        keep: Keep,
        *,
        clock: Clock,
        nonces: Nonces,
    ) -> None:
        self.repository = repository
        self.notes: list[str] = []
        self.full_every = FullEvery()
        self.committer = Committer(
            repository, writer, clock, lease.check if lease is not None else lambda: None
        )
        self.node = NodeWriter.of(repository)
        self._lease = lease
        self._is_released = False
        self._writer = writer
        self._keep = keep
        self._clock = clock
        self._nonces = nonces
        self._journal: LiveJournal | None = None
        self._fenced: Fenced | None = None
        if lease is not None and lease.took_over not in (None, OWN_LEASE):
            self.notes.append(
                f"{repository.facts.run_id}: took the folder over from {lease.took_over}"
            )

    @classmethod
    def open(
        cls,
        tier: Tier,
        clock: Clock,
        nonces: Nonces,
        lineage: str = paths.MAIN,
        *,
        kind: str = "store",
        facts: Mapping[str, Any] | None = None,
        keep: Keep | None = None,
    ) -> CheckpointWriter:
        """Take the lease and open the run, or create it with `facts` and the writer's `kind`.

        Raises Fenced, ForeignFolder, NewerFormat or OSError, and NoCheckpoint if the log has lost
        its commits.
        """
        _require_scratch(tier)
        Repository.exists(tier)  # raises for a foreign folder, before it gets a lock file
        if lineage != paths.MAIN:
            Repository.open(tier, lineage)  # and so does this for an unknown lineage
        writer = own_writer(clock)
        tier, note = (tier, "") if isinstance(tier, DiskTier) else settled(tier, nonces)
        lease = (
            WriterLease.acquire(tier.root, writer, lineage) if isinstance(tier, DiskTier) else None
        )
        try:
            if Repository.exists(tier):
                repository = Repository.open(tier, lineage)
                require_kind(repository, kind)
                require_log(repository.log)
            else:
                options = {"writer": kind, **(facts or {})}
                repository = Repository.create(
                    tier, RunFacts(run_id=nonces.nonce(), created=clock.utc(), options=options)
                )
        except BaseException:  # the lease must not outlive a failed open
            if lease is not None:
                lease.release()
            raise
        saving = cls(repository, lease, writer, keep or Keep(), clock=clock, nonces=nonces)
        if note:
            saving.notes.append(f"{name_of(tier)}: {note}")
        return saving

    @property
    def last(self) -> CommitEntry | None:
        """The newest visible checkpoint."""
        commits = self.repository.visible()
        return commits[-1] if commits else None

    def check(self) -> None:
        """Raise Fenced if another writer has taken over. Fencing is permanent."""
        if self._fenced is not None:
            raise Fenced(str(self._fenced))
        if self._lease is not None and not self._lease.is_held:
            raise Fenced(
                f"{self._lease.path}: another Store of this process writes this folder now: use "
                "that one"
            )

    def save(
        self,
        step: int,
        parts: Sequence[AnyPart],
        milestone: bool,
        base: CommitEntry | None,
        loaded_root: str,
        *,
        logged: Mapping[str, Value] | None = None,
        stays: Callable[[], bool] | None = None,
    ) -> None:
        """Write and commit a checkpoint. After an error, the next save opens a new generation.

        Args:
            parts: The state's pieces with their bytes.
            base: The checkpoint to roll back to first, or None to continue from the newest.
            loaded_root: The state root of what the caller has loaded, or "", for the journal.
            logged: The step's metrics.
            stays: Reports later whether `parts` are still in memory, for the next save's deltas.
        """
        try:
            journal = self.prepare(step, base, loaded_root)
            ticket = self.committer.plan(
                journal.generation, step, milestone=milestone, full_every=self.full_every
            )
            receipt = self.node.write(ticket, 0, NodeState(parts, {0: ()}), is_intact=stays)
            if logged:
                journal.add([METRICS.record(step, metrics.encode(logged))])
            self.commit(ticket, [receipt])
        except BaseException:
            # The journal's content is now unknown, so the next save must not continue it.
            self.give_up()
            raise
        if self.node.altered is not None:
            old, names = self.node.altered
            self.notes.append(
                f"the in-memory copy of step {old} was altered after it was saved "
                f"({', '.join(names[:_MAX_NAMED])}): it was read back"
            )

    def prepare(
        self, step: int, base: CommitEntry | None, loaded_root: str, world_size: int = 1
    ) -> LiveJournal:
        """Return the journal to save this step in.

        Opens a new generation after an error, a rollback or a change of world size.
        """
        if (
            base is not None
            or self._journal is None
            or self._journal.generation.world_size != world_size
        ):
            base = base or self.last
            if base is not None and base.step > step:
                raise Refused(
                    f"step {step} does not follow step {base.step}: the preceding save, which "
                    "would have rolled back, has failed"
                )
            root = base.state_root if base is not None else ""
            self._journal = self.committer.begin(
                step=base.step if base is not None else 0,
                root=root,
                source="disk" if base is not None else "fresh",
                nonce=self._nonces.nonce(),
                world_size=world_size,
                keep=self._keep,
                loaded_root=loaded_root if loaded_root == root else "",
                base=base,
            )
        return self._journal

    def commit(
        self, ticket: Ticket, receipts: Sequence[Receipt], extra: Sequence[Part] = ()
    ) -> CommitEntry:
        """Commit in the prepared generation. After Fenced, `check` fails permanently."""
        assert self._journal is not None, "nothing is prepared"
        try:
            return self.committer.commit(ticket, receipts, self._journal, extra=extra)
        except Fenced as error:
            self._fenced = error
            raise

    def give_up(self) -> None:
        """Abandon the current generation after a failure. Its uncommitted files become garbage."""
        self._journal = None

    def collect(
        self, keep: Keep | None = None, later: Callable[[Callable[[], None]], None] | None = None
    ) -> None:
        """Apply retention. A failure becomes a note, and the next collection retries.

        Expired checkpoints are withdrawn on return. If given, `later` receives the function that
        deletes their files.
        """

        def put_off(remove: Callable[[], list[str]]) -> None:
            assert later is not None
            later(lambda: self._remove(remove))

        with self._noting():
            self.repository.collect(
                keep or self._keep,
                writer=self._writer,
                clock=self._clock,
                later=None if later is None else put_off,
            )

    def _remove(self, remove: Callable[[], list[str]]) -> None:
        with self._noting():
            remove()

    @contextmanager
    def _noting(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # noqa: BLE001
            # The save has succeeded, so only warn. The next collection removes what is left.
            self.notes.append(
                f"old checkpoints could not be removed ({type(error).__name__}: {error}); the "
                "next save tries again"
            )

    def condemn(self, passed_over: Iterable[PassedOver]) -> None:
        """Mark checkpoints as damaged in the log, so that nothing builds on their chunks.

        The next save begins a new generation.

        A checkpoint that could not be read stays: a later load may find it intact.
        """
        self.repository.refresh()
        known = {(c.step, c.generation) for c in self.repository.log.state.condemned}
        for bad in passed_over:
            if bad.is_unreadable or bad.generation is None or (bad.step, bad.generation) in known:
                continue
            self.repository.condemn(
                bad.step,
                bad.generation,
                bad.objects,
                bad.reason,
                writer=self._writer,
                clock=self._clock,
            )
            self._journal = None

    def release(self) -> None:
        """Release the folder for another writer."""
        self._is_released = True
        if self._lease is not None:
            self._lease.release()

    @property
    def is_held(self) -> bool:
        """False once this process has let the folder go."""
        return not self._is_released and (self._lease is None or self._lease.is_held)
