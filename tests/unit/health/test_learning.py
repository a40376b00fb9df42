"""Recording, training and scoring.

The fleet is synthetic: it tests the pipeline and says nothing about real accuracy.
"""

import json

import numpy as np
import pandas as pd
import pytest
from typer.testing import CliRunner

from unbroken.cli.health import app
from unbroken.core.ports import SystemClock
from unbroken.health.learning.dataset import Dataset, load_dataset
from unbroken.health.learning.model import (
    Model,
    RiskEstimator,
    calibrate,
    evaluate,
    score_alarms,
    train,
)
from unbroken.health.learning.tables import read_table
from unbroken.health.monitor import Monitor
from unbroken.health.predictor import Predictor
from unbroken.health.recorder import Recorder
from unbroken.health.records import Device, Sample


def fleet(warning_c):
    """Four nodes fail every 100 samples, and run `warning_c` hotter for the 30 minutes before."""
    node, step = np.divmod(np.arange(4000), 1000)
    phase = (step + 20 * node) % 100
    temperature = (
        np.random.default_rng(0).normal(60, 1, 4000)
        + warning_c * (phase >= 93)
        + 30 * (phase == 99)
    )
    return pd.DataFrame(
        {"time": 300 * step, "node": node, "temp_c": temperature, "failed": phase == 99}
    )


def load(table, directory):
    table.to_csv(directory / "fleet.csv", index=False)
    return load_dataset([directory / "fleet.csv"])


def gpu(temperature):
    return Sample([Device("gpu0", "gpu", "test", values={"temp_c": temperature})])


def test_train_evaluate_and_apply(tmp_path):
    table, path = fleet(15), tmp_path / "model.json"
    table.to_csv(tmp_path / "t.csv", sep=";")
    table.drop(columns="failed").assign(time=pd.to_datetime(table["time"], unit="s")).to_parquet(
        tmp_path / "t.parquet"
    )
    table[table["failed"]].to_csv(tmp_path / "f.csv")
    commands = (
        ["train", tmp_path / "t.csv", "--lead", "0"],
        ["evaluate", tmp_path / "t.parquet", "--failures", tmp_path / "f.csv"],
    )
    for command in commands:
        score = json.loads(
            CliRunner()
            .invoke(
                app, [*map(str, command), "--model", str(path), "--json"], catch_exceptions=False
            )
            .stdout
        )
        assert (
            score.items()
            >= {"failures": 12, "precision": 1, "recall": 1, "median_lead_time_s": 1800}.items()
        )
    estimator = RiskEstimator(Model.load(path))
    assert estimator.estimate(0, gpu(60)) < 0.05
    assert estimator.estimate(1800, gpu(75)) > 0.5
    path.write_text(path.read_text().replace("leaf_value=", "leaf_value=1", 1))
    with pytest.raises(ValueError, match="damaged"):
        Model.load(path)


