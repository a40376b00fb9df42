"""Describe the environment of a run: software versions, kernel settings, host and devices.

Versions, settings and variables are compared at a resume, because they can change the bits of a
result (I13). A setting that training itself has changed is restored instead.
"""

from __future__ import annotations

import importlib.metadata
import platform
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import cache, partial
from operator import attrgetter
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist

from unbroken.compat.pytorch import current_accelerator, device_count
from unbroken.core.host import os as host
from unbroken.core.ports import environment

_PACKAGES = ("torch", "numpy", "blake3", "msgspec", "unbroken")
_FP32_OPERATORS = (
    "cuda.matmul",
    "cudnn.conv",
    "cudnn.rnn",
    "mkldnn.matmul",
    "mkldnn.conv",
    "mkldnn.rnn",
)
_VARIABLES = (
    "MKL_CBWR",
    "ATEN_CPU_CAPABILITY",
    "ONEDNN_MAX_CPU_ISA",
    "DNNL_DEFAULT_FPMATH_MODE",
    "OPENBLAS_CORETYPE",
    "PYTHONHASHSEED",
    "CUBLAS_WORKSPACE_CONFIG",
    "CUDA_LAUNCH_BLOCKING",
    "NVIDIA_TF32_OVERRIDE",
    "FLASH_ATTENTION_DETERMINISTIC",
    "NCCL_ALGO",
    "NCCL_NVLS_ENABLE",
    "NCCL_PROTO",
    "PYTORCH_CUDA_ALLOC_CONF",
    "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE",
)

_CUDA: Any = torch.backends.cuda
_CUDA_MATMUL_FLAGS = (
    "allow_fp16_reduced_precision_reduction",
    "allow_bf16_reduced_precision_reduction",
    "allow_fp16_accumulation",
)
_NEWER_PRECISION = "set by fp32_precision"


def versions(device: torch.device) -> dict[str, str]:
    """Return the versions of the interpreter, packages and kernel libraries, and the model of the
    accelerator.
    """
    found = {
        "python": platform.python_version(),
        "implementation": sys.implementation.name,
        "libc": "-".join(platform.libc_ver()),
    }
    for package in (*_PACKAGES, torch.get_device_module(device).__name__.partition(".")[0]):
        found[package] = _version(package)
    for line in torch.__config__.show().splitlines():
        for mark in ("MKL-DNN", "Math Kernel Library", "OpenMP", "LAPACK"):
            if mark in line and "Build settings" not in line:
                found[f"library {mark}"] = line.strip(" -")
    found["cuda"] = str(torch.version.cuda)
    found["hip"] = str(torch.version.hip)
    return found if device.type == "cpu" else found | _accelerator(device)


def kernel_settings(device: torch.device) -> dict[str, Any]:
    """Every global switch of torch that changes which kernel runs or how it rounds."""
    backends = torch.backends
    return {
        "cpu_capability": backends.cpu.get_cpu_capability(),
        "threads": torch.get_num_threads(),
        "interop_threads": torch.get_num_interop_threads(),
        "default_dtype": str(torch.get_default_dtype()),
        "default_device": str(torch.get_default_device()),
        "deterministic_algorithms": torch.are_deterministic_algorithms_enabled(),
        "deterministic_warn_only": torch.is_deterministic_algorithms_warn_only_enabled(),
        "fill_uninitialized_memory": torch.utils.deterministic.fill_uninitialized_memory,  # type: ignore[attr-defined]
        "float32_matmul_precision": _matmul_precision(),
        "fp32_precision": _fp32_precision(),
        "flush_denormal": _flushes_denormals(),
        "cudnn_enabled": backends.cudnn.enabled,
        "cudnn_benchmark": backends.cudnn.benchmark,
        "cudnn_deterministic": backends.cudnn.deterministic,
        "mkldnn_enabled": backends.mkldnn.enabled,
        "mkldnn_deterministic": bool(getattr(backends.mkldnn, "deterministic", False)),
        "flash_attention": _CUDA.flash_sdp_enabled(),
        "memory_efficient_attention": _CUDA.mem_efficient_sdp_enabled(),
        "math_attention": _CUDA.math_sdp_enabled(),
        "autocast": torch.is_autocast_enabled(device.type),
        "autocast_dtype": str(torch.get_autocast_dtype(device.type)),
        "autocast_cache": torch.is_autocast_cache_enabled(),
        "anomaly_mode": torch.is_anomaly_enabled(),
        "device_type": device.type,
    } | (_cuda_settings() if device.type == "cuda" else {})


