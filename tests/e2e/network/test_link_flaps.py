"""Unchanged, attached jobs with default settings, whose links fail at random moments (I31).

Three hosts with one rank each share a real file server.
"""

import contextlib
import json
import random
import sys
import time
from pathlib import Path

import msgspec
import pytest

import unbroken
from tests.rigs.deployed import LOOP, TORCHRUN, steps_in, train
from tests.rigs.hosts import PATH
from tests.rigs.nodes import Cluster, lost_packets, unplugged
from tests.rigs.warm import search_path
from unbroken.health.verdicts import NodeVerdict
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.choose import tier_at

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

STACKS = ["loop", "zero3"]


class Job:
    """A script of `deployed_*.py` below `unbroken run --attach DIR -- torchrun`."""

    def __init__(self, cluster, folder, stack, steps):
        self.cluster, self.folder, self.steps = cluster, folder, steps
        self.script, self.flags = (
            LOOP.with_name(f"deployed_{stack}.py"),
            ["--loops"] * (stack == "loop"),
        )
        self.nodes = []

    def start(self, size):
        command = (
            f"-- torchrun --nnodes {size} --rdzv-backend c10d --rdzv-endpoint host0:29400 "
            f"{self.script} {self.folder}/out {self.steps}"
        )
        words = ["--attach", self.folder / "run", *self.flags, *command.split()]
        self.nodes.append(self.cluster.launch(len(self.nodes), words))

    def cut(self, victim, *, with_storage):
        if with_storage:
            return unplugged(self.cluster.server.network, self.nodes[victim])
        others = [index for index in range(len(self.nodes)) if index != victim]
        pairs = [pair for other in others for pair in ((victim, other), (other, victim))]
        return lost_packets(self.nodes, pairs)

    def workers(self):
        return {(node.index, step.pid) for node in self.nodes for step in steps_in(node.stderr)}

    def finish(self, nodes):
        """Let the job end, and compare its files with the plain command's."""
        (self.folder / "pace").unlink()
        assert [node.wait() for node in nodes] == [0] * len(nodes)
        assert results(self.folder / "out") == results(self.folder / "plain")
        assert not unbroken.open(self.folder / "run").certify().problems

    def ledger(self):
        return read_ledger(Repository.open(tier_at(str(self.folder / "run"))))

    def blamed(self):
        paths = (self.folder / "run").rglob("verdict.json")
        verdicts = [msgspec.json.decode(path.read_bytes(), type=NodeVerdict) for path in paths]
        assert verdicts
        rules = {(one.node, reason.rule) for one in verdicts for reason in one.reasons}
        return {node for node, rule in rules if rule == "node_lost" or "link" in rule}


def results(out):
    patterns = ("weights-*", "log-*", "model.safetensors", "train.log")
    found = {path.name: path.read_bytes() for one in patterns for path in out.glob(one)}
    assert found
    return found


@contextlib.contextmanager
def training(tmp_path, monkeypatch, stack, *, steps, size="3"):
    monkeypatch.setattr("tests.rigs.nodes.TIMEOUT_S", 600)
    env = {
        "PATH": PATH,
        "DS_ACCELERATOR": "cpu",
        "HF_HUB_OFFLINE": "1",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "PYTHONPATH": f"{search_path()}:{Path(sys.prefix, 'engines')}",
    }
    with Cluster(tmp_path, [], env=env) as cluster:
        job = Job(cluster, tmp_path, stack, steps)
        flags = ["--standalone", "--nproc-per-node=3", job.script, tmp_path / "plain", steps]
        assert cluster.launch(0, flags, command=TORCHRUN).wait() == 0
        (tmp_path / "pace").write_text("1")
        for _ in range(3):
            job.start(size)
        train(cluster, job.nodes, steps=8)
        yield job


