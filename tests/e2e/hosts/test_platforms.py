"""Under each platform's variables and host names, an attached command has the plain one's ranks.

The platforms themselves do not run. Each row follows the file that its comment names.
"""

import re
import shlex
import sys
from typing import NamedTuple

import pytest

from tests.rigs.deployed import ENV, PROGRAM, TORCHRUN
from tests.rigs.hosts import Network, require
from tests.rigs.nodes import Cluster
from tests.rigs.paths import SCRIPTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

SCRIPT = SCRIPTS / "unmodified/print_rank.py"
POD = "KUBERNETES_SERVICE_HOST=127.0.0.1 "


class Platform(NamedTuple):
    """Two hosts. In `variables`, {i} is a host's index, and {master} the name of the first."""

    hosts: tuple[str, str]
    master: str
    variables: str
    on_master: str = ""


RANKS = POD + "MASTER_ADDR={master} MASTER_PORT=23456 RANK={i} WORLD_SIZE=2 "
PET = POD + "PET_MASTER_ADDR={master} PET_MASTER_PORT=23456 PET_NODE_RANK={i} PET_NNODES=2 "
PODS = ("job-master-0", "job-worker-0")
PLATFORMS = {
    # kubeflow/trainer 2: pkg/runtime/framework/plugins/torch/torch.go
    "TrainJob": Platform(
        ("job-node-0-0", "job-node-0-1"), "job-node-0-0.job", PET + "PET_NPROC_PER_NODE=2"
    ),
    # kubeflow/training-operator 1: pkg/controller.v1/pytorch/{envvar,master,elastic}.go
    "PyTorchJob": Platform(PODS, PODS[0], RANKS + PET + "PET_NPROC_PER_NODE=auto"),
    "PyTorchJob, nprocPerNode": Platform(
        PODS, PODS[0], RANKS + PET + "PET_NPROC_PER_NODE=2 WORLD_SIZE=4"
    ),
    "PyTorchJob, elastic": Platform(
        ("job-worker-0", "job-worker-1"),
        "job-worker-0",
        POD + "PET_RDZV_BACKEND=c10d PET_RDZV_ENDPOINT={master}:23456 PET_NNODES=2:2",
    ),
    "PyTorchJob, localhost": Platform(PODS, PODS[0], RANKS, "MASTER_ADDR=localhost"),
    # volcano-sh/volcano: pkg/controllers/job/plugins/distributed-framework/pytorch/pytorch.go
    "Volcano": Platform(PODS, "job-master-0.job", RANKS),
    # kubernetes-sigs/jobset: site/static/examples/pytorch/cnn-mnist/mnist.yaml
    "JobSet": Platform(
        ("job-workers-0-0", "job-workers-0-1"),
        "job-workers-0-0.job",
        POD + "MASTER_ADDR={master} MASTER_PORT=3389 RANK={i} JOB_COMPLETION_INDEX={i}",
    ),
    # skypilot-org/skypilot: docs/source/running-jobs/environment-variables.rst
    "SkyPilot": Platform(
        ("sky-head", "sky-worker"),
        "10.78.0.2",
        "SKYPILOT_NODE_RANK={i} SKYPILOT_NUM_NODES=2 'SKYPILOT_NODE_IPS={master}\n10.78.0.3'",
    ),
    # aws/sagemaker-pytorch-training-toolkit: src/sagemaker_pytorch_container/training.py
    "SageMaker": Platform(
        ("ip-2", "ip-3"),
        "algo-1",
        """MASTER_ADDR={master} MASTER_PORT=7777 'SM_HOSTS=["algo-1","algo-2"]' """
        "SM_CURRENT_HOST=algo-2",
        "SM_CURRENT_HOST=algo-1",
    ),
}
STATIC = "torchrun --nnodes 2 --node-rank {i} --nproc-per-node 2 --master-addr "
FROM_RANK = STATIC + "{MASTER_ADDR} --master-port {MASTER_PORT}"


@pytest.mark.parametrize(
    ("name", "command", "world_size"),
    [
        ("TrainJob", "torchrun", 4),
        ("TrainJob", "torchrun --nproc-per-node 1", 2),
        ("PyTorchJob", "python", 2),
        ("PyTorchJob, nprocPerNode", "torchrun", 4),
        ("PyTorchJob, elastic", "torchrun", 2),
        ("PyTorchJob, localhost", "python", 2),
        ("PyTorchJob, localhost", FROM_RANK, 4),
        ("Volcano", "python", 2),
        ("JobSet", FROM_RANK, 4),
        ("SkyPilot", STATIC + "{master}", 4),
        ("SageMaker", FROM_RANK, 4),
        ("SageMaker", "env RANK={i} WORLD_SIZE=2 python", 2),
    ],
)
def test_an_attached_command_has_the_plain_commands_ranks(tmp_path, name, command, world_size):
    require()
    platform = PLATFORMS[name]

    def start(index, is_attached):
        text = f"{platform.variables} {'' if index else platform.on_master}"
        fields = {"i": index, "master": platform.master}
        env = dict(word.split("=", 1) for word in shlex.split(text.format(**fields)))
        program, *words = [*command.format(**fields, **env).split(), SCRIPT]
        if is_attached:
            return cluster.launch(index, ["--attach", tmp_path / "run", "--", program, *words], env)
        plain = {"torchrun": TORCHRUN, "python": [sys.executable]}
        return cluster.launch(index, words, env, plain.get(program, [*PROGRAM, program]))

    def ranks(nodes):
        assert [node.wait() for node in nodes] == [0, 0]
        return [sorted(re.findall(r"<\d+ of .*?>", node.stderr)) for node in nodes]

    with Network(tmp_path, {}) as network:
        hosts = [network.add(host) for host in platform.hosts]
        network.resolve(platform.master, hosts[0].address)
        with Cluster(tmp_path, [], hosts=hosts, env=ENV) as cluster:
            plain = ranks([start(index, False) for index in range(2)])
            nodes = [start(index, True) for index in range(2)]
            assert ranks(nodes) == plain and sum(map(len, plain)) == world_size
    assert "node 1 of 2: ranks" in nodes[1].stderr, "the launchers have formed one job"
