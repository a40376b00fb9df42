"""Remember, across restarts, which steps have failed and which are left out.

For example, a corrupt sample makes step 40 raise. The rank records the error and exits. After the
restart, step 40 fails again with the same error. At the next start, rank 0 decides to skip step 40.
`core.restarts.bad_steps` has the rules.

The records are small files in the run folder, which docs/format.md describes. Rank 0 reads them at
each start and tells the other ranks. A decision is never revoked, so every later restart and replay
leaves out the same steps. If the launcher can move a rank to other hardware, a step is skipped only
once the launcher has seen the failure follow the data and not the hardware (I22).
"""

from __future__ import annotations

import contextlib
import io
import os
import re
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import msgspec
import numpy as np
import torch
from msgspec import Struct
from torch.utils._pytree import keystr, tree_flatten_with_path

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Damaged, StoreError, UnbrokenError
from unbroken.core.limits import MAX_REASON_CHARS
from unbroken.core.log import logger
from unbroken.core.ports import Tier, environment
from unbroken.core.restarts.bad_steps import SKIPPABLE, Skip, StepError, covering, refusal, repeated
from unbroken.core.restarts.failures import HEARSAY, Moment, fingerprint
from unbroken.data.failed import FailedBatch
from unbroken.diagnosis.error_rules import SHARED_MEMORY
from unbroken.diagnosis.errors import kind_of_exception, original_error
from unbroken.state import sharded
from unbroken.store import paths
from unbroken.store.tiers.choose import tier_at
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.together import on_rank_0
from unbroken.training.config import RunConfig
from unbroken.training.stream_probe import sticky_error
from unbroken.worker.link import LAUNCH_FILE, Ask, Raised, Skippable, tell
from unbroken.worker.rank_errors import left_loop

MAX_KEPT_BYTES = 256 << 20
"""The most that a rank keeps of a skipped step's batches."""

WAITED_STEPS = 256
"""After a restart, the host waits for the device in so many new steps, if any may be skipped."""


class _Decisions(Struct):
    """The steps to skip, and the last step for which `BadSteps.request_nan_scan` has asked."""

    skips: list[Skip] = []
    check_until: int = 0


