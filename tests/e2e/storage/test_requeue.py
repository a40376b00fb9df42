"""A job that resumes from storage reads the state once, however many replicas it has."""

import json
import shutil

import pytest

from tests.rigs.fake_trainer import open_run, run_folder
from tests.rigs.ranks import run_ranks

pytestmark = pytest.mark.long


def train(folder, kind, num_ranks, steps):
    return [
        json.loads(out.splitlines()[-1])
        for out in run_ranks(["-m", "tests.scripts.requeue", folder, kind, str(steps)], num_ranks)
    ]


@pytest.mark.parametrize(("kind", "num_ranks"), [("ddp", 3), ("ddp", 4), ("hsdp", 4)])
def test_I13_replicas_read_at_most_a_tenth_more_than_the_state(
    tmp_path, monkeypatch, kind, num_ranks
):
    with run_folder(tmp_path, monkeypatch) as first:
        train(first, kind, num_ranks, 2)
        (tmp_path / "elsewhere").mkdir()
        shutil.copytree(
            first, tmp_path / "elsewhere" / "run", ignore=shutil.ignore_patterns("writer.json")
        )
    with run_folder(tmp_path / "elsewhere", monkeypatch) as requeued:
        counts = train(requeued, kind, num_ranks, 3)
    state_bytes = counts[0]["state_bytes"]
    assert (
        state_bytes
        <= sum(one["packs"] + one["manifests"] + one["log"] for one in counts)
        <= 1.1 * state_bytes
    ), counts
    assert [bool(one["log"]) for one in counts] == [rank == 0 for rank in range(num_ranks)]
    (tmp_path / "whole").mkdir()
    with run_folder(tmp_path / "whole", monkeypatch) as whole:
        train(whole, kind, num_ranks, 3)
    assert open_run(requeued).visible()[-1].state_root == open_run(whole).visible()[-1].state_root