def set_kernel_settings(wanted: Mapping[str, Any]) -> None:
    """Turn the `SWITCHES` to the values of an earlier `kernel_settings`."""
    for name, turn in SWITCHES.items():
        if name in wanted:
            turn(wanted[name])


def nondeterminism(device: torch.device, models: Iterable[torch.nn.Module] = ()) -> tuple[str, ...]:
    """Return one message if any setting lets an accelerator compute different bits from the same
    inputs, and otherwise none.
    """
    if device.type == "cpu":
        return ()
    remedies = []
    if (
        not torch.are_deterministic_algorithms_enabled()
        or torch.is_deterministic_algorithms_warn_only_enabled()
    ):
        # NCCL reads the flag when a communicator is created, to turn off NVLink SHARP.
        when = (
            " before init_process_group" if device.type == "cuda" and dist.is_initialized() else ""
        )
        remedies.append(f"call torch.use_deterministic_algorithms(True){when}")
    if device.type == "cuda" and torch.backends.cudnn.benchmark:
        remedies.append("set torch.backends.cudnn.benchmark = False")
    for model in models:
        remedies += filter(None, map(_attention_remedy, model.modules()))
    if not remedies:
        return ()
    message = (
        f"Kernels on {device.type} may be nondeterministic. A restart still restores the state "
        "exactly, continues with the same data and applies each step once. For bit-identical "
        f"results too, {', and '.join(dict.fromkeys(remedies))}."
    )
    return (message,)


def _attention_remedy(module: torch.nn.Module) -> str:
    """Return how to make a module's flash-attn backward pass deterministic, or "".

    That library ignores torch's flag.
    """
    # Of a transformers model.
    implementation = getattr(vars(module).get("config"), "_attn_implementation", None)
    if (
        isinstance(implementation, str)
        and "flash" in implementation
        and environment("FLASH_ATTENTION_DETERMINISTIC") != "1"
    ):
        return "set FLASH_ATTENTION_DETERMINISTIC=1"
    if (
        type(module).__module__.startswith("flash_attn.")
        and vars(module).get("deterministic") is False
    ):
        return f"construct {type(module).__name__} with deterministic=True"
    return ""


def variables() -> dict[str, str]:
    """Environment variables that choose kernels, thread counts or algorithms; "" where unset.

    A resume compares only these.
    """
    return {name: environment(name) for name in _VARIABLES}


def hardware(device: torch.device) -> dict[str, Any]:
    """Describe the machine. This is recorded but not compared."""
    found: dict[str, Any] = {
        "machine": platform.machine(),
        "processor": _processor(),
        "system": platform.system(),
        "kernel": platform.release(),
        "byte_order": sys.byteorder,
        "num_devices": device_count() if current_accelerator(check_available=True) else 0,
        "device_name": "cpu",
    }
    if device.type != "cpu":
        module = torch.get_device_module(device)
        if hasattr(module, "get_device_name"):
            found["device_name"] = module.get_device_name(device)
    return found


def topology(rank: int, world_size: int, generation: int) -> dict[str, Any]:
    """Return where this rank runs, so that the user can find the machine later."""
    return {
        "rank": rank,
        "world_size": world_size,
        "local_rank": int(environment("LOCAL_RANK", "0")),
        "local_world_size": int(environment("LOCAL_WORLD_SIZE", "1")),
        "node": int(environment("GROUP_RANK", "0")),
        "host": host.hostname(),
        "boot_id": host.boot_id(),
        "backend": dist.get_backend() if dist.is_initialized() else "none",
        "generation": generation,
        "launcher": "elastic" if environment("TORCHELASTIC_RUN_ID") else "plain",
    }


# Reading the metadata takes 2 ms, and the process keeps the version that it has imported.
@cache
def _version(package: str) -> str:
    try:
        return importlib.metadata.version(package)
    except importlib.metadata.PackageNotFoundError:
        return "absent"


