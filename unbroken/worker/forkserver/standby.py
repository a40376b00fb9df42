"""Create a device context in a standby process, so that a restart does not wait for the driver.

Each context occupies about 300 to 600 MB of device memory permanently; the actual amount is logged.
A context is tied to the devices that were visible at its creation, so the process can only become a
worker with the same devices.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Mapping
from typing import Any

from unbroken.core.ports import environment
from unbroken.core.restarts.devices import VARIABLES


def place_of(env: Mapping[str, str]) -> str:
    """Return a key that is equal for environments that select the same device."""
    return " ".join(f"{name}={env.get(name, '')}" for name in ("LOCAL_RANK", *VARIABLES))


def hold(say: Callable[[str], None]) -> None:
    """Create this process's device context, if there is an accelerator.

    Failures are logged and raised.
    """
    import torch

    from unbroken.compat.pytorch import current_accelerator

    device = current_accelerator()
    if device is None:
        say("a standby process holds no context: torch sees no accelerator")
        return
    try:
        say(f"a standby process holds a context on {_make(torch, device.type)}")
    except Exception as error:  # it is logged, and raised again
        say(
            f"a standby process cannot hold a context on a {device.type} device, so its worker is "
            f"forked on demand: {error}"
        )
        raise


def _make(torch: Any, kind: str) -> str:
    """Create the context.

    Returns the device's name and, if the driver reports it, the memory taken.
    """
    index = int(environment("LOCAL_RANK", "0")) % torch.accelerator.device_count()
    before = _used(torch, kind, index)
    torch.accelerator.set_device_index(index)
    torch.zeros(1, device=f"{kind}:{index}")
    torch.accelerator.synchronize()
    after = _used(torch, kind, index)
    taken = (
        f", which takes about {(after - before) >> 20} MiB of it"
        if before is not None and after is not None
        else ""
    )
    return f"{kind}:{index}{taken}"


def _used(torch: Any, kind: str, index: int) -> int | None:
    """Return the memory that all processes use on the device.

    Queries the driver without creating a context.
    """
    # Informational only, and not every device type supports it.
    with contextlib.suppress(Exception):
        return int(torch.get_device_module(kind).device_memory_used(index))
    return None


def say(text: str) -> None:
    """Print a line to the launcher's stderr."""
    print(f"unbroken: {text}", file=sys.stderr, flush=True)
