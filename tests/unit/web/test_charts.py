"""The points behind the dashboard's charts and the report's."""

import re
import struct
import subprocess
import sys

import numpy as np
import pytest

from tests.rigs.large_job import HOT, write_health
from tests.rigs.monitors import MonitoredJob, placement
from tests.rigs.timed_run import TimedRun
from unbroken.cluster.health.reviewer import Reviewer
from unbroken.core.journal.records import EventRecord, StepRecord
from unbroken.core.ports import SystemClock
from unbroken.health.files import job_directory
from unbroken.health.job.reports import NodeReport, RankTimes, node_readings, read_health
from unbroken.health.options import HealthOptions
from unbroken.health.recorder import Recorder
from unbroken.health.records import Device, Sample
from unbroken.reporting.timeline import to_utc
from unbroken.web.chart_data import COLUMNS, FIRST_CHARTS, MetricChoice, metric_panel, rank_panel
from unbroken.web.charts import curve_chart
from unbroken.web.dashboard import dashboard_page
from unbroken.web.series import EXACT_POINTS, MAX_SERIES, Curve, Metrics, columns
from unbroken.web.telemetry import read_telemetry
from unbroken.web.watcher import Options, Watcher


@pytest.fixture
def run(tmp_path):
    """Steps of 1 s, whose loss is their number.

    It fails after step 30, and resumes from step 20 on a host with another clock.
    """
    run = TimedRun(tmp_path)
    run.start()
    run.train(30, loss=float)
    run.start(20, after_s=100, killed=True, uptime_s=77)
    run.train(20, loss=float)
    run.event("metrics", **{f"layer{index}/Norm": index for index in range(12)})
    run.renew_lease(nodes=1)
    return run


def view_of(run):
    return Watcher(str(run.folder), Options(), run).update()


def test_the_time_axis_spans_restarts_on_other_hosts(run):
    panel = metric_panel(view_of(run).history, MetricChoice(by_time=True))
    (kept,), (discarded,) = panel.charts[0].lines, panel.charts[0].discarded
    assert kept.y == list(range(1, 41))
    assert np.subtract(kept.x, run.epoch_s).tolist() == [*range(6, 26), *range(141, 161)]
    assert np.subtract(discarded.x, run.epoch_s).tolist() == list(range(25, 36))
    assert panel.charts[2].lines[0].x == [kept.x[-1]], "a logged metric has the time of its step"
    assert [(mark.x - run.epoch_s, mark.text) for mark in panel.marks] == [
        (35, "step 30: rank 1: SIGKILL")
    ]


def test_the_last_steps_are_the_same_on_both_axes(run):
    history = view_of(run).history
    by_step, by_time = (
        metric_panel(history, MetricChoice(by_time=by_time, last_steps=5))
        for by_time in (False, True)
    )
    assert by_step.range == (35, 40) and by_time.range == (run.epoch_s + 155, run.epoch_s + 160)
    assert by_step.charts[0].lines[0].y == by_time.charts[0].lines[0].y == list(range(34, 41))
    assert by_step.marks == by_step.charts[0].discarded == []


def test_the_last_steps_end_at_the_run_even_for_a_metric_that_is_logged_rarely(run):
    run.train(30)
    assert metric_panel(view_of(run).history, MetricChoice(search="layer", last_steps=5)).range == (
        65,
        70,
    )


def test_the_newest_point_is_inside_the_range_of_a_time_axis(run):
    run.train(1, step_s=0.0006)
    panel = metric_panel(view_of(run).history, MetricChoice(by_time=True))
    assert panel.charts[0].lines[0].x[-1] == panel.range[1]


def test_metrics_are_filtered_ordered_and_limited(run):
    def names(**choice):
        panel = metric_panel(view_of(run).history, MetricChoice(**choice))
        return [chart.name for chart in panel.charts], panel.more

    assert names(search="1/norm") == (["layer1/Norm", "layer11/Norm"], 0)
    assert names(first="layer11/Norm", limit=2) == (["layer11/Norm", "loss"], 12)
    assert names()[1] == 14 - FIRST_CHARTS and names(search="absent") == ([], 0)


def test_a_million_points_fit_a_chart_with_their_spikes_and_zoom_to_single_steps():
    points = np.column_stack([np.arange(1e6), np.random.default_rng(0).normal(size=10**6)])
    points[[777, 500_001], 1] = 99, -99
    x, low, middle, high = columns(points, 0, 1e6, COLUMNS)
    assert COLUMNS / 2 <= len(x) <= COLUMNS and (high.max(), low.min()) == (99, -99)
    assert middle[0] == np.median(points[:2048, 1])
    assert (points[699:802] == columns(points, 700, 800, COLUMNS)[[0, 2]].T).all()
    assert len(curve_chart("loss", Curve(points, []), [])) < 60_000


def test_memory_is_bounded_and_thinning_keeps_spikes_the_end_and_sparse_metrics(monkeypatch):
    monkeypatch.setattr("unbroken.web.series._PENDING_POINTS", 5000)
    metrics, values = Metrics(max_points=15_000), np.random.default_rng(0).normal(size=40_000)
    values[[777, 20_001]] = 99, -99
    for step, value in enumerate(values.tolist()):
        metrics.observe(
            0,
            StepRecord(
                step=step,
                units=(),
                num_samples=1,
                loss=struct.pack(">d", value).hex(),
                clock=(),
                time_s=step,
            ),
        )
        if step % 100 == 0:
            metrics.observe(0, EventRecord(name="metrics", step=step, facts={"sparse": 1}))
    series = metrics.points()
    assert sum(map(len, series.values())) <= 15_000 and len(series["sparse"]) == 400
    assert {777, 20_001} <= set(series["loss"][:, 0]) and (
        series["loss"][-EXACT_POINTS:, 1] == values[-EXACT_POINTS:]
    ).all()


