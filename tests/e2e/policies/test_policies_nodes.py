"""`--policy async` on several nodes: the others keep training when a worker or a whole node is
lost.
"""

import json
from collections import Counter

import pytest

import unbroken
from tests.rigs.journals import journal
from tests.rigs.launched import MARK
from tests.rigs.nodes import Cluster, start_in_order
from tests.rigs.policy_job import (
    ASYNC,
    AWAIT_REPLACEMENT,
    reference,  # noqa: F401
    script,
)

pytestmark = [pytest.mark.timeout(600), pytest.mark.long]

HALT = """
await_replacement = before
def before(step):
    await_replacement(step)
    if (step, RANK) == ({step}, {rank}) and not marks("halt"):
        mark("halt")
        time.sleep(600)
"""


MARK_BY_HOST = """
import pathlib
def mark(name, **facts):
    with open(os.path.join(FOLDER, f"marks-{os.uname().nodename}.jsonl"), "a") as file:
        file.write(json.dumps(dict(facts, name=name, rank=RANK, pid=os.getpid())) + "\\n")
def marks(name):
    texts = [path.read_text() for path in pathlib.Path(FOLDER).glob("marks-*")]
    lines = [line for text in texts for line in text.partition("\\0")[0].split("\\n")[:-1]]
    return [mark for mark in map(json.loads, lines) if mark["name"] == name]
mark("start")
"""
"""On a network file system, the appends of several hosts to one file are not read whole."""


def cluster_of(folder, text, **options):
    (folder / "toy.py").write_text(MARK + MARK_BY_HOST + text)
    return Cluster(folder, [folder / "toy.py"], workers=1, **options)


def marks(folder, name):
    """A line that is on its way reads as zeros."""
    texts = [path.read_text() for path in folder.glob("marks-*")]
    lines = [line for text in texts for line in text.partition("\0")[0].split("\n")[:-1]]
    return [mark for mark in map(json.loads, lines) if mark["name"] == name]


def require_unbroken(folder, reference_folder, processes):
    found = unbroken.open(folder / "run").certify(reference_folder / "run")
    assert (found.grade, found.problems, found.steps_lost_total) == ("exact", [], 0)
    assert (
        Counter(
            rank for rank, _ in {(mark["rank"], mark["pid"]) for mark in marks(folder, "applied")}
        )
        == processes
    )
    return found


def test_a_worker_is_replaced_and_then_the_node_of_rank_0(tmp_path, reference):  # noqa: F811
    text = script(
        [(4, 1, "exchange.scatter", 1)],
        more=AWAIT_REPLACEMENT.format(step=7) + HALT.format(step=11, rank=0),
    )
    with cluster_of(tmp_path, text) as cluster:
        nodes = start_in_order(cluster, 4, "3:3", *ASYNC)
        cluster.until(
            lambda: marks(tmp_path, "halt") and list(tmp_path.glob("run/.leaders/*/0*")),
            "step 11, and the leader's lease",
        )
        cluster.until(
            lambda: any(record.get("name") == "continued" for record in journal(tmp_path / "run")),
            "the join is on disk",
        )
        nodes[0].kill()
        assert [node.wait() for node in nodes[1:]] == [0, 0, 0]
    require_unbroken(tmp_path, reference, {0: 2, 1: 2, 2: 1})


@pytest.mark.slow
def test_checkpoints_continue_until_another_node_arrives(tmp_path, reference):  # noqa: F811
    text = script(
        more=AWAIT_REPLACEMENT.format(step=13) + HALT.format(step=5, rank=1), lose_at_most="3 steps"
    )
    with cluster_of(tmp_path, text, backend="static") as cluster:
        nodes = [cluster.start(index, *ASYNC, nodes=3) for index in range(3)]
        cluster.until(lambda: marks(tmp_path, "halt"), "step 5")
        nodes[1].kill()
        cluster.until(
            lambda: any(one.step == 12 for one in unbroken.open(tmp_path / "run").steps()),
            "a checkpoint of two nodes",
        )
        nodes[1] = cluster.start(1, *ASYNC, nodes=3)
        assert [node.wait() for node in nodes] == [0, 0, 0]
    assert require_unbroken(tmp_path, reference, {0: 1, 1: 2, 2: 1}).world_sizes == [3, 2, 3]
