"""Detect a failed collective in the script's own process groups. NCCL, unlike Gloo, does not raise.

A rank must be rescued before NCCL ends it, and must not save the results of an aborted collective.

How torch handles such a failure is left as the job has configured it. Two consequences matter to a
run:

- From torch 2.15, NCCL's watchdog ends the process within a second. It first calls the group's
  abort hooks, and waits for them.
- An aborted collective returns garbage. With TORCH_NCCL_ASYNC_ERROR_HANDLING=2, the process then
  lives on.

We cannot change that setting. It is read when a group is created, before it is known that a run
will follow, and without a run nothing else would end the worker.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from unbroken.training.collectives.connection import error_of


class AbortHooks:
    """Has `hook` called before a backend aborts, from any thread and possibly more than once."""

    def __init__(self, device: torch.device, hook: Callable[[], None]) -> None:
        self._device = device
        self._hook = hook
        self._backends: dict[Any, Any] = {}

    def refresh(self) -> None:
        """Cover the groups that exist now."""
        known = self._backends
        self._backends = _backends(self._device)
        for group in self._backends.keys() - known.keys():
            # Not every backend has abort hooks.
            with contextlib.suppress(AttributeError, RuntimeError):
                self._backends[group].register_abort_hook(id(self), self._hook)
        for group in known.keys() - self._backends.keys():
            self._unregister(known[group])

    def remove(self) -> None:
        """Leave all groups."""
        while self._backends:
            self._unregister(self._backends.popitem()[1])

    def _unregister(self, backend: Any) -> None:
        with contextlib.suppress(AttributeError, RuntimeError):
            backend.unregister_abort_hook(id(self))


def require_intact_groups(device: torch.device) -> None:
    """Raise what the next collective would, if a group has failed.

    Covers the collectives that the host has waited for.
    """
    for backend in _backends(device).values():
        if error := error_of(backend):
            raise dist.DistBackendError(
                "this step's results are not valid: the communicator was aborted, or has failed, "
                f"with {error}"
            )


def _backends(device: torch.device) -> dict[Any, Any]:
    """Return what serves `device` in each of the script's groups.

    Gloo needs no watching, because its collectives raise.
    """
    if device.type == "cpu":
        return {}
    backends: dict[Any, Any] = {}
    for group in list(c10d._world.pg_map):
        if hasattr(group, "get_error"):  # a vendor's group may be its own backend
            backends[group] = group
        elif any(served.type == device.type for served in group._device_types):
            backends[group] = group._get_backend(device)
    return backends
