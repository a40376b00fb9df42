"""A restart of an attached job leaves the job's own logs, trackers and checkpoints whole."""

import csv
import struct

import pytest

from tests.rigs.attached import UNMODIFIED, Job

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]


def wandb_steps(folder, tag):
    """Read an offline run. Its log has LevelDB's framing: blocks of 32 KiB, and fragments with a checksum, a length and a type."""
    from wandb.proto.wandb_internal_pb2 import Record

    data, offset, record, rows = next(folder.glob("*.wandb")).read_bytes(), 7, b"", []
    while offset + 7 <= len(data):
        _, length, kind = struct.unpack_from("<IHB", data, offset)
        record += data[offset + 7 : offset + 7 + length]
        offset += 7 + length
        if -offset % 32768 < 7:
            offset += -offset % 32768
        if kind in (1, 4):  # whole, or the last fragment
            rows.append({item.key or item.nested_key[0]: item.value_json for item in Record.FromString(record).history.item})
            record = b""
    return [int(row.get("train/global_step") or row["trainer/global_step"]) for row in rows if tag in row]


@pytest.mark.parametrize(("stack", "tag", "steps"), [("lightning", "loss", range(12)), ("trainer", "train/loss", range(1, 13))])
def test_every_tracker_continues_one_run_with_each_step_once(tmp_path, monkeypatch, stack, tag, steps):
    offline = {
        "WANDB_MODE": "offline",
        "WANDB_ERROR_REPORTING": "false",
        "MLFLOW_TRACKING_URI": (tmp_path / "mlruns").as_uri(),
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "MLFLOW_ALLOW_FILE_STORE": "true",
    }
    for name, value in offline.items():
        monkeypatch.setenv(name, value)
    from mlflow import MlflowClient
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    (tmp_path / "fault").touch()
    command = ["python", UNMODIFIED / "logging_script.py", stack]
    job = Job(tmp_path, command, attach=[], env=offline | {"UNBROKEN_LOSE_AT_MOST": "4 steps"}).finish()
    assert "Repeating " in job.errors and "turned off" not in job.errors, job.errors

    (folder,) = {path.parent for path in (tmp_path / "tensorboard").rglob("*tfevents*")}
    assert [event.step for event in EventAccumulator(str(folder)).Reload().Scalars(tag)] == list(steps)
    started = list((tmp_path / "wandb").glob("offline-run-*"))
    assert (len(started), len({path.name.rpartition("-")[2] for path in started})) == (2, 1)
    assert [step for path in sorted(started) for step in wandb_steps(path, tag)] == list(steps)
    client = MlflowClient()
    (run,) = client.search_runs(["0"])
    assert sorted(metric.step for metric in client.get_metric_history(run.info.run_id, "loss")) == list(steps)
    assert run.info.status == "FINISHED"
    if stack == "lightning":
        (path,) = (tmp_path / "csv").rglob("metrics.csv")
        assert [int(row["step"]) for row in csv.DictReader(path.read_text().splitlines())] == list(steps)


@pytest.mark.parametrize(
    ("arguments", "code", "saved"),
    [
        (["torch"], 4, [4, 8]),
        (["safetensors"], 4, [4, 8]),
        (["renamed", "resume"], 0, [4, 8, 12]),
        (["nothing"], 0, [4, 8, 4, 8, 12]),
    ],
)
def test_an_unprotected_loop_is_restarted_unless_it_would_overwrite_its_checkpoint(tmp_path, arguments, code, saved):
    job = Job(tmp_path, ["python", UNMODIFIED / "saving_loop.py", *arguments], attach=[]).finish(code)
    assert [int(line.split()[1]) for line in job.output.splitlines() if line.startswith("saved")] == saved
    assert "no trainer to attach to" in job.errors
    assert (f"would overwrite {tmp_path / 'saved'}" in job.errors) == bool(code)
