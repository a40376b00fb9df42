"""Keep each step once in the logs that cannot be cut like text: Lightning's CSV files and
TensorBoard's events.

A job that fails at step 120 and resumes from step 100 would log 20 steps twice. A restart therefore
keeps what the earlier starts have logged, and leaves out the values that are there already. A log
is identified without the time in its path, because a restart may reach its folder through a link
whose name has a later time.

A `choice` is a value that earlier starts have stored (`remembered.py`). A log's *position* is the
number of its values that belong to the code that has run, and each snapshot holds it. A *history*
is one branch of the run, or what follows a rollback (`history.py`).
"""

from __future__ import annotations

import contextlib
import csv
import functools
import io
import itertools
import os
from collections.abc import Hashable, Iterator, Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from unbroken.core.codec.digest import digest
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.launch.timestamps import without_time
from unbroken.loggers.recordio import tf_records
from unbroken.patching import table as declared
from unbroken.patching.patch import Patch
from unbroken.worker.attach.history import history_id, history_start
from unbroken.worker.attach.logged_values import Entry, LoggedValues
from unbroken.worker.attach.remembered import choice, only_choice, own_rank
from unbroken.worker.attach.repeated_code import REPEATING
from unbroken.worker.job_files.current import job_files, put_back_log, show_output
from unbroken.worker.job_files.logs import VALUES
from unbroken.worker.job_files.phase import REPEATED_CODE
from unbroken.worker.standby.parking import parking

_logs = OptionalPart("the continuation of log files")

_LOGGED = "_unbroken_logged"
"""The attribute of a writer that has its `LoggedValues`."""

_IS_STALE = "_unbroken_is_stale"
"""The attribute that marks a writer as out of date, because a hot standby has read its file."""


@contextlib.contextmanager
def _following(logged: LoggedValues, path: str) -> Iterator[None]:
    """Tell a log where the job has resumed, and afterwards tell the snapshots its position."""
    if (files := job_files()) is None or not files.is_replaying:
        start = history_start(_name_of(path), now=logged.length) if history_id() else 0
        logged.resume_at(max(start, _position(path)))
    yield
    if files is not None:
        files.logs.positions[_name_of(path)] = logged.position


def _position(path: str) -> int:
    files = job_files()
    return 0 if files is None else files.logs.positions.get(_name_of(path), 0)


def _name_of(path: str) -> str:
    return f"{VALUES}{own_rank()}:{without_time(path)}"


def patch_csv_logger(module: ModuleType) -> None:
    """Patch Lightning's CSV logger.

    It writes its whole file again for each new column, so the launch record cannot cut it by
    length.
    """
    _patch_csv_writer(module._ExperimentWriter)
    patch_logger_version(module)


def patch_logger_version(module: ModuleType) -> None:
    """Keep a logger in its first `version_N`.

    Fabric's loggers choose it at their first row, when the earlier folders are visible again.
    """
    kind = getattr(module, "CSVLogger", None) or module.TensorBoardLogger
    next_version = kind._get_next_version

    @functools.wraps(next_version)
    def first_version(logger: Any) -> Any:
        new = next_version(logger)
        earlier = _logs.call(lambda: _earlier_version(kind.__name__, new))
        return new if earlier is None else earlier

    Patch(declared.LOG_FILES, kind, _get_next_version=first_version)


def _earlier_version(logger_name: str, new: int) -> Any:
    if (made := choice("version", logger_name)) is None:
        return None
    if made.earlier is None and own_rank() == 0:
        made.keep(new)
    return made.earlier


def _patch_csv_writer(writer_class: Any) -> None:
    delete_file = writer_class._check_log_dir_exists
    log_metrics = writer_class.log_metrics
    save = writer_class.save

    def _check_log_dir_exists(writer: Any) -> None:
        if not _logs.call(lambda: _continue_csv(writer)):
            delete_file(writer)

    @functools.wraps(log_metrics)
    def log_new_metrics(
        writer: Any, metrics_dict: Mapping[str, Any], step: int | None = None
    ) -> None:
        if REPEATING.is_set():
            return
        if getattr(writer, _IS_STALE, False):
            _logs.call(lambda: _read_csv(writer))
        logged = getattr(writer, _LOGGED, None)
        row = {**metrics_dict, "step": step}
        if logged is None or not _logs.call(lambda: _has_row(writer, row)):
            log_metrics(writer, metrics_dict, step)
            # A kill would lose the rows in memory, and their steps are not repeated.
            if logged is not None:
                save(writer)

    Patch(
        declared.LOG_FILES,
        writer_class,
        _check_log_dir_exists=_check_log_dir_exists,
        log_metrics=log_new_metrics,
    )


def _has_row(writer: Any, row: Mapping[str, Any]) -> bool:
    logged: LoggedValues = getattr(writer, _LOGGED)
    with _following(logged, writer.metrics_file_path):
        return logged.is_repeat(*_row_entry(row))


def _continue_csv(writer: Any) -> bool:
    """Make a new writer append to the file of an earlier start. Returns False if there is none."""
    path = writer.metrics_file_path
    if (made := choice("csv", without_time(path))) is None:
        return False
    made.keep(True)
    setattr(writer, _LOGGED, LoggedValues())
    put_back_log(path)
    return made.earlier is not None and _read_csv(writer)


