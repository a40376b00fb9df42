"""The verdicts and the output of `unbroken selftest`, from made-up launches.

tests/e2e/state/test_selftest.py has real ones.
"""

import json
import socket
import tempfile
from pathlib import Path

import pytest
from typer.testing import CliRunner

from unbroken.cli.app import app
from unbroken.cli.selftest import main
from unbroken.cli.selftest.launch import Measured
from unbroken.cli.selftest.workload import Report
from unbroken.core.errors import GaveUp


def measured(weights, resumed_at=None):
    steps = [(1, step) for step in range(1, 7)] + ([(2, resumed_at)] if resumed_at else [])
    reports = [
        Report(rank=0, pid=pid, time_s=10 * pid, step=step, device_bytes=pid * 50_000_000)
        for pid, step in steps
    ]
    reports.append(Report(rank=0, pid=2, time_s=30, weights=weights, sample=[ord(weights)]))
    return Measured(
        reports, step_s=1.25 if resumed_at else 1.0, host_bytes=10**6 * len(steps), killed_s=12.5
    )


@pytest.fixture
def selftest(monkeypatch, tmp_path, tmp_path_factory):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path_factory.mktemp("results")))

    def invoke(launches, *flags):
        def launch(self, name):
            if isinstance(outcome := launches.pop(0), Exception):
                raise outcome
            return outcome

        monkeypatch.setattr(main.JobTest, "launch", launch)
        monkeypatch.setattr(main.JobTest, "locate_difference", lambda self: "")
        monkeypatch.setattr(main, "usable_accelerator", lambda: None)
        monkeypatch.setattr(main, "find_spec", lambda package: None)
        return CliRunner().invoke(app, ["selftest", "--scratch", str(tmp_path), *flags])

    return invoke


@pytest.mark.parametrize(
    ("verdict", "launches"),
    [
        ("differs", [measured("a"), measured("b", 6), measured("a")]),
        ("nondeterministic", [measured("a"), measured("b", 6), measured("c")]),
        ("not-resumed", [measured("a"), measured("a", 1)]),
        ("not-resumed", [measured("a"), measured("a")]),
        ("failed", [measured("a"), GaveUp("[/x]")]),
        ("plain-failed", [GaveUp("[/x]")]),
    ],
)
def test_anything_but_an_exact_resume_fails_and_keeps_its_folder(
    selftest, tmp_path, verdict, launches
):
    done = selftest(list(launches), "--job", "ddp", "--json")
    result = json.loads(done.stdout)
    assert (done.exit_code, result["passed"], result["jobs"][0]["verdict"]) == (1, False, verdict)
    assert [result["folder"]] == list(map(str, tmp_path.iterdir()))
    assert f"ddp: {verdict}." in selftest(list(launches), "--job", "ddp").stdout


def test_the_table_has_the_figures_and_names_what_was_not_tested(selftest, tmp_path):
    done = selftest([measured("a"), measured("a", 6)] * 2)
    text = " ".join(done.stdout.split())
    assert done.exit_code == 0 and not list(tmp_path.iterdir())
    assert "ddp yes +50 MB +1 MB 0.80 1 7.5 s" in text
    assert "zero3: skipped" in text and "No accelerator was tested" in text


@pytest.mark.parametrize(
    ("flags", "code", "words"),
    [
        ("--device cuda", 1, "no such device"),
        ("--job qlora", 1, "pip install"),
        ("--job x", 2, "choose from"),
        ("--scratch no", 2, "exists"),
    ],
)
def test_a_request_that_cannot_be_met_fails_before_any_launch(selftest, flags, code, words):
    done = selftest([], *flags.split())
    assert done.exit_code == code and words in " ".join(done.stderr.split())


@pytest.mark.parametrize(
    ("weights", "step_s", "most_bytes", "verdict"),
    [
        ("c", 1.0, 10**8, "close"),
        ("z", 1.0, 10**8, "differs"),
        ("c", 1.25, 10**8, "costly"),
        ("c", 1.0, 10**7, "costly"),
    ],
)
def test_the_realistic_job_is_judged_by_its_noise_and_its_costs(
    selftest, monkeypatch, weights, step_s, most_bytes, verdict
):
    monkeypatch.setattr(main, "choose_device", lambda requested: "cuda")
    monkeypatch.setattr(main, "device_count", lambda: 1)
    monkeypatch.setattr(main, "MAX_ADDED_DEVICE_BYTES", most_bytes)
    monkeypatch.setattr("unbroken.cli.selftest.result_file._describe_host", lambda device: {})
    attached = measured(weights, 6)
    attached.step_s = step_s
    done = selftest([measured("a"), attached, measured("b")], "--job", "bf16", "--json")
    assert json.loads(done.stdout)["jobs"][0]["verdict"] == verdict
    assert done.exit_code == (verdict != "close")


def test_the_result_file_has_the_evidence_and_no_secret(selftest, monkeypatch):
    secrets = ["plain-words", "user:hunter2@", "hf_" + "a1" * 17, "10.1.2.3", "/home/alice"]
    monkeypatch.setenv("MY_TOKEN", secrets[0])
    monkeypatch.setenv("NCCL_PROXY", f"http://{secrets[1]}proxy")
    monkeypatch.setenv("NCCL_P2P_DISABLE", "1")
    monkeypatch.setenv("HOME", secrets[4])
    monkeypatch.setenv("UNRELATED", "unrelated")
    said = "\n".join(
        ["CUDA error on " + socket.gethostname(), *map("at http://{}x/ ".format, secrets[:3])]
    )
    said += f"\n{secrets[3]} {secrets[4]}/file"
    done = selftest([measured("a"), GaveUp(said)], "--job", "ddp", "--json")
    text = Path(json.loads(done.stdout)["file"]).read_text()
    assert not [secret for secret in (*secrets, "unrelated") if secret in text]
    content = json.loads(text)
    assert "CUDA error on HOST" in content["jobs"][0]["detail"]
    assert "NCCL_P2P_DISABLE=1" in content["variables"] and content["host"]["packages"]["torch"]


def test_a_state_that_the_host_cannot_hold_is_skipped(selftest, monkeypatch):
    monkeypatch.setattr(main, "available_memory_bytes", lambda: 1 << 20)
    assert "Lower --fill" in " ".join(selftest([], "--job", "full").stdout.split())
