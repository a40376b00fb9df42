"""A real Kubernetes API server and Job controller on a private network, and a stand-in for the
kubelet.

The stand-in runs a pod's command and environment as process 1 of a user's host. It pulls no image
and enforces no limit or policy. The API server enforces the `restricted` Pod Security level.
"""

from __future__ import annotations

import contextlib
import json
import re
import secrets
import time
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import psutil

from tests.rigs.file_server import FileServer
from tests.rigs.hosts import TIMEOUT_S, Host, Network, require
from tests.rigs.waiting import wait_until


class Kubernetes:
    """The servers run on the network's head.

    All hosts have KUBECONFIG, with an administrator's `token`.
    """

    def __init__(self, folder: Path, network: Network) -> None:
        self.network, self.token, head = network, secrets.token_hex(16), network.head
        self.url, self.certificate = f"https://{head.address}:6443", folder / "apiserver.crt"
        (folder / "tokens").write_text(f"{self.token},admin,admin,system:masters\n")
        config = {
            "clusters": [
                {
                    "name": "rig",
                    "cluster": {"server": self.url, "certificate-authority": str(self.certificate)},
                }
            ],
            "users": [{"name": "admin", "user": {"token": self.token}}],
            "contexts": [{"name": "rig", "context": {"cluster": "rig", "user": "admin"}}],
            "current-context": "rig",
        }
        (folder / "config").write_text(json.dumps(config))
        head.run("openssl", "genrsa", "-out", "/run/accounts.key", "2048")
        head.start("etcd", "--data-dir=/run/etcd")
        head.start(
            *(
                "kube-apiserver",
                "--etcd-servers=http://127.0.0.1:2379",
                f"--advertise-address={head.address}",
                f"--cert-dir={folder}",
            ),
            *(
                f"--token-auth-file={folder}/tokens",
                "--authorization-mode=RBAC",
                "--disable-admission-plugins=ServiceAccount",
            ),
            *(
                "--service-account-key-file=/run/accounts.key",
                "--service-account-signing-key-file=/run/accounts.key",
            ),
            f"--service-account-issuer={self.url}",
        )
        wait_until(
            lambda: self.kubectl("get", "--raw=/readyz", check=False) == "ok",
            "the API server",
            TIMEOUT_S,
            every_s=1,
        )
        head.start(
            "kube-controller-manager",
            f"--kubeconfig={folder}/config",
            "--controllers=job",
            "--leader-elect=false",
            "--secure-port=0",
        )
        levels = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
        wait_until(
            lambda: self.kubectl("label", "namespace", "default", *levels, check=False),
            "the namespace",
            every_s=1,
        )

    def kubectl(self, *args: str | Path, body: object = None, check: bool = True) -> str:
        """Run kubectl, with `body` as JSON on its standard input."""
        return self.network.head.run("kubectl", *args, stdin=json.dumps(body), check=check)

    def get(self, *args: str) -> dict:
        """Return an object or a list."""
        return json.loads(self.kubectl("get", *args, "--output=json"))

    def create(self, *objects: dict) -> None:
        """Create objects. Unknown fields and warnings are errors."""
        body = {"apiVersion": "v1", "kind": "List", "items": objects}
        self.kubectl("create", "--validate=strict", "--warnings-as-errors", "-f", "-", body=body)

    def post(self, pod: str, kind: str, version: str = "v1", **fields: object) -> None:
        """Create a pod's Binding or Eviction."""
        body = {"apiVersion": version, "kind": kind, "metadata": {"name": pod}, **fields}
        self.kubectl(
            "create",
            f"--raw=/api/v1/namespaces/default/pods/{pod}/{kind.lower()}",
            "-f",
            "-",
            body=body,
        )


class Kubelet:
    """Starts and stops pods, and reports their status, while `until` waits.

    Args:
        cluster: The API server.
        server: Its folder stands for the volume at /runs, and for the image's working directory.
        env: Overrides the containers' variables.
    """

    def __init__(
        self,
        cluster: Kubernetes,
        server: FileServer,
        env: Mapping[str, str],
    ) -> None:
        self.pods: dict[str, Host] = {}
        self._cluster, self._server, self._env = cluster, server, env
        self._kill_at_s: dict[str, float] = {}

    def until(self, condition: Callable[[], object], what: str) -> None:
        wait_until(lambda: condition() or self._sync(), what, TIMEOUT_S, every_s=0.5)

    def _sync(self) -> None:
        for pod in self._cluster.get("pods")["items"]:
            name = pod["metadata"]["name"]
            if pod["status"]["phase"] == "Pending" and "deletionTimestamp" not in pod["metadata"]:
                self._start(pod)
            elif pod["status"]["phase"] == "Running" and name in self.pods:
                self._supervise(pod, self.pods[name])

    def _start(self, pod: dict) -> None:
        name, (container,) = pod["metadata"]["name"], pod["spec"]["containers"]
        env = {
            "KUBERNETES_SERVICE_HOST": self._cluster.network.head.address,
            "KUBERNETES_SERVICE_PORT": "6443",
        }
        fields = {
            f"metadata.annotations['{key}']": value
            for key, value in pod["metadata"]["annotations"].items()
        }
        fields |= {
            f"metadata.labels['{key}']": value for key, value in pod["metadata"]["labels"].items()
        }
        fields |= {"metadata.name": name, "spec.nodeName": f"node-{len(self.pods)}"}
        for variable in container["env"]:
            env[variable["name"]] = (
                variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            )
        command = [
            re.sub(r"\$\((\w+)\)", lambda found: env[found[1]], word)
            for word in container["command"] + container.get("args", [])
        ]
        command = [re.sub("^/runs(?=/)", str(self._server.folder), word) for word in command]
        self._cluster.post(name, "Binding", target={"name": fields["spec.nodeName"]})
        self.pods[name] = self._server.add_host(
            pod["spec"]["hostname"],
            command=command,
            env={**env, **self._env},
            cwd=self._server.folder,
        )
        self._report(pod, "Running", {"running": {}})

    def _supervise(self, pod: dict, host: Host) -> None:
        if (code := host.process.poll()) is not None:
            self._report(pod, "Failed" if code else "Succeeded", {"terminated": {"exitCode": code}})
        elif "deletionTimestamp" in pod["metadata"]:
            if host.address not in self._kill_at_s:
                self._kill_at_s[host.address] = (
                    time.monotonic() + pod["metadata"]["deletionGracePeriodSeconds"]
                )
                with contextlib.suppress(psutil.NoSuchProcess):
                    host.init.terminate()
            if time.monotonic() > self._kill_at_s[host.address]:
                host.kill()
        elif host.output:  # as in a cluster, a pod runs for a while before DNS knows it
            self._cluster.network.resolve(f"{host.name}.{pod['spec']['subdomain']}", host.address)

    def _report(self, pod: dict, phase: str, state: dict) -> None:
        status = {
            "phase": phase,
            "containerStatuses": [{"name": pod["spec"]["containers"][0]["name"], "state": state}],
        }
        self._cluster.kubectl(
            "patch",
            "pod",
            pod["metadata"]["name"],
            "--subresource=status",
            "-p",
            json.dumps({"status": status}),
        )


@contextlib.contextmanager
def kubernetes_cluster(folder: Path) -> Iterator[Kubernetes]:
    """Start the servers in an empty folder, and print their logs and the pods' output on exit."""
    require("kube-apiserver", "kube-controller-manager", "kubectl", "etcd", "openssl", "mfsmaster")
    with Network(folder, {"KUBECONFIG": f"{folder}/config"}) as network:
        yield Kubernetes(folder, network)
