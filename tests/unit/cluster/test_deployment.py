"""A task's place in its Slurm step, and the settings in the Kubernetes manifests."""

from pathlib import Path

import pytest
import yaml

from tests.rigs.warm import CHECKOUT
from unbroken.cluster import slurm


@pytest.mark.parametrize(
    ("hosts", "own", "node_id", "first", "position"),
    [
        ("gpu[08-10],big", "gpu10", 2, "gpu08", 2),
        # Heterogeneous: the component with the GPUs was given first.
        ("cpu7,gpu[1,3-4]", "gpu1", 0, "cpu7", 1),
        ("r[1-2]n[1-2]-ib", "r2n1-ib", 0, "r1n1-ib", 2),
        ("gpu[1-4]", "", 3, "gpu1", 3),
    ],
)
def test_a_nodes_index_is_its_place_in_the_list(monkeypatch, hosts, own, node_id, first, position):
    monkeypatch.setattr(slurm, "_is_shell", lambda env: False)
    env = {
        "SLURM_JOB_ID": "1",
        "SLURM_STEP_ID": "0",
        "SLURM_STEP_TASKS_PER_NODE": "1(x4)",
        "SLURM_LOCALID": "0",
    }
    step = slurm.current_step(
        env | {"SLURM_STEP_NODELIST": hosts, "SLURMD_NODENAME": own, "SLURM_NODEID": str(node_id)}
    )
    assert (step.nodes[0], step.node) == (first, position)


def pod_specs(tree):
    if isinstance(tree, dict):
        yield from [tree] if "containers" in tree else pod_specs(list(tree.values()))
    elif isinstance(tree, list):
        for branch in tree:
            yield from pod_specs(branch)


@pytest.mark.parametrize("name", ["job", "jobset", "kubeflow"])
def test_each_manifest_names_its_machine_and_has_the_scratch_volumes(name):
    (pod,) = pod_specs(
        list(yaml.safe_load_all(Path(CHECKOUT, f"examples/kubernetes/{name}.yaml").read_text()))
    )
    (container,) = pod["containers"]
    assert {
        "name": "UNBROKEN_HEALTH_NODE",
        "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}},
    } in container["env"]
    mounts = {mount["mountPath"]: mount["name"] for mount in container["volumeMounts"]}
    assert {mounts["/tmp"], mounts["/dev/shm"]} == {
        volume["name"] for volume in pod["volumes"] if "emptyDir" in volume
    }
