"""Keep new jobs off a node: drain it in Slurm, or cordon it in Kubernetes.

Neither ends the jobs that are running there.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from urllib.parse import quote, urlsplit

import msgspec

from unbroken.core.host.http import request
from unbroken.core.ports import environment
from unbroken.health.collectors import tools
from unbroken.health.records import MAX_MESSAGE_CHARS

SCHEDULERS = {"slurm": "drained in Slurm", "kubernetes": "cordoned in Kubernetes"}
SERVICE_ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S = 20.0


def cordon(scheduler: str, node: str, reason: str | None) -> None:
    """Take a node out of scheduling, or return it if `reason` is None.

    Raises:
        OSError: The scheduler could not be reached, or refused.
    """
    if scheduler == "slurm":
        change = (
            ["State=UNDRAIN"]
            if reason is None
            else ["State=DRAIN", f"Reason=unbroken: {' '.join(reason.split())}"]
        )
        _run(
            ["scontrol", "update", f"NodeName={node}", *change], "It needs Slurm's operator rights"
        )
        return
    patch = msgspec.json.encode(
        {
            "metadata": {"annotations": {"unbroken/reason": reason}},
            "spec": {"unschedulable": reason is not None},
        }
    )
    fix = "It needs the right to patch nodes, and health_node set to spec.nodeName"
    if shutil.which("kubectl") or not environment("KUBERNETES_SERVICE_HOST"):
        _run(
            ["kubectl", "patch", "--type=merge", f"--patch={patch.decode()}", "--", "node", node],
            fix,
        )
    elif (status := _patch_from_pod(node, patch)) != 200:
        raise OSError(f"the Kubernetes API server answered with HTTP status {status}. {fix}")


def _run(command: list[str], fix: str) -> None:
    try:
        code, output = tools.run(command, TIMEOUT_S)
    except (OSError, ValueError) as error:
        raise OSError(f"{command[0]}: {error}") from None
    if code:
        raise OSError(f"{command[0]} failed: {output.strip()[:MAX_MESSAGE_CHARS]}. {fix}")


def _patch_from_pod(node: str, patch: bytes) -> int:
    """Patch a node with the pod's service account, because training images seldom contain kubectl.

    Returns the HTTP status.
    """
    headers = {
        "Authorization": f"Bearer {(SERVICE_ACCOUNT / 'token').read_text().strip()}",
        "Content-Type": "application/merge-patch+json",
    }
    host = environment("KUBERNETES_SERVICE_HOST")
    host = f"[{host}]" if ":" in host else host
    port = environment("KUBERNETES_SERVICE_PORT", "443")
    url = urlsplit(f"https://{host}:{port}/api/v1/nodes/{quote(node, safe='')}")
    ca_file = SERVICE_ACCOUNT / "ca.crt"
    return request(
        "PATCH", url, timeout_s=TIMEOUT_S, headers=headers, body=patch, ca_file=ca_file
    ).status
