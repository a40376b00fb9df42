"""`unbroken health`: its JSON, exit codes and messages."""

import json
import shlex
import signal
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from unbroken.cli.health import app

CSV = "name, temperature.gpu, power.draw [W], remapped_rows.failure\n[red]\x1b[2J, 50, [N/A], Yes\n"


def test_saved_output():
    result = CliRunner().invoke(app, ["--from", "-", "--json"], input=CSV)
    report = json.loads(result.stdout)
    (device,) = report["devices"]
    assert (result.exit_code, report["verdict"], device["temp_c"], device["power_w"]) == (
        1,
        "failing",
        50,
        None,
    )
    assert "N/A" in device["missing"]["power_w"]
    assert "replace" in report["remedy"]
    assert len(report["indicators"]) >= 35
    assert all(
        one["unit"] and one["source"] and (one["value"] is None) == bool(one["reason"])
        for one in report["indicators"]
    )


def test_text_from_a_file_stays_text():
    output = CliRunner().invoke(app, ["--from", "-", "--expect-gpus", "2"], input=CSV).stdout
    assert "[red]" in output and "\x1b" not in output
    assert "found 1 of 2 accelerators" in output


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--from -", "unknown format"),
        ("--from no-such-file", "cannot read"),
        ("--from - --watch", "without --watch"),
        ("--interval 0", "positive time"),
        ("--check no-such-program", "no such executable"),
        ("--dcgm http://", "HTTP address"),
        ("train x --alarm-cost 1h", "must be below"),
    ],
)
def test_bad_input(arguments, message):
    result = CliRunner().invoke(app, [*arguments.split(), "--json"], input="hello")
    assert result.exit_code == 2
    assert message in json.loads(result.stdout)["error"]["text"]


@pytest.mark.long
def test_watch_without_torch_reports_and_records_a_failing_check(tmp_path):
    script = (
        "import signal, sys; signal.signal(signal.SIGINT, signal.default_int_handler); "
        "sys.modules.update(torch=None, pandas=None);from unbroken.cli.app import main; main()"
    )
    check = shlex.join(["sh", "-c", "test -e seen && echo pump stopped && exit 2; touch seen"])
    command = [
        sys.executable,
        "-c",
        script,
        "health",
        "--watch",
        "--json",
        "--interval",
        "0.05s",
        "--check",
        check,
        "--record",
        ".",
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=tmp_path) as process:
        first, second = process.stdout.readline(), process.stdout.readline()
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=60)
    assert "pump stopped" not in first and "pump stopped" in second
    assert (json.loads(second)["verdict"], process.returncode) == ("failing", 1)
    assert ",host,1," in next(tmp_path.rglob("*.csv")).read_text()


def test_a_healthy_verdict_says_what_it_could_not_see():
    output = (
        CliRunner()
        .invoke(
            app, ["--from", "-"], input="index, temperature.gpu\n0, 40\n[ 1.000000] eth0: renamed"
        )
        .stdout
    )
    assert "healthy" in output
    assert [line.split(" (")[0] for line in output.splitlines()[-2:]] == [
        "not checked: network ports",
        "not checked: disks",
    ]
    assert "kernel log" not in output