@pytest.mark.parametrize(("ramp_s", "recall"), [(5400, 1), (1200, pytest.approx(0, abs=0.2))])
def test_the_default_model_warns_30_minutes_ahead_if_it_can_and_otherwise_late(
    tmp_path, ramp_s, recall
):
    table, path = fleet(0), tmp_path / "model.json"
    left_s = 300 * (98 - (table["time"] // 300 + 20 * table["node"]) % 100)
    table["temp_c"] += 15 * (1 - left_s / ramp_s).clip(lower=0)
    load(table, tmp_path)
    result = CliRunner().invoke(app, ["train", str(tmp_path), f"--model={path}", "--json"])
    assert json.loads(result.stdout)["recall"] == recall
    model = Model.load(path)
    assert (model.lead_s, model.horizon_s) == (1800, 3600)
    assert model.per_window(0.75) == 0.5
    estimator = RiskEstimator(model)
    for time_s, temperature in table.loc[:98, ["time", "temp_c"]].tail(26).to_numpy():
        just_before = estimator.estimate(time_s, gpu(temperature))
    assert just_before > model.threshold
    monitor = Monitor(SystemClock(), Predictor(), model_path=path)
    assert monitor.assess(gpu(60))[1] == model.per_window(RiskEstimator(model).estimate(0, gpu(60)))


def test_an_alarm_that_is_too_early_does_not_hide_the_next_one():
    rows = pd.DataFrame({"node": "a", "time": range(0, 3900, 300)})
    data = Dataset(rows, pd.DataFrame({"node": ["a"], "time": [3900]}))
    score = score_alarms(data, np.ones(len(rows), bool), 3600, 1800)
    assert (score.alarms, score.predicted, score.median_lead_time_s) == (2, 1, 2100)


@pytest.mark.long
def test_failures_without_a_warning_are_not_predicted(tmp_path):
    data = load(fleet(0), tmp_path)
    score = evaluate(train(data, 0.2), data)
    assert (score.recall, score.precision) == (0, None)


@pytest.mark.long
def test_training_and_evaluation_share_no_data(tmp_path):
    table = fleet(15)
    model = train(load(table, tmp_path), 0.2)
    is_later = table["time"] > model.trained_until
    table.loc[is_later, "temp_c"] = 0
    assert train(load(table, tmp_path), 0.2) == model
    with pytest.raises(ValueError, match="Pass later telemetry"):
        evaluate(model, load(table[~is_later], tmp_path))


def test_calibration_recovers_the_true_odds():
    random = np.random.default_rng(0)
    margins = random.normal(0, 3, 20000)
    assert calibrate(margins, random.logistic(size=20000) < 0.5 * margins - 2) == pytest.approx(
        (0.5, -2), abs=0.06
    )


def test_alarms_are_counted_once_per_horizon():
    rows = pd.DataFrame({"node": "a", "time": [0, 300, 43200]})
    score = score_alarms(
        Dataset(rows, pd.DataFrame({"node": ["a", "a", "b"], "time": [900, 43200, 43500]})),
        np.ones(3, bool),
        1800,
    )
    assert (
        score.precision,
        score.recall,
        score.median_lead_time_s,
        score.false_alarms_per_node_day,
    ) == (0.5, 1 / 3, 900, 2)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("when,node,x\n1,a,1", "including time and node"),
        ("time,node,x\n01/02/2025,a,1", "row 1 has time='01/02/2025'"),
        ("time;node;x\n1;a;1,500", "a plain number"),
        ("time,node,x\n45730,a,1\n45731,a,1", "--time-unit"),
        ("time,node,x\n1.74E+09,a,1", "rounded"),
        ("time,node,x\n1,a,1\n,a,1", "row 2 has time"),
        ("time,node,x\n1,a,1", "no failures are given"),
        ("time,node,x,failed\n", "no readings"),
        ("time,node,x,failed\n1,a,1,0", "too few failures"),
        ("time,node,x,failed\n1,a,1,1", "too few failures"),
    ],
)
def test_bad_tables(tmp_path, text, message):
    (tmp_path / "t.csv").write_text(text)
    with pytest.raises(ValueError, match=message):
        train(load_dataset([tmp_path]), 0.2)


@pytest.mark.long
def test_recording_is_bounded_across_restarts_and_can_be_loaded(tmp_path):
    for step in range(300):
        if step % 70 == 0:
            recorder = Recorder(tmp_path, "007", 48_000)
        recorder.record(str(300 * step), gpu(step), failed=step >= 297)
        assert sum(path.stat().st_size for path in tmp_path.rglob("*.csv")) <= 48_000
    with max(tmp_path.rglob("*.csv")).open("a") as file:
        file.write("900")  # a row that is still being written
    data = load_dataset([tmp_path])
    assert data.failures.to_numpy().tolist() == [["007", 300 * 297]]
    assert data.rows["temp_c:max"].tolist()[-100:] == list(range(197, 297))


def test_preserved_telemetry_is_bounded(tmp_path):
    recorder = Recorder(tmp_path, "a", 64_000)
    for step in range(200):
        recorder.record(str(300 * step), gpu(step), failed=False)
        recorder.preserve(str(300 * step + 1), failed=step < 100)
    kept = sorted(tmp_path.glob("a/failure-*"))
    assert len(kept) == 6 and all(4000 < path.stat().st_size < 6000 for path in kept)
    assert load_dataset(kept[-1:]).rows["temp_c:max"].tolist()[-10:] == list(range(90, 100))


