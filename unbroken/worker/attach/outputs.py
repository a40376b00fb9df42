"""Pause our checkpoint writes while a trainer saves by itself, as in `save_pretrained`.

The two would otherwise share the storage's bandwidth.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch


def give_way_to(kind: type | ModuleType, *names: str) -> None:
    """Pause the writing of our checkpoints while one of these methods runs."""

    def pausing(save: Callable[..., Any]) -> Callable[..., Any]:
        @functools.wraps(save)
        def save_first(*args: Any, **kwargs: Any) -> Any:
            # A process that has opened no run need not import the gate.
            gate = sys.modules.get("unbroken.agent.write_gate")
            with contextlib.nullcontext() if gate is None else gate.own_save():
                return save(*args, **kwargs)

        return save_first

    for name in names:
        if hasattr(kind, name):
            Patch(declared.OWN_SAVES_FIRST, kind, **{name: pausing(getattr(kind, name))})
