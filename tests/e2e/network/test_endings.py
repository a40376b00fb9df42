"""Each way in which a job can end, under a shell, real Slurm and a real Job controller (I37)."""

import os
import shlex
import signal
import subprocess
import sys

import pytest

from tests.rigs.attached import UNMODIFIED
from tests.rigs.file_server import FileServer
from tests.rigs.kubernetes import Kubelet, kubernetes_cluster
from tests.rigs.slurm import slurm_cluster
from tests.rigs.waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

CODES = {
    "finishes": 0,
    "killed once": 0,
    "killed each time": 5,
    "error in the set-up": 1,
    "error in a step": 5,
    "error after the training": 5,
    "restart exits with 0": 4,
    "SIGTERM to the launcher": 143,
    "SIGINT to the launcher": 130,
    "SIGUSR1 to the launcher": 138,
    "SIGTERM to the worker": 143,
}


class Shell:
    def __init__(self, folder):
        self.folder = folder

    def run(self, command):
        return subprocess.run(["sh", "-c", shlex.join(command)], cwd=self.folder).returncode

    def preempt(self, command, is_training):
        """Return the exit codes of the stopped attempt and of the next."""
        with subprocess.Popen(command, cwd=self.folder) as process:
            wait_until(is_training, "the training", 300)
            process.send_signal(signal.SIGTERM)
        return process.returncode, self.run(command)


class Slurm:
    def __init__(self, folder, cluster):
        self.folder, self._cluster = folder, cluster

    def _submit(self, command):
        # Slurm sends SIGTERM to the batch shell too, which must stay to note the code.
        script = f"trap : TERM; srun {shlex.join(command)}; code=$?; echo code=$code; exit $code"
        options = "--requeue", "--open-mode=append", f"--chdir={self.folder}"
        return self._cluster.submit(*options, f"--wrap={script}")

    def _code(self, job):
        fields = self._cluster.wait(job)
        code = int(fields["ExitCode"].partition(":")[0])
        assert (fields["JobState"] == "COMPLETED") == (code == 0)
        return code

    def run(self, command):
        return self._code(self._submit(command))

    def preempt(self, command, is_training):
        job = self._submit(command)
        self._cluster.until(is_training, "the training", job)
        self._cluster.run("scontrol", "requeue", job)
        last = self._code(job)
        assert self._cluster.show("job", job)["Restarts"] == "1"
        return int(self._cluster.output(job).partition("code=")[2].split()[0]), last


class Kubernetes:
    """A Job without indexes, which sets none of the variables that name a scheduler."""

    def __init__(self, folder, cluster, server):
        self.folder, self._cluster = folder, cluster
        self._kubelet = Kubelet(cluster, server, {})

    def _create(self, command, retries):
        container = {
            "name": "train",
            "image": "training",
            "command": command,
            "env": [{"name": "HOME", "value": "/tmp"}],
            "securityContext": {
                "allowPrivilegeEscalation": False,
                "capabilities": {"drop": ["ALL"]},
                "runAsNonRoot": True,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        }
        name = f"job-{len(self._kubelet.pods)}"
        pod = {
            "metadata": {"annotations": {"ending": command[-2]}},
            "spec": {
                "hostname": name,
                "subdomain": "train",
                "restartPolicy": "Never",
                "containers": [container],
            },
        }
        spec = {"backoffLimit": retries, "template": pod}
        job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": spec}
        self._cluster.create(job)
        return name

    def _codes(self, name):
        def conditions():
            found = self._cluster.get("job", name)["status"].get("conditions", [])
            return {one["type"] for one in found} & {"Complete", "Failed"}

        self._kubelet.until(conditions, f"the end of {name}")
        pods = [pod for key, pod in self._kubelet.pods.items() if key.startswith(f"{name}-")]
        codes = [pod.process.wait() for pod in pods]
        assert (conditions() == {"Complete"}) == (codes[-1] == 0)
        return codes

    def run(self, command):
        return self._codes(self._create(command, retries=0))[0]

    def preempt(self, command, is_training):
        name = self._create(command, retries=1)
        self._kubelet.until(is_training, "the training")
        self._cluster.post(list(self._kubelet.pods)[-1], "Eviction", "policy/v1")
        return tuple(self._codes(name))


@pytest.fixture(params=["shell", "slurm", "kubernetes"])
def supervisor(request, tmp_path, tmp_path_factory):
    if request.param == "shell":
        yield Shell(tmp_path)
    elif request.param == "slurm":
        with slurm_cluster(1) as cluster:
            yield Slurm(tmp_path, cluster)
    else:
        with kubernetes_cluster(tmp_path_factory.mktemp("kubernetes")) as cluster:
            server = FileServer(cluster.network, tmp_path, tmp_path_factory.mktemp("server"))
            with server.mounted_here():
                yield Kubernetes(tmp_path, cluster, server)
                cluster.network.kill_hosts()
            server.stop()


def test_the_exit_code_is_0_exactly_when_the_final_model_exists(supervisor):
    def job(ending):
        folder = supervisor.folder / ending.replace(" ", "-")
        folder.mkdir()
        os.chmod(folder, 0o777)  # a pod has another user
        ours = [sys.executable, "-m", "unbroken", "run", "--attach", f"{folder}/run", "--loops"]
        return folder, [
            *ours,
            "--",
            sys.executable,
            str(UNMODIFIED / "ends.py"),
            ending,
            str(folder),
        ]

    found = {}
    for ending in CODES:
        folder, command = job(ending)
        found[ending] = supervisor.run(command), (folder / "model.pt").exists()
    assert found == {ending: (code, code == 0) for ending, code in CODES.items()}

    folder, command = job("preempted")
    assert supervisor.preempt(command, (folder / "seen").exists) == (143, 0)
    assert (folder / "model.pt").exists()
