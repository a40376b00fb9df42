"""The demo's fault plan, its synthetic trace, and its isolation from the user's settings."""

import os

import pytest

from unbroken.cli.demo import job as jobs
from unbroken.cli.demo.exporter import FATAL_SCRAPE, serving
from unbroken.cli.demo.plan import INTERVAL_STEPS, plan_faults
from unbroken.core.errors import GaveUp
from unbroken.core.host.os import is_alive
from unbroken.health.collectors.tools import exporter_url, read_exporter
from unbroken.health.predictor import Predictor
from unbroken.health.records import worst


@pytest.mark.parametrize("ranks", [2, 3, 4])
def test_any_seed_strikes_long_after_a_snapshot_and_hits_existing_ranks(ranks):
    plans = [plan_faults(seed, ranks) for seed in range(100)]
    for plan in plans:
        assert plan.kill.step > 2 * INTERVAL_STEPS and (plan.kill.step - 1) % INTERVAL_STEPS >= 2
        assert (
            0 <= plan.kill.rank < ranks
            and 0 < plan.lost_rank < ranks
            and 0 < plan.failing_rank < ranks
        )
        assert [flip.rank for flip in plan.flips] == list(range(ranks))
    assert {plan.kill.at for plan in plans} == {"step.forward"}, "it comes before the update"
    assert plan_faults(7, ranks) == plans[7]


def test_other_numbers_of_ranks_are_refused():
    with pytest.raises(ValueError, match="2, 3 or 4"):
        plan_faults(0, 5)


def test_the_trace_turns_only_the_chosen_node_suspect_and_then_failing():
    with serving() as exporter:

        def verdicts(node):
            predictor = Predictor()
            for second in range(FATAL_SCRAPE + 1):
                yield worst(
                    predictor.assess(second, read_exporter(exporter_url(exporter.url(node)), 60))
                )
                exporter.failing.add("bad")

        assert list(verdicts("bad")) == ["healthy", *["suspect"] * (FATAL_SCRAPE - 1), "failing"]
        assert set(verdicts("good")) == {"healthy"}


@pytest.mark.long
def test_a_node_does_not_see_the_users_settings_and_its_failure_is_reported(tmp_path, monkeypatch):
    monkeypatch.setenv("UNBROKEN_HEALTH_CORDON", "slurm")
    monkeypatch.setattr(
        jobs,
        "_DIE_WITH_DEMO",
        "import os; print(*(n for n in os.environ if 'UNBROKEN' in n)); exit(7)",
    )
    with jobs.Job(tmp_path / "run", [], print) as job:
        job.start("node0", [], settings={"health": "false"})
        with pytest.raises(GaveUp, match=r"(?s)exit code 7 .* UNBROKEN_HEALTH\b"):
            job.finish()
    assert "UNBROKEN_CONFIG" in job.output.read_text() and "CORDON" not in job.output.read_text()


@pytest.mark.long
def test_killing_a_node_ends_its_detached_processes_and_spares_other_nodes(tmp_path, monkeypatch):
    # Both processes sleep until the test kills them.
    detach = (
        "import os, time\nif not os.fork():\n os.setsid(); os.fork() and os._exit(0); "
        "print(os.getpid(), flush=True)\ntime.sleep(600)"
    )
    monkeypatch.setattr(jobs, "_DIE_WITH_DEMO", detach)
    with jobs.Job(tmp_path / "run", [], print) as job:
        for count, node in enumerate("ab", 1):
            job.start(node, [])
            job.until(node, lambda count=count: job.output.read_text().count(os.linesep) == count)
        first, second = map(int, job.output.read_text().split())
        job.kill(["a"])
        assert not is_alive(first) and is_alive(second) and list(job.nodes) == ["b"]
    assert not is_alive(second)
