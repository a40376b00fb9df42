"""An FSDP2 job with DCP memory snapshots resumes from memory to the bits of an uninterrupted job
that saves directly.
"""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.rigs.forked_ranks import newest
from tests.rigs.ranks import environments, run_ranks
from tests.rigs.waiting import wait_for_exit
from tests.rigs.warm import WarmProcess, start_python
from unbroken.agent.channel import connect
from unbroken.core.protocol.messages import Hello
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.long


RIG = ["-m", "tests.scripts.dcp_memory_run"]


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, tuple[int, str]]:
    """The final weights and checkpoint."""
    folder = tmp_path_factory.mktemp("plain")
    return run_ranks([*RIG, str(folder), "plain"], 3)[0].split()[1], newest(folder)


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Callable[..., list[str]]]:
    """Run one attempt, given each rank's node.

    One idle process per node keeps its agent alive, as a launcher would.
    """
    keepers = [subprocess.Popen(["sleep", "600"]) for _ in range(2)]

    def run(nodes: list[int], kill: str = "", mode: str = "memory") -> list[str]:
        places = [
            {"GROUP_RANK": str(node), "UNBROKEN_KEEPER_PID": str(keepers[node].pid)}
            for node in nodes
        ]
        envs = [
            env | place for env, place in zip(environments(len(nodes), {}), places, strict=True)
        ]
        ranks = [WarmProcess([*RIG, str(tmp_path), mode, kill], env) for env in envs]
        if kill:
            ranks[int(kill[0])].wait(120)
            for rank in ranks:
                rank.kill()
        outputs = [rank.communicate(120) for rank in ranks]
        assert (
            ranks[int(kill[0])].returncode == -9
            if kill
            else not any(rank.returncode for rank in ranks)
        ), outputs[0][1]
        return outputs[0][0].split()

    yield run
    for keeper in keepers:
        keeper.kill()
        keeper.wait()


@pytest.mark.parametrize("launcher", ["unbroken run", "torch.distributed.run"])
def test_I13_a_launcher_resumes_three_ranks_from_memory(
    tmp_path: Path, reference, launcher: str
) -> None:
    command = [
        "-m",
        *launcher.split(),
        "--standalone",
        "--local-addr=127.0.0.1",
        "--nproc-per-node=3",
        "--max-restarts=1",
    ]
    out, err = start_python(
        *command, *RIG, tmp_path, "memory", "1:3", env={"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
    ).communicate(120)
    assert out.split() == ["2", reference[0]], err
    assert (
        "loaded step 2 from memory" in err
        and "SaveWarning" not in err
        and "CheckpointWarning" not in err
    ), err
    assert newest(tmp_path) == reference[1] and Repository.open(DiskTier(str(tmp_path))).verify().ok


def test_I13_two_nodes_resume_from_memory_and_other_meshes_load_the_result(
    tmp_path: Path, job, reference
) -> None:
    job([0, 0, 1], "2:3")
    job([0, 0, 1], "0:6")
    assert job([0, 0, 1]) == ["5", reference[0]]
    assert newest(tmp_path) == reference[1] and Repository.open(DiskTier(str(tmp_path))).verify().ok
    assert job([0, 0, 1, 1]) == ["6", reference[0]]
    assert run_ranks([*RIG, str(tmp_path), "plain"], 2)[0].split() == ["6", reference[0]]


@pytest.mark.parametrize("first_rank", [0, 2])
def test_I13_a_lost_node_costs_at_most_the_snapshot_in_flight(
    tmp_path: Path, job, reference, first_rank: int
) -> None:
    job([0, 0, 1], "2:6")
    channel = connect(str(tmp_path), False, "main", first_rank)
    channel.send(Hello(role="observer", pid=os.getpid()))
    os.kill(pid := channel.receive(60)[0].pid, signal.SIGKILL)
    channel.close()
    wait_for_exit(pid)
    assert job([0, 0, 1], mode="any") in (["4", reference[0]], ["5", reference[0]])
    assert newest(tmp_path) == reference[1]
