"""Remember which devices have corrupted data, and decide when a fault is persistent.

A single flipped bit only costs a rollback. A device that keeps failing must be replaced, and to
notice that, the count must outlive restarts. Rank 0 therefore keeps a `FaultRecord` in a file.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import torch
from msgspec import Struct, field
from msgspec.structs import replace

from unbroken.core.host.hosts import own_node_name
from unbroken.core.journal.corruption import Corruption
from unbroken.core.ports import environment
from unbroken.health.files import read_json, write_json
from unbroken.health.records import MAX_MESSAGE_CHARS, Finding
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.integrity.replicas import Dispute
from unbroken.training.integrity.suspicion import Suspicion
from unbroken.worker.link import Fault, tell

RECORD_FILE = "corruption.json"

MAX_STRIKES = 3
"""A fault is persistent after this many detections on one device without getting past the step of
the previous detection.
"""

MAX_REPAIRS = 3
"""A device is worth replacing once this many of its wrong results were undone by a repeat."""

_REPAIRS_KEPT = 64
_UNKNOWN_DEVICE = ""


class FaultRecord(Struct, frozen=True, kw_only=True):
    """The contents of `RECORD_FILE`. The fields' names are the file's keys, and cannot change.

    Attributes:
        run_id: The run that the record is about. Another run's record is ignored.
        last: The latest corruption.
        strikes: The device of each corruption since training last got past one. "" stands for an
            unidentified device.
        repairs: The device of each recent corruption that was undone by repeating the step.
        dispute: The evidence for `last`, while a replay has yet to name the rank.
        evicted: The devices that were found persistently faulty.
        suspicion: What the recomputation of operators has found so far. `OperatorCheck` changes
            this object in place.
    """

    run_id: str = ""
    last: Corruption | None = None
    strikes: tuple[str, ...] = ()
    repairs: tuple[str, ...] = ()
    dispute: Dispute | None = None
    evicted: tuple[str, ...] = ()
    suspicion: Suspicion = field(default_factory=Suspicion)


class FaultHistory:
    """The count of each device's corruptions, which outlives restarts.

    Owns a run's `FaultRecord`. All ranks make the same calls, so their records stay equal.

    A change is only in memory until `save`.

    Args:
        folder: Where the file is stored, beside the job's health reports.
        device: This rank's device.
    """

    def __init__(self, folder: Path, run_id: str, exchange: Exchange, device: torch.device) -> None:
        self.record = FaultRecord(run_id=run_id)
        self._path = folder / RECORD_FILE
        self._exchange = exchange
        self._device = device

    def load(self) -> None:
        """Read the record that earlier starts have left. This is a collective."""
        stored = read_json(self._path, FaultRecord) if self._exchange.rank == 0 else None
        own = stored if stored and stored.run_id == self.record.run_id else self.record
        self.record = self._exchange.share(own, FaultRecord)[0]

    def save(self) -> None:
        """Write the record for later starts. Only rank 0 writes."""
        if self._exchange.rank == 0:
            # Without the file, a recurring fault is left to the launcher's restart limit.
            with contextlib.suppress(OSError):
                self._path.parent.mkdir(parents=True, exist_ok=True)
                write_json(self._path, self.record)

    def device_name(self) -> str:
        """Return a name that identifies this rank's device across restarts."""
        device = self._device
        if device.type == "cpu":
            return f"{own_node_name()} cpu of rank {self._exchange.rank}"
        properties = getattr(
            torch.get_device_module(device), "get_device_properties", lambda _: None
        )(device)
        return f"{own_node_name()} {device} {getattr(properties, 'uuid', '')}".rstrip()

    def blame(self, corruption: Corruption, *, is_strike: bool) -> Corruption:
        """Make a corruption the latest one, and report its ranks' devices to the launcher.

        This is a collective. Returns the corruption with `devices` and `persistent` filled in.

        Args:
            is_strike: Count the corruption towards `MAX_STRIKES`. Pass False if it was counted
                before its rank was known, or needs no rollback.
        """
        is_blamed = self._exchange.rank in corruption.ranks
        names = self._exchange.share(self.device_name() if is_blamed else "", str)
        corruption = replace(corruption, devices=tuple(names[rank] for rank in corruption.ranks))
        if is_strike and self._add_strike(corruption):
            corruption = replace(corruption, persistent=True)
        self.record = replace(self.record, last=corruption)
        if is_blamed:
            self._report_own_device(corruption)
        return corruption

    def add_repair(self, devices: tuple[str, ...]) -> bool:
        """Count a repeated step against devices. Returns True if one reaches `MAX_REPAIRS` now."""
        repairs = (*self.record.repairs, *devices)[-_REPAIRS_KEPT:]
        self.record = replace(self.record, repairs=repairs)
        return any(repairs.count(device) == MAX_REPAIRS for device in devices)

    def evict(self, devices: tuple[str, ...]) -> None:
        """Mark devices as persistently faulty. Their replacements begin without strikes."""
        self.record = replace(self.record, evicted=(*self.record.evicted, *devices), strikes=())

    def set_dispute(self, dispute: Dispute | None) -> None:
        """Keep the evidence that a replay needs to name the rank, or drop it with None."""
        self.record = replace(self.record, dispute=dispute)

    def _add_strike(self, corruption: Corruption) -> bool:
        """Count a new corruption. Returns True if one of its devices has `MAX_STRIKES`."""
        last, devices = self.record.last, corruption.devices or (_UNKNOWN_DEVICE,)
        # Once the step of the last corruption has been verified, that fault was a passing one.
        has_got_past = last is None or corruption.verified_step >= last.step
        strikes = devices if has_got_past else (*self.record.strikes, *devices)
        self.record = replace(self.record, strikes=strikes, dispute=None)
        return any(strikes.count(device) >= MAX_STRIKES for device in devices)

    def _report_own_device(self, corruption: Corruption) -> None:
        finding = Finding(
            str(self._device),
            "failing" if corruption.persistent else "suspect",
            "corruption",
            str(corruption)[:MAX_MESSAGE_CHARS],
            "Drain the node and run the vendor's diagnostics.",
        )
        tell(Fault(finding, int(environment("RANK", "0"))))
