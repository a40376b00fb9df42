"""`Store`: save and load checkpoints from a plain script.

It needs no launcher, agent or process group. torch is imported at the first save or load, unless
the state is a JAX pytree.
"""

from __future__ import annotations

import contextlib
import dataclasses
import importlib.util
import os
import sys
import warnings
import weakref
from collections import deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar

from unbroken.checkpoint import reader, scratch
from unbroken.checkpoint.background import Background
from unbroken.checkpoint.replication import copies_of
from unbroken.checkpoint.restore_plan import Found, PassedOver
from unbroken.checkpoint.staging import Buffers, CopyFailed, Item, Staging
from unbroken.checkpoint.writer import CheckpointWriter, save_failed, saves_failed
from unbroken.compat.python import add_note
from unbroken.core.codec.metrics import Value, checked
from unbroken.core.errors import CheckpointWarning, Refused, SaveFailed, StoreError
from unbroken.core.journal.records import MAIN_LINEAGE, CommitEntry
from unbroken.core.limits import KEEP_NEWEST, PERSIST_TIMEOUT_S
from unbroken.core.log import logger
from unbroken.core.options.intervals import Interval, parse_interval
from unbroken.core.options.values import as_int
from unbroken.core.ports import SystemClock, SystemNonces, environment
from unbroken.state.jax_pieces import MARKER, arrays_of
from unbroken.store.commits.quantise import notes_after_loading
from unbroken.store.commits.retention import rules
from unbroken.store.copies.copying import CopyInterval
from unbroken.store.packs.deltas import FullEvery
from unbroken.store.paths import check_lineage
from unbroken.store.repository import Part, Repository, naming
from unbroken.store.tiers.choose import absolute, name_of, tier_at

if TYPE_CHECKING:
    from unbroken.integrations.jax.pytrees import Pytrees

_MAX_STEP = 10**12 - 1


def _warn(notes: Iterable[str], depth: int) -> None:
    """Show notes at the user's line, `depth` calls above ours."""
    for note in notes:
        warnings.warn(note, CheckpointWarning, stacklevel=depth + 2)


@dataclasses.dataclass(slots=True, eq=False)
class _Save:
    """One save in flight. `base` is the checkpoint to roll back to first, or None."""

    step: int
    milestone: bool
    base: CommitEntry | None
    loaded_root: str
    metrics: Mapping[str, Value]
    staging: Staging
    parts: list[Part]


def _is_installed(package: str) -> bool:
    return (
        sys.modules[package] is not None
        if package in sys.modules
        else importlib.util.find_spec(package) is not None
    )


def _flatten(state: Any) -> Sequence[Item]:
    from unbroken.state import parameter_order
    from unbroken.state.tree import flatten

    return flatten(state) + parameter_order.record(state)


def _load(
    repository: Repository, commit: CommitEntry, into: Any, *, strict: bool, cast: bool
) -> Any:
    from unbroken.state import parameter_order
    from unbroken.state.tree import load_into, rebuild

    if into is None:
        return rebuild(reader.read_commit(repository, commit), adopt=True)
    # load_state_dict needs all of an object's state at once.
    held = [pointer for pointer, _ in parameter_order.objects(into)]
    pieces = reader.on_demand(repository, commit, also=parameter_order.POINTER, held=held)
    return dataclasses.replace(
        load_into(pieces, into, strict=strict, cast=cast, adopt=True), step=commit.step
    )


def _report_unseen(failures: list[tuple[int, Exception]]) -> None:
    for step, cause in failures:
        logger.warning(
            f"{save_failed(step, cause)}; reported at exit: nothing called wait() or close()"
        )


