"""A spare whose caches are empty compiles no graph that the job has compiled."""

import re

import pytest

from tests.rigs.deployed import ENV, LOOP, files_in, train
from tests.rigs.nodes import Cluster, start_in_order

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

COMPILE = "mse = torch.compile(lambda error: error.square().mean())\noptimizer = "
REPORT = """
from torch._dynamo.utils import counters
print("graphs", [counters["inductor"][f"fxgraph_cache_{how}"] for how in ("hit", "miss")], file=sys.stderr)
"""  # noqa: E501


def test_a_spare_takes_its_graphs_from_the_run_folder(tmp_path):
    text = LOOP.read_text().replace("loss = (", "loss = mse(").replace(".square().mean()", "")
    (script := tmp_path / "train.py").write_text(text.replace("optimizer = ", COMPILE) + REPORT)
    (tmp_path / "pace").write_text("0.5")
    command = ["--attach", tmp_path / "run", "--loops", script, tmp_path / "out", 200]
    with Cluster(tmp_path, command, workers=1, env=ENV) as cluster:
        *members, spare = start_in_order(cluster, 3, "2:2")  # each host has its own /tmp
        train(cluster, members, ranks=2)
        cluster.until(lambda: any(tmp_path.glob("run/compiled/[!.]*")), "the cache is stored")
        members[1].kill()
        (tmp_path / "pace").unlink()
        assert [members[0].wait(), spare.wait()] == [0, 0]
    hits, misses = map(int, re.search(r"graphs \[(\d+), (\d+)\]", spare.stderr).groups())
    assert (hits > 0, misses) == (True, 0)
    found = files_in(tmp_path / "out")
    assert found["weights-0"] == found["weights-1"]
