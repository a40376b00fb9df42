"""Record a node's samples as CSV files of bounded total size, for `unbroken health train`.

The monitors append each sample. After a job's failure, `preserve` keeps the rows that led up to it.
"""

from __future__ import annotations

import csv
import io
import os
from pathlib import Path

from unbroken.core.log import logger
from unbroken.health.files import node_directory, write_bytes
from unbroken.health.indicators import INDICATORS
from unbroken.health.records import Sample

NUM_SEGMENTS = 16
NUM_PRESERVED = {"failure": 6, "error": 2}
COLUMNS = ["time", "node", "device", "failed", "xid_events", "suspect_events"]
COLUMNS += dict.fromkeys(name for indicators in INDICATORS.values() for name in indicators)


def telemetry_rows(sample: Sample) -> list[dict[str, float | str]]:
    """Return one row for each device, and one with the node's event counts."""
    events: dict[str, float | str] = {
        "device": "events",
        "xid_events": sum(event.count for event in sample.events if event.xid or event.sxid),
        "suspect_events": sum(
            event.count for event in sample.events if event.severity == "suspect"
        ),
    }
    rows: list[dict[str, float | str]] = [
        {"device": device.id, **device.values} for device in sample.devices
    ]
    return [*rows, events]


class Recorder:
    """Appends samples to `directory/NODE/telemetry-N.csv` and deletes the oldest files to stay
    within `max_bytes`.

    Raises:
        OSError: The directory cannot be created.
    """

    def __init__(self, directory: Path, node: str, max_bytes: int) -> None:
        self.root = directory
        self._directory = node_directory(directory, node)
        self._node = node
        self._max_bytes = max_bytes
        self._directory.mkdir(parents=True, exist_ok=True)
        self._segment: Path | None = None

    def record(self, time: str, sample: Sample, *, failed: bool) -> None:
        """Append a sample. A write error is logged and does not stop the monitoring."""
        shared = {"time": time, "node": self._node, "failed": int(failed)}
        data = _encode([{**shared, **row} for row in telemetry_rows(sample)])
        try:
            if (
                self._segment is None
                or self._segment.stat().st_size + len(data) > self._max_bytes // NUM_SEGMENTS
            ):
                data = f"{','.join(COLUMNS)}\n".encode() + data
                self._segment = self._rotate(max(len(data), self._max_bytes // NUM_SEGMENTS))
            write_bytes(self._segment, data, os.O_APPEND)
        except OSError as error:
            self._segment = None  # never append after a partial row
            logger.warning("Cannot record telemetry in %s: %s", self._directory, error)

    def preserve(self, time: str, *, failed: bool) -> None:
        """Copy the newest rows to a file that rotation spares.

        These files together take at most half of `max_bytes` more.

        Args:
            time: When the job failed.
            failed: Label this time as a failure of the node. False for an error of the script.

        Raises:
            OSError: The file cannot be written.
        """
        header = ",".join(COLUMNS).encode()
        limit = self._max_bytes // NUM_SEGMENTS
        rows = b""
        for segment in self._files("telemetry"):
            first, _, body = segment.read_bytes().partition(b"\n")
            if first != header:  # another version wrote it
                break
            rows = body[: body.rfind(b"\n") + 1] + rows
            if len(rows) > limit:
                rows = rows[-limit:].partition(b"\n")[2]
                break
        label = _encode(
            [{"time": time, "node": self._node, "device": "job", "failed": int(failed)}]
        )
        kind = "failure" if failed else "error"
        earlier = self._files(kind)
        for path in earlier[NUM_PRESERVED[kind] - 1 :]:
            path.unlink()
        self._next_file(kind, earlier).write_bytes(header + b"\n" + rows + label)

    def _files(self, kind: str) -> list[Path]:
        return sorted(self._directory.glob(f"{kind}-{'[0-9]' * 8}.csv"), reverse=True)

    def _next_file(self, kind: str, newest_first: list[Path]) -> Path:
        return (
            self._directory
            / f"{kind}-{int(newest_first[0].stem[-8:]) + 1 if newest_first else 0:08d}.csv"
        )

    def _rotate(self, needed_bytes: int) -> Path:
        """Delete the oldest files until `needed_bytes` more fit, and return the next one's path."""
        segments = self._files("telemetry")
        for segment in segments:
            needed_bytes += segment.stat().st_size
            if needed_bytes > self._max_bytes:
                segment.unlink()
        return self._next_file("telemetry", segments)


def _encode(rows: list[dict[str, object]]) -> bytes:
    text = io.StringIO()
    csv.DictWriter(text, COLUMNS, lineterminator="\n").writerows(rows)
    return text.getvalue().encode()