class BadSteps:
    """Records this rank's failed steps, and knows which steps the run leaves out.

    Call `enter` at each start, and `handle_exception` with an exception that ends the loop.

    Attributes:
        computing: The step that an exception would be blamed on, or 0 between steps. The loop
            driver sets it.
    """

    def __init__(self, directory: str, config: RunConfig) -> None:
        self.computing = 0
        self._directory = directory
        self._limit = config.skip_bad_steps
        self._is_replay = config.replay is not None
        self._folder = paths.skipped_folder(
            config.lineage if config.replay is None else config.replay.source
        )
        self._generation = self._rank = self._waits_until = 0
        self._has_reported = False

    @cached_property
    def _tier(self) -> Tier:
        return tier_at(self._directory)

    @cached_property
    def _decisions(self) -> _Decisions:
        """The decisions. `enter` sets them, so only a rank that joins a running job reads files."""
        return self._read()

    @property
    def skips(self) -> list[Skip]:
        """The decisions so far."""
        return self._decisions.skips

    @property
    def nan_scan_until(self) -> int:
        """The last step for which `request_nan_scan` has asked, or 0."""
        return self._decisions.check_until

    @property
    def is_active(self) -> bool:
        """True if any step may be skipped."""
        return bool(self._limit or self.skips)

    def enter(self, exchange: Exchange, generation: int, step: int) -> None:
        """Get rank 0's decisions, which may newly skip a step that has failed twice.

        Call on all ranks, with the restored step.
        """
        self._generation = generation
        self._rank = exchange.rank
        self.computing = 0
        self._has_reported = False
        self._decisions = exchange.share(
            on_rank_0(exchange, lambda: self._decide(step)), _Decisions | None
        )[0]

    def expect_failure(self, last_step: int) -> None:
        """Note that an earlier start has failed after this step.

        On CUDA, `end_step` then waits for the device in the next `WAITED_STEPS` steps.
        """
        self._waits_until = (
            last_step + WAITED_STEPS if self._limit and torch.cuda.is_available() else 0
        )

    def begin_step(self, step: int) -> None:
        """Blame this step for any error until `end_step`."""
        self.computing = step
        if step <= self._waits_until and not self.refusal(step):
            tell(Skippable(step, if_aborted=True))

    def end_step(self) -> None:
        """Note that the host has queued all of a step.

        A kernel's error is raised by whichever call next waits for the device, perhaps steps later.
        After a restart, the host therefore waits after each step, so that the right step is blamed.
        """
        if 0 < self.computing <= self._waits_until and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
            torch.cuda.current_stream().synchronize()
        self.computing = 0

    def reason(self, step: int) -> str:
        """Return why this step is left out, or ""."""
        skips = self._decisions.skips
        skip = covering(skips, step) if skips else None
        return "" if skip is None else skip.reason

    def refusal(self, step: int) -> str:
        """Return why this step may not be skipped, or ""."""
        return refusal(self.skips, step, self._limit)

    def handle_exception(self, error: BaseException) -> None:
        """Tell the launcher of the exception with which this rank exits.

        If the data of the step in progress may be the cause, also call `record_data_error`.
        """
        step = self.computing
        self.computing = 0
        if not isinstance(error, Exception) or isinstance(error, UnbrokenError):
            return
        left_loop(error, self._rank)
        kind = kind_of_exception(error)
        if kind not in HEARSAY:
            self.report_error_moment("computing" if step else "between_steps")
        if not (step and self._limit):
            return
        message = original_error(f"{type(error).__name__}: {error}")
        # cuBLAS has its own words for a kernel's failed assertion.
        if kind == "device" and (sticky := sticky_error()) is not None:
            kind = kind_of_exception(sticky)
        if kind in SKIPPABLE and not re.search(SHARED_MEMORY, message):
            self.record_data_error(step, message)

    def report_error_moment(self, moment: Moment) -> None:
        """Tell the launcher in which part of a step this rank's error has happened. Stores nothing.

        The first call counts, because code that is nearer to the error knows more.
        """
        if not self._has_reported:
            self._has_reported = True
            tell(Raised(moment))

    def record_data_error(self, step: int, message: str) -> None:
        """Store an error that the data of this step may have caused. Call before the rank exits.

        If the error repeats, a later start skips the step.
        """
        if not self.refusal(step):
            tell(Skippable(step))
        record = StepError(
            step=step,
            generation=self._generation,
            rank=self._rank,
            error=message.partition("\n")[0][:MAX_REASON_CHARS],
        )
        # Ranks with the same error share a name, so a bug on all ranks leaves one file.
        name = f"error-{self._generation}-{text_digest(fingerprint(record.error))[:8]}.json"
        with contextlib.suppress(StoreError):  # the script's error matters more
            self._create(step, name, msgspec.json.encode(record))

    def record_script_error(self, step: int, error: BaseException) -> None:
        """Store an error that no restore has caused. It never leads to a skip.

        If the same error comes again after a restore, the record shows that the restore is not to
        blame.
        """
        with contextlib.suppress(StoreError):
            self._create(step, _script_error_name(error), b"{}")

    def is_error_recorded(self, step: int, error: BaseException) -> bool:
        """Return True if this step has a record of this type of error, or of any data error."""
        names = (_script_error_name(error), "error-")
        return any(at == step and name.startswith(names) for at, name, _ in self._record_files())

    def may_be_hardware(self, step: int) -> bool:
        """Return True if the launcher has yet to rule out a device or node as the cause of this
        step's failure.
        """
        launch = tell(Ask())
        # A worker in another container never reaches its launcher, whereas a silent one may still
        # move the rank.
        if launch is None:
            return os.path.exists(environment(LAUNCH_FILE))
        return launch.moves_ranks and launch.bad_step != step

    def skip(self, skip: Skip) -> None:
        """Store a decision, for the next start. Call on one rank."""
        self._create(skip.first, "skip.json", msgspec.json.encode(skip))
        steps = (
            f"step {skip.first}"
            if skip.first == skip.last
            else f"steps {skip.first} to {skip.last}"
        )
        logger.warning(
            f"Skipping {steps}: {skip.reason.rstrip('.')}. See {self._directory}/{self._folder}."
        )

    def request_nan_scan(self, step: int) -> None:
        """Have the next start scan the state for NaN and infinity after each step up to this one.

        That finds the update which has made the state non-finite.
        """
        self._create(step, "check.json", b"{}")

    def save_batches(self, step: int, batches: Sequence[Any]) -> None:
        """Store this rank's batches of a skipped step for inspection, if they are suspected."""
        skip = covering(self.skips, step)
        if skip is None or self._rank not in skip.ranks or self._is_replay:
            return
        file = io.BytesIO()
        np.savez(file, **_arrays(batches))
        try:
            self._create(step, f"rank-{self._rank}.npz", file.getvalue())
        except StoreError as error:
            logger.warning(f"The batches of step {step} could not be kept: {error}")

    def _decide(self, after: int) -> _Decisions:
        """Read the decisions, and add a skip if a step later than `after` has failed repeatedly."""
        decisions = self._read()
        if not self._limit or self._is_replay:
            return decisions
        errors = [
            self._read_record(path, StepError)
            for step, name, path in self._record_files()
            if name.startswith("error-") and step > after
        ]
        # A step that could be skipped stays until the launcher has ruled out the hardware.
        maybe_hardware = {
            step
            for step in {error.step for error in errors}
            if not refusal(decisions.skips, step, self._limit)
        }
        maybe_hardware = set(filter(self.may_be_hardware, maybe_hardware))
        skip = repeated(
            [error for error in errors if error.step not in maybe_hardware], decisions.skips
        )
        if skip is None and self._waits_until:
            skip = _decided_by_launcher(after, decisions.skips)
        if skip is None:
            return decisions
        if why := refusal(decisions.skips, skip.first, self._limit):
            logger.warning(f"Step {skip.first} is not skipped: {why}.")
            return decisions
        self.skip(skip)
        return _Decisions([*decisions.skips, skip], decisions.check_until)

    def _read(self) -> _Decisions:
        files = self._record_files()
        skips = [self._read_record(path, Skip) for _, name, path in files if name == "skip.json"]
        return _Decisions(
            skips, max((step for step, name, _ in files if name == "check.json"), default=0)
        )

    def _record_files(self) -> list[tuple[int, str, str]]:
        """Return the step, name and path of each record."""
        parts = (
            (path.rpartition("/")[2].partition("-"), path) for path in self._tier.list(self._folder)
        )
        return [(int(step), name, path) for (step, _, name), path in parts if step.isdecimal()]

    def _read_record(self, path: str, kind: type[Any]) -> Any:
        try:
            return msgspec.json.decode(self._tier.read(path), type=kind)
        except msgspec.MsgspecError as error:
            raise Damaged(
                path, f"is not a record of a bad step ({error}); delete it to try that step again"
            ) from error

    def _create(self, step: int, name: str, data: bytes) -> None:
        with contextlib.suppress(FileExistsError):
            self._tier.create(f"{self._folder}/{step:012d}-{name}", [data])


