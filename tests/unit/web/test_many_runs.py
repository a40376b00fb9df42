"""`status`, `report` and the dashboard on a folder of runs."""

import json
import shutil
import time

import pytest
from prometheus_client.parser import text_string_to_metric_families
from starlette.testclient import TestClient
from typer.testing import CliRunner

from tests.rigs.many_runs import MARKUP, write_run
from tests.rigs.timed_run import TimedRun
from unbroken.cli import many_runs
from unbroken.cli.app import app
from unbroken.core.ports import SystemClock
from unbroken.core.restarts.board import Board, Waiting
from unbroken.reporting import run_folders
from unbroken.reporting.run_folders import find_runs
from unbroken.store.logs.board import write_board
from unbroken.store.logs.journal import read_outline
from unbroken.store.tiers.disk import DiskTier
from unbroken.store.tiers.object import ObjectTier
from unbroken.web.fleet import key_of
from unbroken.web.server import make_app
from unbroken.web.watcher import Options

STATES = {
    "z/damaged": "damaged",
    MARKUP: "dead",
    "stalled": "stalled",
    "stopped": "stopped",
    "live": "running",
    "a/b/done": "finished",
}
"""Most urgent first."""


@pytest.fixture(scope="module")
def team(tmp_path_factory):
    folder = tmp_path_factory.mktemp("team")
    for name, state in STATES.items():
        write_run(folder / name, state, node="gpu-7" if name == "live" else "gpu-3")
    (folder / "notes.txt").write_text("not a run")
    return folder