def test_the_number_of_series_is_bounded_and_only_finite_numbers_count():
    metrics, facts = (
        Metrics(),
        {"text": "warm-up", "nan": {"float": "nan"}} | {f"m{index}": 1 for index in range(500)},
    )
    metrics.observe(0, EventRecord(name="metrics", step=1, facts=facts))
    assert list(metrics.points()) == [f"m{index}" for index in range(MAX_SERIES - 1)]


@pytest.mark.parametrize(
    "values",
    [[0.0], [0.0, 0.0], [5.0, 5.0], [1e-320, 0.0], [-9e299, 9e299], [1e15, 1e15 + 1]],
    ids=str,
)
def test_flat_and_extreme_curves_are_drawn(values):
    chart = curve_chart("x", Curve(np.array(list(enumerate(values, 1)), float), []), [])
    assert "<polyline" in chart and "nan" not in chart and "inf" not in chart


def test_one_slow_rank_and_one_hot_node_stand_out_among_thousands(run):
    run.ranks = 8192
    write_health(run, 1024, {700: HOT})
    view = view_of(run)
    (chart,) = rank_panel(view.health, None).charts
    slowest = int(np.argmax(chart.lines[0].y))
    assert len(chart.labels) == COLUMNS and (chart.lines[0].x[slowest], chart.labels[slowest]) == (
        5606,
        "gpu-0700",
    )
    assert rank_panel(view.health, (5600, 5610)).charts[0].lines[0].x == list(range(5599, 5612))
    page = dashboard_page(view, view.read_s, "temp_c")
    assert (
        re.findall(r'<i class="shade-5" data-tip="([\w-]+)', page) == ["gpu-0700"]
        and "<tr><td>5,606</td>" in page
    )


def test_a_node_is_represented_by_its_worst_accelerator():
    values = [{"temp_c": 60, "util_pct": 3}, {"temp_c": 88, "util_pct": 99}, {}]
    devices = [Device(f"gpu{index}", "gpu", "test", values=one) for index, one in enumerate(values)]
    assert node_readings([*devices, Device("nvme0", "disk", "test", values={"temp_c": 95})]) == {
        "temp_c": 88,
        "util_pct": 3,
    }


def test_telemetry_is_found_in_a_health_dir(tmp_path):
    job = MonitoredJob(tmp_path, dir=str(tmp_path / "elsewhere"))
    job.sample(), job.sample()
    job.close()
    assert read_health(str(job.run), "main", 0).telemetry == str(tmp_path / "elsewhere")
    assert len(read_telemetry(tmp_path / "elsewhere", "n1")["mem_available_pct"]["host"]) == 2


def test_telemetry_spans_files_skips_damage_and_is_bounded(tmp_path, monkeypatch):
    def temperatures():
        return read_telemetry(tmp_path, "n")["temp_c"]["gpu0"][:, 1].tolist()

    recorder = Recorder(tmp_path, "n", 64_000)
    for second in range(100):
        recorder.record(
            to_utc(second),
            Sample([Device("gpu0", "gpu", "test", values={"temp_c": second})]),
            failed=False,
        )
    files = sorted(tmp_path.glob("n/telemetry-*.csv"))
    assert len(files) > 3 and temperatures() == list(range(100))
    with files[-1].open("ab") as file:
        file.write(
            b"\xff\0,garbage\n"
            + f"{to_utc(100)},n,gpu0,0,,,inf\n{to_utc(101)},n,gpu0,0,,,6".encode()
        )
    assert temperatures() == list(range(100))
    monkeypatch.setattr("unbroken.web.telemetry.MAX_BYTES", 6000)
    assert 0 < len(newest := temperatures()) < 50 and newest == list(range(100 - len(newest), 100))


@pytest.mark.long
def test_a_report_needs_no_web_extra_and_loads_nothing(run):
    without = (
        "import sys; sys.modules.update(starlette=None, uvicorn=None, prometheus_client=None); "
        "from unbroken.cli.app import app; app()"
    )
    subprocess.run(
        [sys.executable, "-c", without, "report", run.folder, "--html", run.folder / "report.html"],
        check=True,
    )
    page = (run.folder / "report.html").read_text()
    assert page.count('<div class="chart">') == 14 and not re.search("<script|<link|src=", page)


def test_a_rank_keeps_its_last_times_after_its_worker_has_exited(tmp_path):
    options, times = HealthOptions(), {0: RankTimes(1, 0.1, 0.01), 1: RankTimes(2, 0.1, 0.01)}
    directory = job_directory(str(tmp_path), "main")
    directory.mkdir(parents=True)
    reviewer = Reviewer(options, placement(tmp_path, 0, 1), directory, tmp_path, SystemClock())
    for ranks, reported in (((0, 1), times), ((0, 1), {0: times[0]}), ((0,), {})):
        reviewer.review([NodeReport("n", 0, ranks, rank_times=reported)])
        assert read_health(str(tmp_path), "main", 0).rank_times == {
            rank: times[rank] for rank in ranks
        }