def _accelerator(device: torch.device) -> dict[str, str]:
    """Return the accelerator's model and the versions of the libraries that choose its kernels."""
    module = torch.get_device_module(device)
    found = {"triton": _version("triton"), "flash-attn": _version("flash-attn")}
    if hasattr(module, "get_device_name"):
        found["device"] = module.get_device_name(device)
    if device.type == "cuda":
        found["compute_capability"] = ".".join(map(str, module.get_device_capability(device)))
        # An incompatible cuDNN must not stop a model that does not use it.
        with suppress(RuntimeError):
            found["cudnn"] = str(torch.backends.cudnn.version())  # type: ignore[no-untyped-call]
        with suppress(OSError):
            found["driver"] = (
                Path("/sys/module", "amdgpu" if torch.version.hip else "nvidia", "version")
                .read_text()
                .strip()
            )
    return found


def _matmul_precision() -> str:
    try:
        return torch.get_float32_matmul_precision()
    except RuntimeError:  # the script has used the newer API, which `_fp32_precision` reads
        return _NEWER_PRECISION


def _fp32_precision() -> str:
    """List the operators that compute float32 in a lower precision, such as TF32."""
    # Before torch 2.9, cuDNN's flag covers what `_matmul_precision` does not.
    if not hasattr(torch.backends, "fp32_precision"):
        return "cudnn.conv=tf32 cudnn.rnn=tf32" if torch.backends.cudnn.allow_tf32 else ""
    values = {name: attrgetter(name)(torch.backends).fp32_precision for name in _FP32_OPERATORS}
    return " ".join(
        f"{name}={value}" for name, value in values.items() if value not in ("none", "ieee")
    )


def _cuda_settings() -> dict[str, Any]:
    # torch 2.6 lacks the last.
    flags = {name: getattr(torch.backends.cuda.matmul, name, False) for name in _CUDA_MATMUL_FLAGS}
    return flags | {"cudnn_attention": _CUDA.cudnn_sdp_enabled()}


def _processor() -> str:
    try:
        with open("/proc/cpuinfo", encoding="utf-8", errors="replace") as f:
            for line in f:
                if line.startswith("model name"):
                    return line.split(":", 1)[1].strip()
    except OSError:
        pass
    return platform.processor()


def _flushes_denormals() -> bool:
    return bool((torch.tensor([1e-40], device="cpu") * 0.5 == 0).item())


def _set_matmul_precision(precision: str) -> None:
    if precision not in (_NEWER_PRECISION, _matmul_precision()):
        torch.set_float32_matmul_precision(precision)


def _set_fp32_precision(listed: str) -> None:
    """Invert `_fp32_precision`, with the older API if that can do it.

    Once the two APIs disagree, torch raises an error in a script that reads the older flag.
    """
    wanted = dict(word.split("=") for word in listed.split())
    if listed != _fp32_precision() and wanted.get("cudnn.conv") == wanted.get("cudnn.rnn"):
        torch.backends.cudnn.allow_tf32 = "cudnn.conv" in wanted
    now = dict(word.split("=") for word in _fp32_precision().split())
    for name in _FP32_OPERATORS:
        if now.get(name) != wanted.get(name):
            attrgetter(name)(torch.backends).fp32_precision = wanted.get(name, "none")


SWITCHES: dict[str, Callable[[Any], object]] = {
    "default_dtype": lambda name: torch.set_default_dtype(getattr(torch, name.split(".")[1])),
    "deterministic_algorithms": lambda is_on: torch.use_deterministic_algorithms(
        is_on, warn_only=torch.is_deterministic_algorithms_warn_only_enabled()
    ),
    "deterministic_warn_only": lambda is_on: torch.use_deterministic_algorithms(
        torch.are_deterministic_algorithms_enabled(), warn_only=is_on
    ),
    "float32_matmul_precision": _set_matmul_precision,
    "fp32_precision": _set_fp32_precision,
    "flush_denormal": torch.set_flush_denormal,
    "cudnn_enabled": partial(setattr, torch.backends.cudnn, "enabled"),
    "cudnn_benchmark": partial(setattr, torch.backends.cudnn, "benchmark"),
    "cudnn_deterministic": partial(setattr, torch.backends.cudnn, "deterministic"),
    "mkldnn_enabled": partial(setattr, torch.backends.mkldnn, "enabled"),
    "flash_attention": _CUDA.enable_flash_sdp,
    "memory_efficient_attention": _CUDA.enable_mem_efficient_sdp,
    "math_attention": _CUDA.enable_math_sdp,
    "cudnn_attention": _CUDA.enable_cudnn_sdp,
    **{name: partial(setattr, _CUDA.matmul, name) for name in _CUDA_MATMUL_FLAGS},
}
"""How to set those `kernel_settings` that a script may turn during training, in a safe order."""