def output(*words):
    result = CliRunner().invoke(app, list(map(str, words)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.stdout


def loaded(folder):
    fleet = many_runs.fleet_of(str(folder), find_runs(str(folder)), Options(), with_metrics=True)
    for name in fleet.unloaded():
        fleet.load(name)
    return fleet


@pytest.mark.parametrize("seconds_for_histories", [0, 3600])
def test_runs_that_need_action_come_first(team, monkeypatch, seconds_for_histories):
    monkeypatch.setattr(many_runs, "STATUS_READING_S", seconds_for_histories)
    answer = json.loads(output("status", team, "--json"))
    assert [run["name"] for run in answer["runs"]] == list(STATES)
    assert [run["state"] for run in answer["runs"]] == [
        "unreadable",
        "dead",
        "stalled",
        "stopped",
        "running",
        "finished",
    ]
    assert [run["level"] for run in answer["runs"]] == [
        "act",
        "act",
        "act",
        "watch",
        "fine",
        "fine",
    ]
    assert answer["totals"]["unread"] == (1 if seconds_for_histories else 6)


def test_the_totals_are_the_sums_of_the_single_reports(team):
    totals = json.loads(output("report", team, "--json"))["totals"]
    single = json.loads(output("report", team / "live", "--json"))
    lost = {
        cause: 5 * hours
        for cause, hours in single["device_hours"].items()
        if hours and cause != "productive"
    }
    assert totals["by_cause"] == pytest.approx(lost, abs=0.01)
    incident_h = sum(single["incidents"][0]["lost_s"].values()) * 32 / 3600
    assert [(one["node"], one["failures"]) for one in totals["by_node"]] == [
        ("gpu-3", 4),
        ("gpu-7", 1),
    ]
    assert [one["gpu_hours"] for one in totals["by_node"]] == pytest.approx(
        [4 * incident_h, incident_h], abs=0.01
    )


def test_an_error_of_the_script_does_not_count_for_its_node(tmp_path):
    run = TimedRun(tmp_path / "run")
    run.start()
    for kind in ("script", "storage", "network", "device"):
        run.train(3)
        run.start(run.step, after_s=9)
        run.event("recovery", rank=1, node=kind, cause={"kind": kind, "rank": 1, "node": kind})
    assert [
        one["node"] for one in json.loads(output("report", tmp_path, "--json"))["totals"]["by_node"]
    ] == ["device"]


def test_names_stay_text(team, tmp_path):
    text = output("report", team, "--html", tmp_path / "page.html")
    assert MARKUP[:-4] in text and "\x1b" not in text
    client = TestClient(make_app(loaded(team), "t", SystemClock()))
    client.headers["Authorization"] = "Bearer t"
    for page in (
        (tmp_path / "page.html").read_text(),
        client.get("/").text,
        client.get(f"/runs/{key_of(MARKUP)}/").text,
    ):
        assert "&lt;img" in page and "<img" not in page and "\x1b" not in page


def test_one_server_has_each_run_its_metrics_and_their_curves(team):
    client = TestClient(
        make_app(loaded(team), "s3cret", SystemClock()), base_url="http://localhost"
    )
    paths = [f"/runs/{key_of('live')}/{path}" for path in ("", "charts/metrics", "static/live.js")]
    assert {client.get(path).status_code for path in ("/", "/metrics", *paths)} == {401}
    client.headers["Authorization"] = "Bearer s3cret"
    assert [client.get(path).status_code for path in (*paths, "/runs/none/")] == [
        200,
        200,
        200,
        404,
    ]

    families = list(text_string_to_metric_families(client.get("/metrics").text))
    assert len({family.name for family in families}) == len(families)
    steps = {
        one.labels["run"]: one.value
        for family in families
        for one in family.samples
        if one.name == "unbroken_step"
    }
    assert len(steps) == 5 and steps[f"{team}/live"] == 40

    panel = client.get(
        "/charts/metrics",
        params={"runs": f"{key_of('live')},{key_of('stopped')}", "search": "loss"},
    ).json()
    assert [(line["name"], line["x"][-1]) for line in panel["charts"][0]["lines"]] == [
        ("live", 40),
        ("stopped", 40),
    ]


def test_a_job_in_an_outage_is_listed_as_waiting_even_before_its_first_step(tmp_path):
    write_run(tmp_path / "old", "dead")
    waiting = Waiting(subject="storage", error="Stale file handle", lasted_s=5, limit_s=600)
    for name in ("new", "old"):
        write_board(DiskTier(str(tmp_path / name)), Board(time_s=time.time(), waiting=waiting))
    runs = json.loads(output("status", tmp_path, "--json"))["runs"]
    assert [(run["name"], run["state"]) for run in runs] == [("new", "waiting"), ("old", "waiting")]
    assert all("waiting for storage" in run["concerns"][0]["text"] for run in runs)


def test_runs_come_and_go(tmp_path):
    write_run(tmp_path / "old", "finished")
    fleet = loaded(tmp_path)
    write_run(tmp_path / "new", "running")
    shutil.rmtree(tmp_path / "old")
    fleet.search()
    fleet.update()
    assert {name: view.step for name, view in fleet.views().items()} == {"new": 40}


def test_links_count_once_and_a_run_is_not_a_folder_of_runs(team, tmp_path):
    for name, target in {"one": team / "live", "two": team / "live", "loop": tmp_path}.items():
        (tmp_path / name).symlink_to(target)
    shutil.copytree(
        team / "stopped", tmp_path / "headless", ignore=shutil.ignore_patterns("run.json")
    )
    assert list(find_runs(str(tmp_path))) == ["headless", "one"]
    assert (
        find_runs(str(team / "live"))
        == find_runs(str(tmp_path / "headless"))
        == find_runs(str(tmp_path / "absent"))
        == {}
    )


def test_a_prefix_of_a_bucket(team, monkeypatch):
    monkeypatch.setattr(run_folders, "tier_at", ObjectTier)
    monkeypatch.setattr(run_folders, "is_object", lambda root: True)
    assert list(find_runs((team / "a").as_uri())) == ["b/done"]
    assert find_runs((team / "live").as_uri()) == {}


@pytest.mark.parametrize("steps", [50, 3000])
def test_an_outline_has_the_start_the_last_steps_and_the_last_event_of_each_name(tmp_path, steps):
    run = TimedRun(tmp_path)
    run.start()
    for _ in range(2):
        run.train(steps // 2)
        run.event("captured")
    begin, start, *last, captured = read_outline(run.repository.tier, "main", 0, 10)
    assert (begin.base_step, start.name, captured.step) == (0, "start", steps)
    assert [record.step for record in last] == list(range(steps - 9, steps + 1))


def test_options_of_one_run_are_refused(team):
    result = CliRunner().invoke(app, ["status", str(team), "--total-steps", "5"])
    assert result.exit_code == 2 and "--total-steps is for one run" in result.stderr


def test_one_run_says_how_it_ended(team):
    assert output("status", team / "a/b/done").startswith("finished: ")
    assert json.loads(output("status", team / "a/b/done", "--json"))["state"] == "stopped"
    stopped = output("status", team / "stopped")
    assert "time limit" in stopped and "job: slurm 4700" in stopped
    assert "unfinished" in output("report", team / "stopped") and "unfinished" not in output(
        "report", team / "a/b/done"
    )


def test_a_job_without_snapshots_is_listed_among_the_others(tmp_path):
    write_run(tmp_path / "done", "finished")
    (tmp_path / "bare").mkdir()
    board = Board(time_s=time.time(), unprotected="its loop has no trainer")
    write_board(DiskTier(str(tmp_path / "bare")), board)
    runs = json.loads(output("status", tmp_path, "--json"))["runs"]
    assert [run["state"] for run in runs] == ["unprotected", "finished"]