class Store:
    """Checkpoints of any state in one folder, saved in the background.

        store = unbroken.Store("checkpoints", keep=3)
        state = {"model": model, "optimizer": optimizer, "step": 0}
        if store.latest() is not None:
            store.load(into=state)
        ...
        store.save(step, state)
        store.close()

    A Store is for state that is the same on every rank: in a multi-process job save() writes on
    rank 0 only and returns at once elsewhere. One process writes a folder at a time; any number may
    read it. Use one Store from one thread.

    It also takes JAX pytrees. If their arrays span processes, all processes call save() and load(),
    and each handles its own shards.
    """

    _kind: ClassVar[str] = "store"
    _facts: ClassVar[Mapping[str, Any] | None] = None

    def __init__(
        self,
        url: str | os.PathLike[str],
        *,
        keep: int = KEEP_NEWEST,
        keep_every: int | str | None = None,
        keep_hours: int | None = None,
        keep_best: str | None = None,
        full_every: str | timedelta | None = None,
        lineage: str = MAIN_LINEAGE,
        copy_to: str | os.PathLike[str] | None = None,
        copy_every: str | timedelta | None = None,
        copy_keep: int = KEEP_NEWEST,
    ) -> None:
        """Configure the store. Nothing is created before the first save.

        Args:
            url: Folder, file:// URL or object store URL (s3://, gs://, az://). An object store has
                no lock, so a Store's first save fences the writers before it.
            keep: Number of recent checkpoints to keep, at least 1, in addition to milestones.
            keep_every: Also keep the first checkpoint at or after each multiple of, say, "1000
                steps".
            keep_hours: Also keep the last checkpoint of each of this many recent hours.
            keep_best: Also keep the best by a metric passed to `save`: "val_loss" or "accuracy max
                3".
            full_every: Store lossless deltas, with a full checkpoint at milestones and at least
                this often: "100 steps", "6h" or "100 steps or 6h". The last saved state then stays
                in memory if twice its size is free.
            lineage: Branch to use (see `Archive.branch`). If it does not exist, the first call
                raises NoCheckpoint.
            copy_to: Second location ("s3://bucket/prefix", "file:///other/disk/folder") to copy to
                in the background. The first call restores from it if it is ahead of the folder.
            copy_every: Interval between copies, such as "10m" or "100 steps".
            copy_keep: Number of recent copies to keep.

        Raises:
            ValueError: An option is invalid.
        """
        if keep is None:
            raise ValueError("keep=None: give a whole number of at least 1")
        self._keep = rules(
            {
                "keep": keep,
                "keep_every": keep_every,
                "keep_hours": keep_hours,
                "keep_best": keep_best,
            }
        )
        full = (
            Interval()
            if full_every is None
            else parse_interval(full_every, "full_every", or_both=True)
        )
        self._full_every = FullEvery(full.steps, full.seconds)
        self._given = absolute(url), check_lineage(lineage)
        place, self._lineage = scratch.redirected(url, lineage)
        self._tier = tier_at(place)
        self._place = name_of(self._tier)
        self._is_scratch = scratch.is_redirected()
        copy_to = None if self._is_scratch else copy_to
        often = Interval() if copy_every is None else parse_interval(copy_every, "copy_every")
        self._copies = copies_of(
            self._tier,
            self._lineage,
            copy_to,
            CopyInterval(often.steps, often.seconds),
            keep=as_int(copy_keep),
        )
        self._saving: CheckpointWriter | None = None
        self._background = Background()
        self._buffers = Buffers(keeps_last=full_every is not None)
        self._in_flight: deque[_Save] = deque()
        self._failures: list[tuple[int, Exception]] = []
        self._loaded: CommitEntry | None = None
        self._damaged: list[PassedOver] = []
        self._pytrees: dict[bool, Pytrees] = {}
        self._is_closed = False
        weakref.finalize(self, _report_unseen, self._failures)

    def save(
        self,
        step: int,
        state: Any,
        *,
        wait: bool = False,
        milestone: bool = False,
        metrics: Mapping[str, Any] | None = None,
    ) -> None:
        """Copy `state` in memory and write it in the background.

        The call costs one memory copy and about 3 us per value. Two saves may be in flight; a third
        waits.

        Args:
            step: Must exceed the newest saved step. To roll back, `load` an earlier step first;
                later checkpoints are then discarded.
            state: Nested containers of tensors, plain values and objects with `state_dict`, or a
                JAX pytree.
            wait: Return only when the checkpoint is durable and retention is applied. Expired files
                are deleted just afterwards.
            milestone: Never remove this checkpoint.
            metrics: Values for `keep_best`.

        Raises:
            TypeError: A value cannot be stored. The message gives its path, and nothing is written.
            Refused: `step` is out of order.
            Fenced: Another process is writing here.
            SaveFailed: An earlier save failed and this one was not started, or, with `wait`, this
                one failed. For a disk error it is also an OSError with `errno`.
        """
        step = as_int(step)
        if type(step) is not int or not 0 <= step <= _MAX_STEP:
            raise ValueError(f"step={step!r}: give a whole number from 0 to {_MAX_STEP}")
        if self._is_closed:
            raise ValueError("save() on a closed Store: create a new one")
        pytrees = self._pytrees_for(state)
        is_idle = environment("RANK", "0") not in ("", "0") if pytrees is None else pytrees.is_idle
        if is_idle:
            return
        logged = checked(metrics or {})

        def begin() -> tuple[Sequence[Item], CommitEntry | None]:
            self._raise_failures()
            items = _flatten(state) if pytrees is None else pytrees.flatten(state)
            return items, self._base(
                self._open(step), step
            ) if pytrees is None or pytrees.is_leader else None

        items, base = begin() if pytrees is None else pytrees.processes.together(begin)
        staging = self._buffer()
        try:
            parts = staging.place(items)
        except BaseException:  # raised again
            self._buffers.give_back(staging)
            raise
        loaded_root = self._loaded.state_root if self._loaded is not None else ""
        save = _Save(
            step,
            bool(milestone) or self._is_scratch,
            base,
            loaded_root,
            logged,
            staging,
            parts,
        )
        self._in_flight.append(save)
        try:
            # Submit first, so that the thread writes the first pieces while the rest is copied.
            self._background.submit(lambda: self._write(save, pytrees))
            staging.copy(None if pytrees is None else pytrees.write_item)
        except BaseException:
            # The background write must not wait for pieces that will never be copied.
            staging.give_up()
            with contextlib.suppress(ValueError):  # the write has already ended
                self._in_flight.remove(save)
            raise
        # A load allows only the next save to roll back. Otherwise a step that is repeated by
        # mistake would discard the newer checkpoints.
        self._loaded = None
        self._show_notes()
        if wait:
            self._settle()

    def load(
        self,
        step: int | None = None,
        *,
        into: Any = None,
        strict: bool = True,
        cast: bool = False,
        allow_lossy: bool = False,
    ) -> Any:
        """Load a checkpoint, verifying every byte before use. Waits for pending saves first.

        An in-place load verifies everything before it changes anything. It needs memory for a
        second copy of the modules, optimizers and other objects in `into`. Plain tensors are read
        twice instead, and need memory only for the largest one.

        Args:
            step: Step to load. Default: the newest intact checkpoint, with a CheckpointWarning if
                damaged ones were skipped.
            into: Dict, module or other state to load in place. A JAX pytree of arrays or
                `ShapeDtypeStruct`s is not changed: it gives the structure and shardings of the
                result.
            strict: If False, load the values that fit `into` and skip the rest.
            cast: Convert tensors whose dtype differs.
            allow_lossy: Allow a quantised checkpoint, with a CheckpointWarning.

        Returns:
            A `LoadReport` if `into` is given, or the new pytree if it is one of JAX. Otherwise a
            new state with CPU tensors; large ones do not support `resize_`. In a process that has
            imported JAX, a pytree comes back with NumPy arrays instead.

        Raises:
            NoCheckpoint: No usable checkpoint matches. The message lists the candidates.
            Damaged: The checkpoint of `step` is damaged.
            LayoutMismatch: With `strict`, values are missing, unexpected or mismatched. `into` is
                unchanged.
            Refused: The checkpoint of `step` is quantised and `allow_lossy` is False.
        """
        pytrees = self._pytrees_for(into)
        self._background.join(PERSIST_TIMEOUT_S)
        self._arrive()
        with naming(self._place):
            source, lineage = scratch.load_source(*self._given)
            repository = Repository.open(
                tier_at(source) if self._is_scratch else self._tier, lineage
            )

            def use(commit: CommitEntry) -> Any:
                own = pytrees
                if (
                    own is None
                    and into is None
                    and sys.modules.get("jax")
                    and MARKER in reader.open_checked(repository, commit).pieces
                ):
                    own = self._pytrees_of(alone=True)
                return (_load if own is None else own.load)(
                    repository, commit, into, strict=strict, cast=cast
                )

            good = use if self._copies is None else self._copies.mending(use)
            found = reader.find(repository, step, good, lossy=allow_lossy)
        self._loaded = found.commit
        self._show_notes()
        _warn(notes_after_loading(found.commit, self._place), 1)
        self._pass_over(found, repository.log.damage)
        return found.value

    def latest(self) -> int | None:
        """Find the newest durable checkpoint whose files exist at full size. Reads no tensor data.

        Returns:
            Its step, or None if nothing was ever committed here.

        Raises:
            NoCheckpoint: Checkpoints existed, but none is usable or their log is lost.
        """
        self._arrive()
        self._show_notes()
        return reader.latest_step(self._tier, self._lineage)

    def wait(self) -> None:
        """Wait until all saves so far are durable. Does not wait for `copy_to`.

        Raises:
            SaveFailed: A save or the latest copy failed. Each failure is raised once, and the Store
                remains usable.
        """
        self._settle()
        if self._copies is not None and (failure := self._copies.take_failure()) is not None:
            raise failure

    def close(self) -> None:
        """Wait for pending saves and release the folder. A second call does nothing.

        With `copy_to`, also copies the newest checkpoint regardless of `copy_every`, waiting up to
        120 s.

        Raises:
            SaveFailed: A save or the copy failed.
        """
        was_closed = self._is_closed
        self._is_closed = True
        try:
            self._settle()
        except SaveFailed as failure:
            if self._copies is not None and (other := self._copies.finish()) is not None:
                add_note(failure, f"besides, {other}")
            raise
        else:
            if (
                self._copies is not None
                and not was_closed
                and (missing := self._copies.finish()) is not None
            ):
                raise missing
        finally:
            self._background.join(PERSIST_TIMEOUT_S, awaited=False)
            self._show_notes()
            if self._saving is not None:
                self._saving.release()

    def _settle(self) -> None:
        """Wait for pending saves and raise their failures."""
        if not self._background.join(PERSIST_TIMEOUT_S):
            raise SaveFailed(
                f"steps {[save.step for save in list(self._in_flight)]} have not become durable "
                f"in {PERSIST_TIMEOUT_S:.0f} s"
            )
        self._show_notes()
        self._raise_failures()

    def _arrive(self) -> None:
        """Restore from `copy_to`, if needed, before the folder is first used."""
        if self._copies is not None and self._saving is None:
            self._copies.settle()

    def __enter__(self) -> Store:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Close the Store. If the block has raised, a save's failure is noted on that error."""
        try:
            self.close()
        except SaveFailed as failure:
            if error is None:
                raise
            add_note(error, f"besides, {failure}")
            if error.__context__ is None:
                error.__context__ = failure

    def _pytrees_for(self, state: Any) -> Pytrees | None:
        """Return the JAX support if the state has JAX arrays or only JAX is installed, and None if
        torch handles it.
        """
        arrays = arrays_of(state)
        if not arrays and (_is_installed("torch") or not _is_installed("jax")):
            return None
        from unbroken.integrations.jax.pytrees import spans_processes

        return self._pytrees_of(alone=not spans_processes(arrays))

    def _pytrees_of(self, *, alone: bool) -> Pytrees:
        from unbroken.integrations.jax.pytrees import Pytrees

        if alone not in self._pytrees:
            self._pytrees[alone] = Pytrees(self._tier, self._lineage, alone=alone)
        return self._pytrees[alone]

    def _open(self, step: int) -> CheckpointWriter:
        if self._saving is None:
            self._arrive()
            try:
                with naming(self._place):
                    self._saving = CheckpointWriter.open(
                        self._tier,
                        SystemClock(),
                        SystemNonces(),
                        self._lineage,
                        kind=self._kind,
                        facts=self._facts,
                        keep=self._keep,
                    )
            except (OSError, StoreError) as error:
                raise save_failed(step, error) from error
            self._saving.full_every = self._full_every
            self._condemn_damaged()
        self._saving.check()
        return self._saving

    def _base(self, saving: CheckpointWriter, step: int) -> CommitEntry | None:
        """Return the checkpoint to roll back to, or None if `step` is newer than all saves.

        Saving any other step is a rollback, which the caller must ask for by loading that step or
        an earlier one. Otherwise this raises Refused.
        """
        last = saving.last
        newest = (
            self._in_flight[-1].step if self._in_flight else last.step if last is not None else -1
        )
        if step > newest:
            return None
        if self._loaded is not None and self._loaded.step <= step:
            return self._loaded
        raise Refused(
            f"step {step} does not follow step {newest}, the newest in {self._place}. Nothing was "
            "changed. To roll back, load() an earlier step first; for a new run, use another "
            "folder"
        )

    def _buffer(self) -> Staging:
        if (staging := self._buffers.take()) is None:
            step = self._in_flight[0].step
            raise SaveFailed(
                f"step {step} has not become durable in {PERSIST_TIMEOUT_S:.0f} s, so this save "
                "was not started"
            )
        return staging

    def _write(self, save: _Save, pytrees: Pytrees | None) -> None:
        """Write one save in the background. A failure is raised by the caller's next call."""
        saving = self._saving  # None on the processes of a JAX job that do not commit
        try:
            stays = save.staging.stays()
            if pytrees is None:
                assert saving is not None
                write: Callable[..., None] = saving.save
            else:
                write = partial(pytrees.save, saving)
            write(
                save.step,
                save.parts,
                save.milestone,
                base=save.base,
                loaded_root=save.loaded_root,
                logged=save.metrics,
                stays=stays,
            )
        except CopyFailed:
            pass  # nothing was committed, and `save` has raised the original error
        except Exception as error:  # noqa: BLE001
            # Whatever it is, it is raised as SaveFailed at the next call.
            self._failures.append((save.step, error))
        else:
            if saving is not None:
                saving.collect(later=lambda remove: self._background.submit(remove, awaited=False))
                if self._copies is not None:
                    self._copies.go_on(saving)
        finally:
            save.parts.clear()
            with contextlib.suppress(ValueError):  # `save` has removed it after a failed copy
                self._in_flight.remove(save)
            self._buffers.give_back(save.staging)

    def _raise_failures(self) -> None:
        if self._failures:
            failures = list(self._failures)
            self._failures[:] = []
            raise saves_failed(failures) from failures[0][1]

    def _show_notes(self) -> None:
        for holder in (self._saving, self._copies):
            if holder is not None and holder.notes:
                notes = holder.notes
                holder.notes = []
                _warn(notes, 2)

    def _pass_over(self, found: Found[Any], damage: Sequence[str]) -> None:
        """Warn once of what was skipped, and mark it as damaged if this Store may write."""
        reasons = [str(bad) for bad in found.passed_over]
        reasons += [
            f"log: {text}" for text in damage if not any(text in reason for reason in reasons)
        ]
        if not reasons:
            return
        self._damaged += found.passed_over
        self._condemn_damaged()
        _warn(
            [
                f"loaded step {found.commit.step} from {self._place}; passed over: "
                + "; ".join(reasons)
            ],
            2,
        )

    def _condemn_damaged(self) -> None:
        saving = self._saving
        if saving is None or not self._damaged:
            return
        bad = self._damaged
        self._damaged = []

        def condemn() -> None:
            try:
                saving.condemn(bad)
            except Exception as error:  # noqa: BLE001
                # Safe: the checkpoint is passed over by every load, and this is shown.
                saving.notes.append(
                    f"damaged checkpoints could not be condemned ({type(error).__name__}: {error})"
                )

        self._background.submit(condemn)
        self._background.join(PERSIST_TIMEOUT_S)
