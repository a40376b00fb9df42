"""What a spare does while it waits, and whose place it takes."""

import re

import pytest

from tests.rigs.nodes import Cluster
from tests.rigs.warm import search_path
from unbroken.cli.run import NOTHING_ATTACHED

pytestmark = pytest.mark.long

SCRIPT = """
import os, pathlib, sys, time
folder = pathlib.Path(sys.argv[1])
with (folder / "starts").open("a") as file:
    print(os.environ["HOME_OF_NODE"], *sorted({"library", "by_rank"} & set(sys.modules)), file=file)
import by_rank, library, torch, unbroken
assert library.home == os.environ["HOME_OF_NODE"] and by_rank.rank == os.environ["RANK"]
torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(2, 2)
run = unbroken.follow(folder / "run", model=model, optimizer=torch.optim.SGD(model.parameters()))
for _ in run.steps(10**6):
    time.sleep(0.1)
    run.step(0.0)
"""

LIBRARY = """
import os
home = {name: value for name, value in os.environ.items() if name.startswith("HOME_")}["HOME_OF_NODE"]
"""  # noqa: E501


def test_a_spare_starts_with_the_scripts_libraries_under_its_own_environment(tmp_path):
    (libraries := tmp_path / "site-packages").mkdir()
    (libraries / "library.py").write_text(LIBRARY)
    (libraries / "by_rank.py").write_text("import os; rank = os.getenv('RANK')")
    (tmp_path / "train.py").write_text(SCRIPT)
    with Cluster(
        tmp_path,
        [tmp_path / "train.py", tmp_path],
        workers=1,
        env={"PYTHONPATH": f"{libraries}:{search_path()}"},
    ) as cluster:
        nodes = [
            cluster.start(index, nodes="2:2", env={"HOME_OF_NODE": name})
            for index, name in enumerate("ab")
        ]
        cluster.until(lambda: all(": ranks " in node.stderr for node in nodes), "the first round")
        spare = cluster.start(
            2,
            nodes="2:2",
            env={
                "HOME_OF_NODE": "c",
                "TORCHELASTIC_ERROR_FILE": str(tmp_path / "of-an-outer-launcher"),
            },
        )
        cluster.until(
            lambda: "restarts will import by_rank" in spare.stderr,
            "the spare has tried the imports",
        )
        nodes[1].kill()
        cluster.until(lambda: "\nc" in (tmp_path / "starts").read_text(), "the spare's worker")
    assert "c library" in (tmp_path / "starts").read_text().splitlines()
    assert len(list(tmp_path.glob("run/.imports/*"))) == 1


def test_an_attached_spare_that_was_never_needed_does_not_call_the_job_unprotected(tmp_path):
    (tmp_path / "train.py").write_text(
        f"import os, time\nwhile not os.path.exists('{tmp_path}/end'): time.sleep(0.1)"
    )
    with Cluster(tmp_path, [tmp_path / "train.py"], workers=1) as cluster:
        nodes = [
            cluster.start(index, "--attach", tmp_path / "run", nodes="2:2") for index in range(2)
        ]
        cluster.until(lambda: all(": ranks " in node.stderr for node in nodes), "the first round")
        nodes.append(cluster.start(2, "--attach", tmp_path / "run", nodes="2:2"))
        cluster.until(lambda: "waits as a spare" in nodes[2].stderr, "the spare")
        (tmp_path / "end").touch()
        assert [(node.wait(), NOTHING_ATTACHED in node.stderr) for node in nodes] == [
            (0, True),
            (0, True),
            (0, False),
        ]


FAILS_TO_OPEN = """
import os, sys, time, torch, unbroken
while not os.path.exists(sys.argv[1] + ".go"): time.sleep(0.1)
torch.distributed.init_process_group("gloo")
class Sensor:
    def state_dict(self):
        if os.environ["HOME_OF_NODE"] == "c":
            raise RuntimeError("no reading")
        return {}
    def load_state_dict(self, state): pass
torch.manual_seed(0)
model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters())
run = unbroken.follow(sys.argv[1], model=model, optimizer=optimizer, extras={"sensor": Sensor()})
for _ in run.steps(2):
    run.step(0.0)
"""


def test_I20_the_node_that_all_ranks_errors_come_from_is_replaced(tmp_path):
    (tmp_path / "train.py").write_text(FAILS_TO_OPEN)
    with Cluster(tmp_path, [tmp_path / "train.py", tmp_path / "run"], workers=1) as cluster:
        nodes = []
        for index, name in enumerate("abcd"):
            nodes.append(cluster.start(index, nodes="3:3", env={"HOME_OF_NODE": name}))
            if name == "c":
                cluster.until(lambda: all(": ranks " in one.stderr for one in nodes), "a round")
        cluster.until(lambda: "waits as a spare" in nodes[3].stderr, "the spare")
        (tmp_path / "run.go").touch()
        assert nodes[0].wait() == 0, nodes[0].stderr
    assert re.findall(r"(\w+) is set aside", nodes[0].stderr) == ["host2"]
