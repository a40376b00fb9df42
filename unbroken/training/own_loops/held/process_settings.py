"""Save the settings of the process that training changes: torch's switches, and the environment.

    if epoch == 90:
        torch.backends.cuda.matmul.allow_tf32 = False    # the last epochs get full precision
        os.environ["AUGMENT"] = "0"                      # the loader's workers read it

A restart in epoch 95 skips those lines, so a snapshot has the new values.
"""

from __future__ import annotations

import functools
import linecache
import os
import re
import sys
import traceback
from collections.abc import Mapping
from types import ModuleType
from typing import Any

import torch

from unbroken.state import environment
from unbroken.state.discovery import origins
from unbroken.worker.record.credentials import has_credentials


class ProcessSettings:
    """Finds the settings that differ, or have ever differed, from those after the set-up.

    Attributes:
        switches: The changed ones of `environment.SWITCHES`, as of the last `update`.
        variables: The changed environment variables. None stands for a deleted one.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._first_switches = environment.kernel_settings(device)
        self._last_environment = _raw_environment().copy()
        self.switches: dict[str, Any] = {}
        self.variables: dict[str, str | None] = {}

    def update(self) -> None:
        """Read the present values."""
        self.switches = {
            name: value
            for name, value in environment.kernel_settings(self._device).items()
            if name in environment.SWITCHES
            if name in self.switches or value != self._first_switches[name]
        }
        if _raw_environment() == self._last_environment:
            return
        before, self._last_environment = self._last_environment, _raw_environment().copy()
        changed = {os.fsdecode(name) for name, _ in before.items() ^ self._last_environment.items()}
        self.variables = {
            name: os.environ.get(name)
            for name in sorted(changed | self.variables.keys())
            if _is_named_by_program(name) and _may_be_stored(f"{name}={os.environ.get(name, '')}")
        }

    def restore(self, switches: dict[str, Any], variables: dict[str, str | None]) -> None:
        """Give the process an earlier one's `switches` and `variables`."""
        self.switches, self.variables = switches, variables
        environment.set_kernel_settings(switches)
        for name, value in variables.items():
            # A run folder may be another person's, who must not choose just any variable.
            if not _is_named_by_program(name):
                continue
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value


def _raw_environment() -> dict[bytes, bytes]:
    """Return the dict behind `os.environ`, which compares a hundred times as fast."""
    attributes: Mapping[str, dict[bytes, bytes]] = vars(os.environb)
    return attributes.get("_data") or dict(os.environb)


def _may_be_stored(assignment: str) -> bool:
    return assignment.isprintable() and not has_credentials(assignment.encode())


@functools.lru_cache(maxsize=1024)
def _is_named_by_program(name: str) -> bool:
    """Return True if the user's code, or an installed program that runs the training, has this name
    as a string.

    Libraries set variables too, such as the port of a tracker's service, for one process.
    """
    callers = {_package_of(frame.f_globals) for frame, _ in traceback.walk_stack(sys._getframe())}
    programs = callers - origins.LIBRARIES
    quoted = re.compile(rf"""["']{re.escape(name)}["']""")
    files = (
        vars(module).get("__file__")
        for module in list(sys.modules.values())
        if type(module) is ModuleType
        if origins.is_from_project(module) or _package_of(vars(module)) in programs
    )
    return any(quoted.search("".join(linecache.getlines(file))) for file in files if file)


def _package_of(variables: Mapping[str, Any]) -> str:
    return str(variables.get("__name__")).partition(".")[0]