@pytest.mark.parametrize(
    "times",
    [
        ("45730.5", "45730.503472"),
        ("45730,5", "45730,503472"),
        ("45730.5", "2025-03-14 12:05"),
        ("1741953600000", "1741953900000"),
        ("1741953600000000000", "1741953900000000000"),
        ("1,741,953,600", "1,741,953,900"),
        ("202503141200", "202503141205"),
        ("14.03.2025 12:00", "14.03.2025 12:05"),
        ("3/14/2025 12:00 PM", "3/14/2025 12:05 PM"),
    ],
)
def test_times_and_numbers_as_spreadsheets_export_them(tmp_path, times):
    (path := tmp_path / "t.csv").write_text(
        "Fleet export\n\nTime;Node;x\n{};a;1,5\nTime;Node;x\n{};a;1.200,25\n".format(*times)
    )
    assert read_table(path).to_numpy().tolist() == [
        ["a", 1741953600, 1.5],
        ["a", 1741953900, 1200.25],
    ]


@pytest.mark.parametrize(
    ("times", "unit", "failure_s"),
    [
        ((0, 50000), None, 45730),
        (("2025-03-13", "2025-03-15"), None, 1741910400),
        ((45729, 45731), "days", 1741910400),
    ],
)
def test_a_lone_failure_time_is_read_like_the_telemetry(tmp_path, times, unit, failure_s):
    (tmp_path / "t.csv").write_text("time,node,x\n{},a,1\n{},a,1\n".format(*times))
    (tmp_path / "f.csv").write_text("time,node\n45730,a\n")
    assert load_dataset([tmp_path], tmp_path / "f.csv", unit).failures["time"].tolist() == [
        failure_s
    ]


def test_the_threshold_follows_the_planners_costs(tmp_path):
    load(fleet(15), tmp_path)
    costs = [
        f"--set={one}"
        for one in (
            "stall_s=2",
            "migration_s=20",
            "detect_s=10",
            "requeue_s=300",
            "restore_s=30",
            "interval_s=200",
        )
    ]
    CliRunner().invoke(
        app,
        ["train", str(tmp_path), "--gpus=1024", *costs, f"--model={tmp_path}/m.json"],
        catch_exceptions=False,
    )
    assert Model.load(tmp_path / "m.json").threshold == 22 / 440


@pytest.mark.parametrize(
    ("row", "ecc"), [("1;n;61,5;1.200", 1200), ('1,n,"61,5",1.200', 1200), ("1,n,61.5,1.200", 1.2)]
)
def test_the_decimal_mark_of_one_column_settles_another(tmp_path, row, ecc):
    (path := tmp_path / "table.csv").write_text(
        row[1].join(["Time", "Node", "Temp C", "ECC"]) + f"\n{row}\n"
    )
    assert read_table(path, "seconds")[["temp_c", "ecc"]].values.tolist() == [[61.5, ecc]]


def test_a_failure_finds_its_node_under_another_form_of_the_name_or_is_named(tmp_path, capsys):
    nodes = ("gpu1", "gpu10", "gpu2.east", "gpu3.east", "gpu3.west", "10.0.0.1:9400")
    (telemetry := tmp_path / "t.csv").write_text(
        "time,node,x\n" + "".join(f"{time},{node},1\n" for node in nodes for time in (0, 900))
    )
    names = ("GPU1.cluster", "gpu2", "gpu3.west", "10.0.0.1", "gpu3", "gpu4", "10.0.0.2")
    (failures := tmp_path / "f.csv").write_text(
        "time,node\n" + "".join(f"{600 + order},{name}\n" for order, name in enumerate(names))
    )
    data = load_dataset([telemetry], failures)
    assert data.failures["node"].tolist() == ["gpu1", "gpu2.east", "gpu3.west", "10.0.0.1:9400"]
    assert data.labels(900).sum() == 4
    assert "The failures of 10.0.0.2, gpu3, gpu4 match no" in capsys.readouterr().err


def test_grouped_digits_and_totals_in_telemetry(tmp_path):
    (path := tmp_path / "t.csv").write_text(
        '```\ntime,node,x,y\n1,a,61.5,"1,200"\n2,a,\uff16\uff12,3\nTotal,,123.5,"1,203"\n```\n'
    )
    assert read_table(path).to_numpy().tolist() == [["a", 1, 61.5, 1200], ["a", 2, 62, 3]]


@pytest.mark.parametrize(
    "text",
    [
        "Failures in March\n\nTime Stamp;Host Name\n2025-03-01;007\n",
        "Time:,Node:\n2025-03-01,007\n",
        "time,host_name,host\n2025-03-01,other,007\n",
    ],
)
def test_the_titles_of_time_and_node_may_have_spaces_and_punctuation(tmp_path, text):
    (path := tmp_path / "failures.csv").write_text(text)
    assert read_table(path).to_numpy().tolist() == [["007", 1740787200]]
