"""After all processes are killed, a job resumes from its hosts' own disks."""

import os
import random
import re
import shutil
import time

import pytest

import unbroken
from tests.rigs.deployed import (
    ENV,
    LOOP,
    LOOP_STEPS,
    files_in,
    plain,  # noqa: F401
    steps_in,
    train,
)
from tests.rigs.hosts import USER
from tests.rigs.nodes import Cluster
from unbroken.snapshot.slots import Slot

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def steps_on(disk):
    return {int(path.stem.rpartition("-")[2]) for path in disk.rglob("*.json")}


def damage(path):
    """Change each piece, so that the rank's own ones are lost too."""
    slot = Slot(os.open(path, os.O_RDWR), path.stat().st_size)
    for piece in slot.index().pieces:
        if piece.is_stored and piece.size_bytes:
            slot.memory[slot.data_offset + piece.offset] ^= 1
    slot.close()


def resumed_from_disks(text):
    return int(re.search(r"Resumed from step (\d+) \(snapshot on local disks\)", text)[1])


@pytest.mark.parametrize("harm", ["none", "a host is replaced and a file is damaged"])
def test_I13_three_hosts_resume_at_a_newer_step_than_the_storage_has(tmp_path, plain, harm):  # noqa: F811
    (tmp_path / "pace").write_text("0.5")
    script = ["--attach", tmp_path / "run", "--loops", LOOP, tmp_path / "out", LOOP_STEPS]
    env = ENV | {"UNBROKEN_NODE_TIMEOUT_S": "16", "UNBROKEN_LOSE_AT_MOST": "1h"}
    with Cluster(tmp_path, script, backend="static", workers=1, env=env) as cluster:
        cluster.server.throttle(mb_per_s=25)
        disks = [cluster.server.network.folder / f"disk{number}" for number in range(3)]

        def start():
            for disk in disks:
                disk.mkdir(exist_ok=True)
                os.chown(disk, USER, USER)
            return [
                cluster.start(number, nodes=3, env={"UNBROKEN_LOCAL_DISK": str(disk)})
                for number, disk in enumerate(disks)
            ]

        def common_steps():
            return sorted(set.intersection(*map(steps_on, disks)))

        nodes = train(cluster, start())
        cluster.until(lambda: len(common_steps()) == 2, "two snapshots are on all disks")
        time.sleep(random.uniform(1, 3))  # so that the kill comes at a random moment of a step
        for node in nodes:
            node.freeze()
        for node in nodes:
            node.kill()
        kept = common_steps()
        if harm != "none":
            shutil.rmtree(disks[0])
            cluster.server.network.power_off(nodes[0].host)
            damage(*disks[1].rglob(f"rank-1-*-{kept[-1]}.slot"))
            disks[1], disks[2] = disks[2], disks[1]

        (tmp_path / "pace").unlink()
        nodes = start()
        assert [node.wait() for node in nodes] == [0, 0, 0]
        assert not [path for disk in disks for path in disk.rglob("*.slot")]
    step = resumed_from_disks(nodes[0].stderr)
    assert step in (kept[-1:] if harm == "none" else kept) and step > 0
    assert steps_in(nodes[0].stderr)[0].number == step
    assert files_in(tmp_path / "out") == plain
    certificate = unbroken.open(tmp_path / "run").certify()
    assert certificate.grade == "sequence", certificate.problems


def test_I13_so_does_a_single_node(tmp_path, plain):  # noqa: F811
    (tmp_path / "pace").write_text("0.5")
    script = ["--attach", tmp_path / "run", "--loops", LOOP, tmp_path / "out", LOOP_STEPS]
    env = ENV | {"UNBROKEN_LOCAL_DISK": str(tmp_path / "disk"), "UNBROKEN_LOSE_AT_MOST": "1h"}
    with Cluster(tmp_path, script, workers=3, loopback=True, env=env) as cluster:
        node = cluster.start(0, nodes=1)
        cluster.until(lambda: len(steps_on(tmp_path / "disk")) == 2, "two snapshots")
        time.sleep(random.uniform(1, 3))  # so that the kill comes at a random moment of a step
        node.kill()
        kept = steps_on(tmp_path / "disk")
        (tmp_path / "pace").unlink()
        node = cluster.start(0, nodes=1)
        assert node.wait() == 0
    assert resumed_from_disks(node.stderr) == max(kept)
    assert files_in(tmp_path / "out") == plain
    certificate = unbroken.open(tmp_path / "run").certify()
    assert certificate.grade == "sequence", certificate.problems
