"""What a rescue needs from the session, which imports this package."""

from __future__ import annotations

from typing import Any, Protocol

from unbroken.snapshot.capture.copying import Replicas
from unbroken.training.integrity.monitor import IntegrityMonitor
from unbroken.training.progress import Counters


class TrailingSnapshots(Protocol):
    """The memory snapshots, which share a boundary and a time budget with the step records."""

    schedule: Any
    outline: Any
    recorded: Any
    refusal: str

    def before_update(self) -> None: ...

    def stop_trailing(self) -> bool: ...


class RescueHost(Protocol):
    """`session.checkpointer.Checkpointer` implements this."""

    integrity: IntegrityMonitor

    @property
    def counters(self) -> Counters: ...

    @property
    def memory(self) -> TrailingSnapshots: ...

    @property
    def wanted(self) -> Any: ...

    @property
    def replicas(self) -> Replicas: ...

    def journal_metrics(self) -> None: ...
