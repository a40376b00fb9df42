"""Which values of a restart count as logged already."""

import csv
import time
from functools import partial
from itertools import combinations, count
from operator import attrgetter
from pathlib import Path
from types import SimpleNamespace

import pytest
from lightning.fabric.loggers.csv_logs import _ExperimentWriter
from tensorboard.plugins.hparams.plugin_data_pb2 import HParamsPluginData, SessionStartInfo
from tensorboard.summary.writer import event_file_writer
from torch.utils.tensorboard import summary, writer

from tests.rigs.recorded import RecordedJob
from unbroken.loggers.recordio import tf_records
from unbroken.worker.attach import log_files
from unbroken.worker.attach.logged_values import LoggedValues


def after_restart(values, resumed_at, killed_at, noise=0):
    logged = LoggedValues()
    for entry in values[:killed_at]:
        logged.add(*entry)
    again = [(series, step, value + noise) for series, step, value in values[resumed_at:]]
    return values[:killed_at] + [entry for entry in again if not logged.is_repeat(*entry)]


@pytest.mark.parametrize(("resumed_at", "killed_at"), [(0, 3), (2, 8), (9, 13), (12, 19), (20, 20)])
def test_a_script_that_counts_from_0_in_each_epoch_loses_no_value(resumed_at, killed_at):
    values = [
        entry
        for step in range(16)
        for entry in (("loss", step % 4, 1 / (step + 1)), ("rate", step % 4, 0.1))
    ]
    assert after_restart(values, resumed_at, killed_at) == values


def test_a_repeated_step_is_logged_once_although_noise_has_changed_it():
    values = [("loss", step, 1.0) for step in range(9)]
    assert [step for _, step, _ in after_restart(values, 2, 6, noise=1e-6)] == list(range(9))


def test_values_after_a_lost_buffer_are_not_taken_for_those_of_the_epoch_before():
    logged = LoggedValues()
    for step in range(4):
        logged.add("loss", step, 1.0)
    logged.resume_at(6)
    assert not any(logged.is_repeat("loss", step, 0.5) for step in (2, 3, 0))
    assert logged.position == 7


def trainers_log(step):
    rows = [("loss", step, 1 / step), ("epoch", step, step / 4)]
    return rows + ([("eval", step, 2 / step), ("epoch", step, step / 4)] if step % 2 == 0 else [])


@pytest.mark.parametrize(
    "values",
    [
        [entry for step in range(1, 6) for entry in trainers_log(step)],
        [(tag, step % 2, 0.1) for step in range(8) for tag in ("rate", "decay")],
    ],
    ids=["in one step", "in each epoch"],
)
def test_a_last_value_that_the_log_has_twice_ends_the_repeats_at_its_second_time(values):
    for resumed_at, killed_at in combinations(range(len(values) + 1), 2):
        if resumed_at and values[resumed_at][1] == values[resumed_at - 1][1]:
            continue  # a snapshot is between two steps
        logged = LoggedValues()
        for entry in values[:killed_at]:
            logged.add(*entry)
        logged.resume_at(resumed_at)
        new = [entry for entry in values[resumed_at:] if not logged.is_repeat(*entry)]
        assert new == values[killed_at:], (resumed_at, killed_at)


def test_a_metric_without_a_position_may_be_logged_twice_in_its_last_step():
    values = [("epoch", step, step / 4) for step in (1, 2, 2, 3, 4, 4, 5)]
    assert after_restart(values, 3, 6) == values


class CsvLog:
    def __init__(self, folder):
        kind = type("Writer", (_ExperimentWriter,), {})
        log_files._patch_csv_writer(kind)
        self._writer = kind(folder)

    def log(self, step, value):
        self._writer.log_metrics({"loss": value}, step)

    def close(self):
        with open(self._writer.metrics_file_path) as file:
            return [(int(row["step"]), float(row["loss"])) for row in csv.DictReader(file)]


class EventLog:
    def __init__(self, folder):
        kind = type("Writer", (writer.FileWriter,), {})
        log_files.patch_tensorboard(SimpleNamespace(FileWriter=kind, event_pb2=writer.event_pb2))
        self._writer = kind(folder)

    def log(self, step, value):
        self._writer.add_summary(summary.scalar("loss", value), step)

    def close(self):
        self._writer.close()
        paths = Path(self._writer.get_logdir()).iterdir()
        records = [data for path in paths for data, _ in tf_records(str(path), None)]
        events = sorted(
            map(writer.event_pb2.Event.FromString, records), key=attrgetter("wall_time")
        )
        return [(event.step, one.simple_value) for event in events for one in event.summary.value]


@pytest.mark.parametrize("kind", [CsvLog, EventLog])
@pytest.mark.parametrize(
    "starts", [[(0, 4), (4, 12)], [(0, 4), (2, 12)], [(0, 3), (1, 4), (4, 7), (5, 12)]], ids=str
)
def test_a_log_that_is_resumed_around_its_first_epochs_end_has_each_value_once(
    tmp_path, monkeypatch, kind, starts
):
    monkeypatch.chdir(tmp_path)
    # The names of the second and third files of events are in the wrong order.
    monkeypatch.setattr(event_file_writer._global_uid, "_value", 8)
    monkeypatch.setattr(time, "time", partial(next, count(time.time() // 1, 1e-5)))
    job = RecordedJob(tmp_path)
    for first, last in starts:
        made = SimpleNamespace(earlier=[] if first else None, keep=bool)
        monkeypatch.setattr(log_files, "choice", lambda *_, made=made: made)
        with job.start():
            log = kind("logs")
            job.train(first)
            for step in job.steps(last):
                log.log((step - 1) % 4, step)
            found = log.close()
    assert found == [(step % 4, step + 1) for step in range(12)]


def hyperparameters(**settings):
    """Return TensorBoard's record of the settings, with its map serialized in the given order."""
    record = summary.hparams(settings, {})[1]
    entries = [
        SessionStartInfo(hparams={name: {"number_value": one}}) for name, one in settings.items()
    ]
    info = b"".join(entry.SerializeToString() for entry in entries)
    field = HParamsPluginData.SESSION_START_INFO_FIELD_NUMBER << 3 | 2
    record.value[0].metadata.plugin_data.content = bytes([field, len(info)]) + info
    return record


@pytest.mark.parametrize(
    ("later", "num_records"), [({"decay": 2, "rate": 1}, 1), ({"rate": 2, "decay": 1}, 2)], ids=str
)
def test_hyperparameters_are_recorded_again_only_if_they_have_changed(
    tmp_path, monkeypatch, later, num_records
):
    monkeypatch.chdir(tmp_path)
    job = RecordedJob(tmp_path)
    for first, settings in ((0, {"rate": 1, "decay": 2}), (2, later)):
        made = SimpleNamespace(earlier=[] if first else None, keep=bool)
        monkeypatch.setattr(log_files, "choice", lambda *_, made=made: made)
        with job.start():
            log = EventLog("logs")
            log._writer.add_summary(hyperparameters(**settings))
            job.train(first)
            for step in job.steps(first + 2):
                log.log(step, step)
            found = log.close()
    assert [step for step, _ in found].count(0) == num_records
