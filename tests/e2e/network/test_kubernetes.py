"""The example manifests on a real API server and Job controller.

Their pods run on separate hosts, with one worker each.
"""

import json

import pytest
import yaml

from tests.rigs.file_server import FileServer
from tests.rigs.journals import journal
from tests.rigs.kubernetes import Kubelet, kubernetes_cluster
from tests.rigs.launch import fault
from tests.rigs.paths import ROOT
from tests.rigs.torture_nodes import (
    STEPS,
    assert_exact,
    whole,  # noqa: F401
)
from tests.rigs.torture_runs import SCRIPT

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with kubernetes_cluster(tmp_path_factory.mktemp("kubernetes")) as started:
        yield started


@pytest.fixture
def server(cluster, tmp_path, tmp_path_factory):
    started = FileServer(cluster.network, tmp_path, tmp_path_factory.mktemp("server"))
    with started.mounted_here():
        yield started
        cluster.network.kill_hosts()
    started.stop()


def manifest(name):
    return list(yaml.safe_load_all((ROOT / "examples/kubernetes" / name).read_text()))


def job_of(jobset):
    """Return the Job that the JobSet controller would create."""
    (group,) = jobset["spec"]["replicatedJobs"]
    group["template"]["spec"]["template"]["spec"]["subdomain"] = jobset["spec"]["network"][
        "subdomain"
    ]
    name = f"{jobset['metadata']['name']}-{group['name']}-0"
    return {
        "apiVersion": "batch/v1",
        "kind": "Job",
        "metadata": {"name": name},
        **group["template"],
    }


@pytest.mark.parametrize("name", ["job.yaml", "jobset.yaml"])
def test_the_pods_pass_the_restricted_level(cluster, name):
    job = manifest(name)[0]
    job = job_of(job) if job["kind"] == "JobSet" else job
    create = ["create", "--dry-run=server", "--warnings-as-errors", "-f", "-"]
    cluster.kubectl(*create, body=job)
    del job["spec"]["template"]["spec"]["containers"][0]["securityContext"]
    with pytest.raises(AssertionError, match="restricted"):
        cluster.kubectl(*create, body=job)


def test_the_job_of_the_kubeflow_runtime_is_valid(cluster):
    runtime, _, policy = manifest("kubeflow.yaml")
    (group,) = runtime["spec"]["template"]["spec"]["replicatedJobs"]
    spec = group["template"]["spec"] | {"completions": 2, "suspend": True}
    cluster.create(
        {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "kubeflow"}, "spec": spec},
        policy,
    )
    assert len(cluster.get("job", "kubeflow")["spec"]["podFailurePolicy"]["rules"]) == 3


@pytest.mark.parametrize(("name", "index"), [("job.yaml", 0), ("jobset.yaml", 1)])
def test_I13_an_evicted_pod_is_replaced_and_no_step_is_lost(
    cluster,
    server,
    tmp_path,
    whole,  # noqa: F811
    name,
    index,
):
    job, *others = manifest(name)
    job = job_of(job) if job["kind"] == "JobSet" else job
    cluster.kubectl("delete", "networkpolicies", "--all")
    cluster.create(job, *others)
    size, log = job["spec"]["completions"], tmp_path / "faults"
    (tmp_path / "run").symlink_to("train")
    (tmp_path / "train.py").write_text(
        f"import runpy, sys\nsys.argv[1:] = ['train', '{STEPS}']\n"
        f"runpy.run_path('{ROOT / SCRIPT}', None, '__main__')"
    )
    faults = json.dumps([fault("stop", 0, 5, 0), fault("stop", 0, 12, 1)])
    env = {
        "PET_NPROC_PER_NODE": "1",
        "UNBROKEN_FAULTS": faults,
        "UNBROKEN_FAULT_LOG": str(log),
        "UNBROKEN_HANG_TIMEOUT": "1h",
    }
    kubelet = Kubelet(cluster, server, env)

    def halt(count, pods):
        kubelet.until(
            lambda: log.exists() and log.read_text().count("\n") == count, f"halt {count}"
        )
        kubelet.until(
            lambda: (
                sum(
                    ": ranks " in pod.output or "as a spare" in pod.output
                    for pod in kubelet.pods.values()
                )
                == pods
            ),
            "pods",
        )

    def resume():
        for pod in kubelet.pods.values():
            pod.resume()

    def status():
        return cluster.get("job", job["metadata"]["name"])["status"]

    halt(1, size)
    kubelet.until(lambda: list(tmp_path.glob("run/.leaders/*/0*")), "the leader's lease")
    victim = sorted(kubelet.pods)[index]
    cluster.post(victim, "Eviction", "policy/v1")
    kubelet.until(lambda: "SIGTERM: workers finish" in kubelet.pods[victim].output, "the signal")
    resume()
    halt(2, size + 1)
    assert kubelet.pods[victim].process.poll() == 143
    assert not status().keys() & {"succeeded", "failed"}
    resume()
    kubelet.until(lambda: "completionTime" in status(), "the Job is complete")
    assert status()["completedIndexes"] in ("0,1", "0-2"), "it has waited for both commands"
    assert [record["step"] for record in journal(tmp_path / "run") if "units" in record] == list(
        range(1, STEPS + 1)
    )
    assert list(tmp_path.glob("run/health/nodes/train*")) == [], (
        "verdicts name the machine, not the pod"
    )
    assert not any("Traceback" in pod.output for pod in kubelet.pods.values())
    assert_exact(tmp_path, whole)
