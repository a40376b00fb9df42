"""Attached jobs with a spare, whose hosts and file server fail."""

import json
import random
import signal
import sys
import time
from collections import Counter
from pathlib import Path

import pytest

import unbroken
from bench.scale.folder_calls import count_calls
from tests.rigs.deployed import (
    ENV,
    LOOP,
    LOOP_STEPS,
    TORCHRUN,
    files_in,
    kill_worker,
    plain,  # noqa: F401
    train,
)
from tests.rigs.file_server import shared_folder
from tests.rigs.nodes import Cluster, signal_all, start_in_order
from tests.rigs.warm import search_path

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def steps_in_metrics(run):
    return [json.loads(line)["step"] for line in (run / "metrics.jsonl").read_text().splitlines()]


@pytest.mark.parametrize("lost", ["mount", "power"])
def test_I13_a_spare_replaces_a_leader_that_has_lost_its(tmp_path, plain, lost):  # noqa: F811
    (tmp_path / "pace").write_text("0.5")
    script = ["--attach", tmp_path / "run", "--loops", LOOP, tmp_path / "out", LOOP_STEPS]
    env = ENV | {"UNBROKEN_NODE_TIMEOUT_S": "16", "UNBROKEN_LOSE_AT_MOST": "10 steps"}
    with Cluster(tmp_path, script, workers=1, env=env) as cluster:
        first, *others = nodes = start_in_order(cluster, 4, "3:3")
        train(cluster, nodes, steps=14)
        cluster.until((tmp_path / "run/metrics.jsonl").exists, "rank 0 has locked the metrics")
        if lost == "power":
            cluster.server.network.power_off(first.host)
        else:
            next(one for one in first.host.processes().values() if one.name() == "mfsmount").kill()
        train(cluster, others)
        (tmp_path / "pace").unlink()
        assert [node.wait() for node in others] == [0, 0, 0]
        assert lost == "power" or first.wait() == 0
    said = "".join(node.stderr for node in others)
    reasons = said + "".join(map(str, unbroken.open(tmp_path / "run").certify().rescues))
    explanations = ("Cannot resume from", "cannot be used", "could not be saved after")
    assert "Repeating" not in said or any(words in reasons for words in explanations)
    found = files_in(tmp_path / "out")
    # The rows in the cache of the lost client are gone, as they are under the plain command.
    assert Counter(found["log-0"].splitlines()) <= Counter(plain["log-0"].splitlines())
    assert found | {"log-0": ""} == plain | {"log-0": ""}
    assert steps_in_metrics(tmp_path / "run") == list(range(1, LOOP_STEPS + 1))


FIND_REPLACED_FOLDER = """
import os, sys, time
from unbroken.core.host.os import look_up_again

folder, looks_again = sys.argv[1:]
while not os.path.isdir(folder):
    time.sleep(0.01)
os.mkdir(f"{folder}.seen")
while not os.path.exists(f"{folder}.replaced"):
    time.sleep(0.01)
if looks_again:
    look_up_again(folder)
os.makedirs(f"{folder}/shard", exist_ok=True)
"""


def test_a_host_can_save_into_a_folder_that_a_restart_on_another_has_replaced(tmp_path):
    folder = tmp_path / "checkpoint-10"
    replace = f"mkdir {folder}; until test -e {folder}.seen; do sleep 0.01; done; "
    replace += f"rmdir {folder}; mkdir {folder}; touch {folder}.replaced"
    with shared_folder(tmp_path, {"PYTHONPATH": search_path()}) as server:
        first, second = server.add_host("host0"), server.add_host("host1")
        first.start("sh", "-c", replace)
        second.run(sys.executable, "-c", FIND_REPLACED_FOLDER, folder, "yes")
        assert (folder / "shard").is_dir()


def test_short_steps_cause_few_calls_on_the_shared_folder(tmp_path):
    (counted,) = count_calls(tmp_path, [0.02])
    first, *others = counted["calls_per_s"]
    assert 1 < first <= 17 and max(others) <= 2, counted


FAULTS = ["worker"] * 8 + ["power"] * 4 + ["container", "eviction", "agent", "server"] * 2


@pytest.mark.slow
@pytest.mark.timeout(3600)
def test_I13_a_zero3_trainer_has_the_plain_bits_and_logs_after_20_faults(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.rigs.nodes.TIMEOUT_S", 600)
    dice, steps, script = random.Random(0), 160, LOOP.with_name("deployed_zero3.py")
    env = ENV | {
        "DS_ACCELERATOR": "cpu",
        "HF_HUB_OFFLINE": "1",
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "PYTHONPATH": f"{search_path()}:{Path(sys.prefix, 'engines')}",
        "UNBROKEN_NODE_TIMEOUT_S": "20",
    }

    def start(index):
        command = (
            f"--attach {tmp_path}/run -- torchrun --nnodes 3:3 --rdzv-backend c10d "
            f"--rdzv-endpoint host0:29400 {script} {tmp_path}/out {steps}"
        )
        return cluster.launch(index, command.split())

    def strike(fault, node):
        if fault == "worker":
            kill_worker(node)
        elif fault == "agent":
            signal_all(node.agents(), signal.SIGKILL)
        elif fault == "server":
            cluster.server.stop()
            time.sleep(10)
            cluster.server.start()
        else:
            if fault == "power":
                cluster.server.network.power_off(node.host)
            elif fault == "eviction":
                node.process.send_signal(signal.SIGTERM)
                assert node.wait() == 143
            node.kill()
            nodes.remove(node)

    with Cluster(tmp_path, [], env=env) as cluster:
        flags = ["--standalone", "--nproc-per-node=3", script, tmp_path / "plain", steps]
        assert cluster.launch(0, flags, command=TORCHRUN).wait() == 0
        (tmp_path / "pace").touch()
        nodes = [start(index) for index in range(4)]
        members = train(cluster, nodes)
        for number, fault in enumerate(dice.sample(FAULTS, len(FAULTS))):
            time.sleep(dice.uniform(0, 2))
            print(f"fault {number + 1}: {fault}, rank {number % 3}", flush=True)
            strike(fault, victim := members[number % 3])
            members = train(cluster, nodes)
            if victim not in nodes:
                nodes.append(start(victim.index))
                cluster.until(lambda: "as a spare" in nodes[-1].stderr, "the new spare")
        (tmp_path / "pace").unlink()
        assert [node.wait() for node in nodes] == [0] * 4

    def results(out):
        state = json.loads((out / f"checkpoint-{steps}/trainer_state.json").read_text())
        names = sorted(path.relative_to(out) for path in out.rglob("*"))
        log = (out / "train.log").read_text().splitlines()
        return (out / "model.safetensors").read_bytes(), log, state["log_history"], names

    assert results(tmp_path / "out") == results(tmp_path / "plain")
    assert steps_in_metrics(tmp_path / "run") == list(range(1, steps + 1))
    certificate = unbroken.open(tmp_path / "run").certify()
    assert (certificate.grade, certificate.problems) == ("sequence", [])
