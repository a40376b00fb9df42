"""Steering in a live run, with a real advisor and with broken ones."""

from __future__ import annotations

import sys
import time

import pytest

import unbroken
from tests.rigs.tiny_run import loss_of, open_run, train
from unbroken.core.journal.records import EventRecord
from unbroken.health.files import job_directory, write_json
from unbroken.health.job.reports import SUMMARY_FILE, JobHealth
from unbroken.health.records import Finding
from unbroken.health.verdicts import NodeVerdict
from unbroken.store.logs.journal import read_ends
from unbroken.store.tiers.disk import DiskTier
from unbroken.training import steering

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]


@pytest.fixture(autouse=True)
def _hurry(monkeypatch):
    monkeypatch.setattr(steering, "PERIOD_S", 0.1)
    monkeypatch.setattr(steering, "MIN_GAP_S", 0.1)


def train_until(run, is_done):
    """Returns the number of recomputed units in each step."""
    deadline_s, checks = time.monotonic() + 120, []
    for batch in run:
        checks.append(0)
        for micro in batch:
            checks[-1] += micro.is_check
            micro.backward(loss_of(run.model, micro))
        if run.step(clip_grad_norm=1.0) and is_done(checks):
            break
        assert time.monotonic() < deadline_s
        time.sleep(0.02)
    run.close()
    return checks


def test_memory_errors_cause_a_rollback_and_more_verification(tmp_path):
    folder = tmp_path / "run"
    run = open_run(folder, steer=True, verify="25%", lose_at_most="2 steps")

    def is_done(checks):
        if len(checks) == 20:
            reasons = (
                Finding(
                    "cuda:0",
                    "failing",
                    "xid",
                    "Xid 48: double-bit ECC memory error",
                    "",
                    is_ecc=True,
                ),
            )
            nodes = [
                NodeVerdict("n0", "failing", time.time(), reasons),
                NodeVerdict("gone", "failing", time.time(), reasons),
            ]
            job_directory(str(folder), "main").mkdir(parents=True, exist_ok=True)
            write_json(
                job_directory(str(folder), "main") / SUMMARY_FILE,
                JobHealth(time.time(), nodes, links={"n0": []}),
            )
        return run._session.checkpointer.generation == 1 and checks[-4:] == [2] * 4

    assert train_until(run, is_done)[:4] in ([0, 1, 0, 1], [1, 0, 1, 0])
    events = [
        record
        for record in read_ends(DiskTier(str(folder)), "main", 0)[0]
        if isinstance(record, EventRecord)
    ]
    decision = [event.facts for event in events if event.name == "steered"][-1]
    assert "memory errors on n0;" in decision["reason"] and 0 < decision["forecast_loss"] < 1
    train(tmp_path / "reference", run.completed)
    certificate = unbroken.open(str(folder)).certify(str(tmp_path / "reference"))
    assert (certificate.grade, certificate.num_rollbacks) == ("exact", 1)


@pytest.mark.parametrize("ending", ["os.abort()", "print('nonsense')", "time.sleep(5)"])
def test_I17_a_broken_advisor_does_not_affect_training(tmp_path, monkeypatch, ending):
    started = tmp_path / "started"
    code = (
        "import os, resource, time; resource.setrlimit(resource.RLIMIT_CORE, (0, 0)); "
        f"open({str(started)!r}, 'w'); {ending}"
    )
    monkeypatch.setattr(steering, "COMMAND", (sys.executable, "-S", "-c", code))
    run, seen = open_run(tmp_path / "run", steer=True), []
    train_until(run, lambda _: seen.append(started.exists()) or sum(seen) > 10)
    certificate = unbroken.open(str(tmp_path / "run")).certify()
    assert (certificate.grade, certificate.generations, certificate.final_step) == (
        "sequence",
        1,
        len(seen),
    )
