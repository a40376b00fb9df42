"""The bytes that cross the network between two hosts of four ranks."""

import json

import pytest

import unbroken
from tests.rigs.nodes import Cluster
from tests.rigs.ranks import run_ranks
from tests.rigs.warm import CHECKOUT

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SCRIPT = f"{CHECKOUT}/tests/scripts/counted_traffic.py"


def test_I14_run_sends_no_more_than_ddp_and_ends_in_the_bits_of_one_process(tmp_path):
    with Cluster(tmp_path, [SCRIPT, tmp_path / "run"], workers=4) as job:
        nodes = [job.start(0), job.start(1)]
        assert [node.wait() for node in nodes] == [0, 0]
    sent = json.loads((tmp_path / "run.json").read_text())
    print(sent)
    assert 0 < sent["run"] <= 1.2 * sent["ddp"]
    run_ranks([SCRIPT, str(tmp_path / "alone")], 1)
    assert unbroken.open(tmp_path / "run").certify(tmp_path / "alone").grade == "exact"