def _decided_by_launcher(after: int, skips: Sequence[Skip]) -> Skip | None:
    """Return a skip for a step whose ranks were aborted before they could record their error."""
    launch = tell(Ask())
    if launch is None or launch.bad_step <= after or covering(skips, launch.bad_step):
        return None
    reason = "a rank was aborted twice in it, before it could report an error"
    return Skip(first=launch.bad_step, last=launch.bad_step, reason=reason)


def _script_error_name(error: BaseException) -> str:
    return f"raised-{text_digest(type(error).__name__)[:8]}.json"


def _arrays(batches: Sequence[Any]) -> dict[str, Any]:
    """Return the tensors, numbers and texts of the batches by their place.

    A batch that could not be loaded gives its sample indices.
    """
    plain = [
        {"indices": batch.indices} if isinstance(batch, FailedBatch) else batch for batch in batches
    ]
    # Convert mappings that pytree would not enter, such as a tokenizer's BatchEncoding.
    plain = [dict(batch) if hasattr(batch, "keys") else batch for batch in plain]
    found, room = {}, MAX_KEPT_BYTES
    for path, leaf in tree_flatten_with_path(plain, is_leaf=_is_flat_list)[0]:
        with contextlib.suppress(TypeError, ValueError, RuntimeError):
            array = _to_array(leaf)
            if array.dtype != object and array.nbytes <= room:  # objects would be pickled
                found[keystr(path)] = array
                room -= array.nbytes
    return found


def _is_flat_list(value: Any) -> bool:
    return isinstance(value, list | tuple) and all(
        isinstance(item, int | float | str) for item in value
    )


def _to_array(value: Any) -> Any:
    if not torch.is_tensor(value):
        return np.asarray(value)
    tensor = sharded.local(value.detach()).cpu()
    return (
        tensor.float() if tensor.is_floating_point() and tensor.element_size() < 4 else tensor
    ).numpy()