@pytest.mark.parametrize("stack", STACKS)
def test_I31_cuts_beyond_the_node_timeout_restart_no_worker(tmp_path, monkeypatch, stack):
    with training(tmp_path, monkeypatch, stack, steps=60) as job:
        before = job.workers()
        for victim, with_storage in ((1, False), (0, True)):
            time.sleep(random.Random(victim).uniform(0, 1))
            with job.cut(victim, with_storage=with_storage):
                time.sleep(42)
            train(job.cluster, job.nodes, steps=6)
        job.finish(job.nodes)
        assert job.workers() == before and not job.blamed()
        ledger = job.ledger()
    assert not ledger.incidents and ledger.lost_s["outage"] > 80
    assert len(ledger.links_down) == 2
    assert all("host" in down.link and down.seconds > 35 for down in ledger.links_down)


def test_I31_the_watchdog_outlasts_a_cut_that_only_the_workers_see(tmp_path, monkeypatch):
    with training(tmp_path, monkeypatch, "loop", steps=40) as job:
        before, node = job.workers(), job.nodes[1]
        worker = steps_in(node.stderr)[-1].pid
        lines = node.host.run("ss", "-Htnp").splitlines()
        ports = {line.split()[3].rpartition(":")[2] for line in lines if f"pid={worker}," in line}
        rule = f"type filter hook input priority 0; tcp dport {{ {', '.join(ports)} }} drop;"
        node.host.run("nft", "-f", "-", stdin=f"table inet cut {{ chain in {{ {rule} }}; }}")
        time.sleep(45)
        node.host.run("nft", "flush", "ruleset")
        train(job.cluster, job.nodes)
        job.finish(job.nodes)
        assert job.workers() == before
        (down,) = job.ledger().links_down
    assert "rank" in down.link and down.seconds > 35


@pytest.mark.parametrize("stack", STACKS)
def test_reset_connections_repeat_no_step(tmp_path, monkeypatch, stack):
    with training(tmp_path, monkeypatch, stack, steps=60) as job:
        for victim in (1, 0):
            time.sleep(random.Random(victim).uniform(0, 1))
            for other in {0, 1, 2} - {victim}:
                job.nodes[victim].host.run("ss", "-K", "dst", job.nodes[other].host.address)
            train(job.cluster, job.nodes, steps=8)
        job.finish(job.nodes)
        assert not job.blamed()
        incidents = job.ledger().incidents
    assert len(incidents) == 2 and all(one.cause is not None for one in incidents)
    if stack == "loop":  # a shard that is lost in the middle of a step has no replica
        assert all(one.resumed_step == one.step for one in incidents)


@pytest.mark.parametrize(("stack", "victim"), [("loop", 0), ("zero3", 2)])
def test_a_lasting_cut_reaches_a_spare_and_blames_no_node(tmp_path, monkeypatch, stack, victim):
    with training(tmp_path, monkeypatch, stack, steps=80, size="3:3") as job:
        job.start("3:3")
        job.cluster.until(lambda: "as a spare" in job.nodes[3].stderr, "the spare")
        others = [node for node in job.nodes if node.index != victim]
        with job.cut(victim, with_storage=False):
            train(job.cluster, others, steps=6)
        job.cluster.until(lambda: "as a spare" in job.nodes[victim].stderr, "the node is back")
        job.finish(job.nodes)
        assert not job.blamed()
        (incident,) = job.ledger().incidents
    assert f"and host{victim} was down" in incident.text


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("stack", STACKS)
def test_I31_of_twenty_cuts_of_up_to_two_minutes_at_most_two_restart_a_worker(
    tmp_path, monkeypatch, stack
):
    dice, outcomes = random.Random(stack), []
    with training(tmp_path, monkeypatch, stack, steps=300) as job:
        for seconds in dice.sample([2 + 118 * number / 19 for number in range(20)], 20):
            victim, with_storage, before = dice.randrange(3), dice.random() < 0.4, job.workers()
            time.sleep(dice.uniform(0, 2))
            with job.cut(victim, with_storage=with_storage):
                time.sleep(seconds)
            train(job.cluster, job.nodes)
            outcomes.append(job.workers() != before)
            cut = {"seconds": round(seconds), "node": victim, "storage": with_storage}
            print(json.dumps(cut | {"restarted": outcomes[-1]}), flush=True)
        job.finish(job.nodes)
        assert sum(outcomes) <= 2 and not job.blamed()
