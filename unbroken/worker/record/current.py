"""The global through which the hooks and the session find this process's launch record."""

from __future__ import annotations

import os

from unbroken.worker.record.launch_record import LaunchRecord

_record: LaunchRecord | None = None


def launch_record() -> LaunchRecord | None:
    """Return this process's record, or None if it keeps none."""
    return _record if _record is not None and _record.pid == os.getpid() else None


def record_of_program() -> LaunchRecord | None:
    """Like `launch_record`, but a fork gets its copy of the parent's, which it may only read."""
    return _record


def is_inherited() -> bool:
    """Return True in a fork of a process with a record."""
    return _record is not None and _record.pid != os.getpid()


def set_record(record: LaunchRecord | None) -> None:
    global _record
    _record = record