def _read_csv(writer: Any) -> bool:
    """Tell a writer the rows and columns that its file has. Returns False if it has none."""
    path = writer.metrics_file_path
    files = writer._fs
    is_standby = parking() is not None
    setattr(writer, _IS_STALE, is_standby)
    if not files.isfile(path):
        return False
    content = files.cat_file(path)
    whole = content[: content.rfind(b"\n") + 1]  # the kill may have torn the last row
    if not whole:
        return False
    if whole != content and not is_standby:
        files.pipe_file(path, whole)
    rows = csv.DictReader(io.StringIO(whole.decode(), newline=""))
    setattr(writer, _LOGGED, logged := LoggedValues())
    for row in rows:
        logged.add(*_row_entry({name: value for name, value in row.items() if value != ""}))
    show_output(path)
    writer.metrics_keys = list(rows.fieldnames or ())
    return True


def _row_entry(row: Mapping[str, Any]) -> Entry:
    """Return a row's columns, its step, and its values as the file has them."""
    values = {name: one.item() if hasattr(one, "item") else one for name, one in row.items()}
    step = values.pop("step", None)
    texts = frozenset((name, str(value)) for name, value in values.items())
    return frozenset(values), -1 if step is None else int(float(step)), texts


def patch_tensorboard(module: ModuleType) -> None:
    """Patch the writers of `torch.utils.tensorboard` or tensorboardX."""
    add_summary = module.FileWriter.add_summary

    @functools.wraps(add_summary)
    def add_new_summary(
        writer: Any, summary: Any, global_step: Any = None, *args: Any, **kwargs: Any
    ) -> None:
        if REPEATING.is_set():
            return
        if not _logs.call(lambda: _is_logged(writer, module.event_pb2.Event, summary, global_step)):
            add_summary(writer, summary, global_step, *args, **kwargs)

    Patch(declared.LOG_FILES, module.FileWriter, add_summary=add_new_summary)


def _is_logged(writer: Any, event_class: Any, summary: Any, step: Any) -> bool:
    if not hasattr(writer, _LOGGED):
        _remember_rank(writer)
        setattr(writer, _LOGGED, _earlier_events(os.fspath(writer.get_logdir()), event_class))
    logged: LoggedValues = getattr(writer, _LOGGED)
    if not summary.value:
        return False
    with _following(logged, os.fspath(writer.get_logdir())):
        if step is not None:
            values = [(one.tag, int(step), one.simple_value) for one in summary.value]
            return all([logged.is_repeat(*one) for one in values])
        # In a training, an equal value may be that of a new step.
        files = job_files()
        is_repeated = files is not None and files.phase in REPEATED_CODE
        if is_repeated and _digest_of(summary) in logged.without_step:
            return True
        logged.count_new(len(summary.value))
        return False


def _digest_of(summary: Any) -> Hashable:
    """Return a digest that an equal summary has in every process.

    The hyperparameters are a serialized protobuf map, whose order differs between processes.
    """
    if [one.tag for one in summary.value] != ["_hparams_/session_start_info"]:
        return digest(summary.SerializeToString())
    return _fields(summary.value[0].metadata.plugin_data.content, depth=2)


def _fields(message: bytes | int, depth: int) -> Hashable:
    """Return the set of a serialized message's fields, and likewise of the messages in them.

    It needs no schema, of which TensorBoard and tensorboardX each have their own.
    """
    if not depth or not isinstance(message, bytes):
        return message
    # The imports are here because only a script that writes events is sure to have protobuf.
    from google.protobuf.empty_pb2 import Empty  # type: ignore[import-untyped]
    from google.protobuf.unknown_fields import UnknownFieldSet  # type: ignore[import-untyped]

    fields = UnknownFieldSet(Empty.FromString(message))
    return frozenset((one.field_number, _fields(one.data, depth - 1)) for one in fields)


def _remember_rank(writer: Any) -> None:
    """Record that this rank logs to the writer's file. Call before its first summary."""
    events = getattr(writer, "event_writer", None)
    events = getattr(events, "_ev_writer", events)  # tensorboardX has one more layer
    path = getattr(events, "_file_name", None)
    if path is not None and (owner := only_choice("event file", Path(path).name)) is not None:
        owner.keep(own_rank())


def _is_from_another_rank(path: Path) -> bool:
    """Return True if another rank is known to have written this event file.

    The rank is unknown for a file from an older release.
    """
    owner = only_choice("event file", path.name)
    return owner is not None and owner.earlier not in (None, own_rank())


def _earlier_events(folder: str, event_class: Any) -> LoggedValues:
    """Return what earlier starts have logged in a folder.

    The folder may also hold the files of other jobs, and of other ranks that log the same tags.
    """
    logged = LoggedValues()
    if (made := choice("events", without_time(folder), own_rank())) is None:
        return logged
    paths = [path for path in sorted(Path(folder).glob("*tfevents*")) if path.is_file()]
    if made.earlier is None:
        made.keep([path.name for path in paths if _has_summaries(path, event_class)])
        return LoggedValues(_position(folder))  # a script may make a writer for each epoch
    ours = [
        path for path in paths if not (path.name in made.earlier or _is_from_another_rank(path))
    ]
    files = [
        [event_class.FromString(data) for data, _ in tf_records(str(path), None)] for path in ours
    ]
    # File names do not sort by age: they have whole seconds, and then a number such as 10 or 9.
    files = sorted(filter(None, files), key=lambda events: events[0].wall_time)
    for event in itertools.chain.from_iterable(files):
        if event.step == 0 and event.summary.value:
            logged.without_step.add(_digest_of(event.summary))
        for value in event.summary.value:
            logged.add(value.tag, event.step, value.simple_value)
    return logged


def _has_summaries(path: Path, event_class: Any) -> bool:
    return any(
        event_class.FromString(data).HasField("summary") for data, _ in tf_records(str(path), None)
    )
