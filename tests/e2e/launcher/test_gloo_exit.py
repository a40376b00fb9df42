"""The tests' plain commands wait for Gloo's workers at their end: see tests/rigs/gloo_exit.py."""

import pytest

from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.paths import ROOT, SCRIPTS

pytestmark = pytest.mark.long

SITES = {
    "saboteur": UNMODIFIED / "saboteur",
    "generator": ROOT / "tests/generator/site-packages",
    "start_log": SCRIPTS / "start_log",
}

SHOW_WAIT = """
import torch.distributed
from tests.rigs import gloo_exit
gloo_exit.worker_states = lambda: print("looked for workers")
gloo_exit.wait_for_idle_workers()
"""


@pytest.mark.parametrize(
    ("site", "ending"),
    [("saboteur", "frees_ddp"), ("generator", "keeps_ddp"), ("start_log", "keeps_group")],
)
def test_a_plain_rank_ends_normally_while_a_gloo_worker_needs_the_gil(tmp_path, site, ending):
    env = {"PYTHONPATH": str(SITES[site]), "START_LOG": str(tmp_path / "starts")}
    job = Job(tmp_path, ["python", SCRIPTS / "busy_gloo_worker.py", ending], env=env)
    assert sorted(job.finish(7, 120).output.splitlines()) == ["exit handler", "worker is done"]


@pytest.mark.parametrize("attach", [None, []], ids=["plain", "attached"])
def test_only_a_plain_command_waits(tmp_path, attach):
    (tmp_path / "show.py").write_text(SHOW_WAIT)
    job = Job(tmp_path, ["python", "show.py"], attach=attach).finish()
    assert ("looked for workers" in job.output) == (attach is None)
