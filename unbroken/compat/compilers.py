"""Read and fill the caches of Inductor and Triton, so that another host need not compile again.

This module has all that depends on their and Dynamo's private names, and on the layout of their
folders.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable, Container, Mapping
from pathlib import Path
from types import FunctionType
from typing import Any

import torch

_GROUP_PREFIX = "__grp__"
"""Triton writes this file of a kernel last. It lists the others by their absolute paths."""

_TIMINGS_SUFFIX = ".autotune.json"
"""Triton's autotuner keeps its timings in such a file, which has a folder of its own."""


def compile_arguments(function: Any) -> tuple[Any, dict[str, Any]] | None:
    """Return the function and the options that `torch.compile` was given to make `function`.

    Returns None for any other value, and for a backend that has no registered name.
    """
    if not _is_of(function, "torch._dynamo.eval_frame") or "__wrapped__" not in vars(function):
        return None
    inner = function.__wrapped__
    if _is_of(inner, "torch._dynamo.external_utils"):  # it wraps what is no Python function
        inner = getattr(inner, "__wrapped__", inner)
    try:
        context = inspect.getclosurevars(function).nonlocals["self"]
        backend = context.callback
        while not isinstance(
            backend, torch._TorchCompileInductorWrapper | torch._TorchCompileWrapper
        ):
            backend = backend._torchdynamo_orig_backend
        if backend.compiler_name not in torch.compiler.list_backends(()):
            return None
        options = vars(backend).get("kwargs", {"options": vars(backend).get("config")})
        common = {"dynamic": backend.dynamic, "fullgraph": context.fullgraph}
        return inner, {"backend": backend.compiler_name, **common, **options}
    except (AttributeError, KeyError, ValueError):  # another version of torch
        return None


def _is_of(function: Any, module: str) -> bool:
    """A wrapper has the `__module__` of what it wraps, so its globals must tell."""
    return type(function) is FunctionType and function.__globals__.get("__name__") == module


def add_start_callback(callback: Callable[..., None]) -> None:
    """Have `torch.compile` call this before it compiles. Each optimizer has imported Dynamo."""
    if (module := sys.modules.get("torch._dynamo.callback")) is not None:
        module.callback_handler.register_start_callback(callback)


def remove_start_callback(callback: Callable[..., None]) -> None:
    """Undo `add_start_callback`, unless `torch.compiler.reset` has."""
    module = sys.modules.get("torch._dynamo.callback")
    if module is not None and callback in module.callback_handler.start_callbacks:
        module.callback_handler.start_callbacks.remove(callback)


def new_artifacts(known: Container[str]) -> tuple[list[str], bytes]:
    """Return the keys of what `torch.compile` has used that are not known, and those artifacts.

    There are none before torch 2.8.
    """
    manager = getattr(sys.modules.get("torch.compiler._cache"), "CacheArtifactManager", None)
    if manager is None or not isinstance(getattr(manager, "_new_cache_artifacts", None), dict):
        return [], b""
    seen = {f"{one.type()} {one.key}": one for one in getattr(manager, "_seen_artifacts", ())}
    new = {key: one for key, one in seen.items() if key not in known}
    if not new or not hasattr(manager, "with_fresh_cache"):
        return [], b""
    # After a direct call, the script's own result would load without its earlier artifacts.
    with manager.with_fresh_cache():
        for one in new.values():
            manager._new_cache_artifacts[one.type()].append(one)
        saved = torch.compiler.save_cache_artifacts()
    return ([], b"") if saved is None else (list(new), saved[0])


def inductor_folder() -> str:
    """Return the folder of Inductor's cache on this host."""
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    return os.environ.get("TORCHINDUCTOR_CACHE_DIR") or default_cache_dir()


def triton_folders(*, with_shared: bool) -> list[str]:
    """Return the folders of Triton's cache that this process may have written to.

    The processes of a host share one. Unless TRITON_CACHE_DIR is set, Inductor's first kernel sets
    it to a folder for the process's device.
    """
    folder = _triton_folder()
    if Path(folder).parent == Path(inductor_folder(), "triton"):
        return [folder, _default_triton_folder()] if with_shared else [folder]
    return [folder] if with_shared else []


def new_triton_entries(folder: str, known: Container[str], since_s: float) -> dict[str, list[Path]]:
    """Return by key the files of the kernels that were compiled or autotuned since then."""
    entries = {
        f"triton {path.parent.name}": path.parent
        for path in Path(folder).glob("*/*")
        if path.name.startswith(_GROUP_PREFIX) or path.name.endswith(_TIMINGS_SUFFIX)
        if path.stat().st_mtime >= since_s
    }
    return {
        key: [path for path in entry.iterdir() if path.is_file()]
        for key, entry in entries.items()
        if key not in known
    }


def put_triton_files(files: Mapping[str, bytes], old_folder: str) -> None:
    """Add kernels to this host's cache. They were in `old_folder` on another."""
    # Inductor moves Triton's cache into its own at its first kernel.
    is_in_inductors = bool(files) and Path(old_folder).is_relative_to(inductor_folder())
    folder = old_folder if is_in_inductors else _triton_folder()
    for name in sorted(files, key=lambda name: _GROUP_PREFIX in name):  # the group files go last
        path = Path(folder, *Path(name).parts[-2:])
        if not path.exists() and ".." not in path.parts:
            data = files[name]
            if path.name.startswith(_GROUP_PREFIX):
                data = data.replace(os.fsencode(old_folder), os.fsencode(folder))
            path.parent.mkdir(parents=True, exist_ok=True)
            partial = path.with_name(f"tmp.{os.getpid()}")
            partial.write_bytes(data)
            partial.replace(path)


def _triton_folder() -> str:
    return os.environ.get("TRITON_CACHE_DIR") or _default_triton_folder()


def _default_triton_folder() -> str:
    home = os.environ.get("TRITON_HOME") or os.path.expanduser("~")
    return os.path.join(home, ".triton", "cache")
