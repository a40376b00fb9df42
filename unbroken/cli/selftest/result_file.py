"""Write the self-test's result as one file for a bug report, without the owner's secrets."""

from __future__ import annotations

import os
import platform
import re
import tempfile
from collections.abc import Mapping
from typing import Any

import msgspec
import torch

from unbroken import __version__
from unbroken.core.host.cgroups import memory_limits
from unbroken.core.host.os import host_memory_bytes, hostname
from unbroken.core.interpreter.build import build_id
from unbroken.core.interpreter.floors import FLOORS, installed
from unbroken.core.ports import whole_environment
from unbroken.core.redaction import HIDDEN
from unbroken.state.environment import hardware, versions
from unbroken.worker.record.credentials import has_credentials

MAX_LINES = 200
MIN_SECRET_CHARS = 6

_SETTINGS = ("NCCL_", "TORCH_NCCL_", "PYTORCH_", "CUDA_", "HCCL_", "SLURM_MEM_")
_SECRET_NAME = re.compile(r"(?i)pass|secret|credential|token|key|auth|cookie|webhook|dsn")
_ADDRESS = re.compile(r"(?<![\w.])(?!127\.)\d{1,3}(?:\.\d{1,3}){3}(?![\w.])")


def write_result(result: Mapping[str, Any], outputs: Mapping[str, str], device: str) -> str:
    """Return the path of a new file with the result, the host's facts and the jobs' output."""
    variables = whole_environment()
    content = {
        **result,
        "host": _describe_host(torch.device(device, 0)),
        "variables": [
            f"{name}={variables[name]}" for name in variables if name.startswith(_SETTINGS)
        ],
        "output": {name: text.splitlines()[-MAX_LINES:] for name, text in outputs.items()},
    }
    private = {value: HIDDEN for name, value in variables.items() if _SECRET_NAME.search(name)}
    private = {value: HIDDEN for value in private if len(value) >= MIN_SECRET_CHARS}
    if len(home := os.path.expanduser("~")) > 1:
        private[home] = "~"
    descriptor, path = tempfile.mkstemp(prefix="unbroken-selftest-", suffix=".json")
    with open(descriptor, "wb") as file:
        file.write(msgspec.json.format(msgspec.json.encode(_cleaned(content, private))) + b"\n")
    return path


def _describe_host(device: torch.device) -> dict[str, Any]:
    facts: dict[str, Any] = {
        "unbroken": f"{__version__} (build {build_id()[:12]})",
        "python": platform.python_version(),
        "kernel": f"{platform.release()} {platform.machine()}",
        "cores": len(os.sched_getaffinity(0)),
        "memory_bytes": host_memory_bytes()[0],
        "memory_limit_bytes": memory_limits().memory_bytes,
        "packages": {name: version for name in FLOORS if (version := installed(name))},
    }
    try:
        return facts | {"versions": versions(device), "hardware": hardware(device)}
    except (RuntimeError, AssertionError) as error:  # a broken device must not cost the report
        return facts | {"hardware": str(error)}


def _cleaned(value: Any, private: Mapping[str, str]) -> Any:
    if isinstance(value, dict):
        return {name: _cleaned(member, private) for name, member in value.items()}
    if isinstance(value, list):
        return [_cleaned(member, private) for member in value]
    if not isinstance(value, str):
        return value
    for text in sorted(private, key=len, reverse=True):
        value = value.replace(text, private[text])
    value = re.sub(rf"(?<!\w){re.escape(hostname())}(?!\w)", "HOST", value)
    lines = _ADDRESS.sub("ADDRESS", value).split("\n")
    return "\n".join(HIDDEN if has_credentials(os.fsencode(line)) else line for line in lines)
