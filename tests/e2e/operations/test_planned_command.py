"""The first command that `unbroken plan` prints trains a `follow` script through a kill."""

import contextlib
import json

import pytest

import unbroken
from tests.rigs.nodes import Node
from tests.rigs.plans import planned, split_command
from tests.rigs.ports import reserve_port
from unbroken.core.options.intervals import to_interval
from unbroken.training.config import RUN

pytestmark = pytest.mark.long

SCRIPT = """
import sys, torch, torch.distributed as dist, unbroken

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters())
run = unbroken.follow(sys.argv[1], model=model, optimizer=optimizer)
for step in run.steps(8):
    optimizer.zero_grad()
    loss = model(torch.randn(2)).square().sum()
    loss.backward()
    optimizer.step()
    run.step(loss)
"""


@pytest.mark.parametrize("gpus_per_node", [2, 1])
def test_the_recommended_command_trains_a_follow_script(tmp_path, gpus_per_node):
    plan = planned(f"--params 1B --gpus 2 --set gpus_per_node={gpus_per_node}")
    variables, (*flags, name) = split_command(plan["command"], reserve_port())
    (tmp_path / name).write_text(SCRIPT)
    arguments = [*flags, str(tmp_path / name), str(tmp_path / "run")]
    kill = {
        "UNBROKEN_FAULTS": json.dumps(
            [{"at": "step.backward", "step": 5, "rank": 1, "generation": 0}]
        )
    }

    with contextlib.ExitStack() as stack:
        nodes = [
            stack.enter_context(
                contextlib.closing(Node(tmp_path / f"node{index}", arguments, variables | kill))
            )
            for index in range(plan["nodes"])
        ]
        assert [node.wait() for node in nodes] == [0] * (2 // gpus_per_node)
        output = "".join(node.stderr for node in nodes)

    assert variables.keys() <= {setting.variable for setting in RUN.settings}
    assert f"with {to_interval(variables['UNBROKEN_LOSE_AT_MOST'])}." in output
    certificate = unbroken.open(tmp_path / "run").certify()
    assert (certificate.grade, certificate.final_step, list(certificate.world_sizes)) == (
        "sequence",
        8,
        [2, 2],
    )
