"""Count the kernels, allocations and waits of one memory snapshot on an accelerator, in the
training thread and behind the step.

    python -m bench.overhead.snapshot_counts [--layers 100] [--width 256]

The counts do not depend on the device's speed, so the simulated device of CONTRIBUTING.md gives
them too. They include the step record.
"""

from __future__ import annotations

import argparse
import json
import tempfile
import threading
import time
from typing import Any

import torch
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

import unbroken
from unbroken.core.ports import arm

COUNTED_STEP = 5
"""Earlier steps create the optimizer's state, pin the slots and audit the record."""


class Counter(TorchDispatchMode):
    """Counts the operations of one thread that involve the device."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.counts = dict.fromkeys(("kernels", "allocations", "copies", "waits"), 0)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        out = func(*args, **(kwargs or {}))
        given, made = (
            [one for one in tree_leaves(values) if torch.is_tensor(one)] for values in (args, out)
        )
        places = {one.is_cpu for one in (*given, *made)}
        if func.is_view or False not in places:
            return out
        is_async = bool(
            (kwargs or {}).get("non_blocking")
            or (func is torch.ops.aten.copy_.default and args[2:] == (True,))
        )
        self.counts["copies" if True in places else "kernels"] += 1
        self.counts["waits"] += True in places and not is_async
        self.counts["allocations"] += sum(
            not one.is_cpu and not any(one is other for other in given) for one in made
        )
        return out


def count(device: torch.device, layers: int = 100, width: int = 256) -> dict[str, Any]:
    """Train a few steps under `follow`, and return the counts of one boundary and of the snapshot
    that trails it.
    """
    model = nn.Sequential(*(nn.Linear(width, width, bias=False) for _ in range(layers))).to(device)
    optimizer, at_boundary, behind = torch.optim.AdamW(model.parameters()), Counter(), Counter()
    model(torch.ones(1, width, device=device)).sum().backward()
    is_copied = threading.Event()

    def stop_counting() -> None:
        behind.__exit__(None, None, None)  # type: ignore[no-untyped-call]
        is_copied.set()

    with tempfile.TemporaryDirectory() as folder:
        run = unbroken.follow(
            folder, model=model, optimizer=optimizer, snapshot_every="1 steps", lose_at_most="1h"
        )
        steps = iter(run.steps(COUNTED_STEP + 1))

        def step() -> None:
            run.step(0.0)
            next(steps, None)

        next(steps)
        for _ in range(COUNTED_STEP - 1):
            optimizer.step()
            step()
            time.sleep(1)  # stands for the forward and backward pass
        optimizer.step()
        time.sleep(1)  # for the agent to free a slot
        arm("trail.begin", behind.__enter__)
        arm("capture.copied", stop_counting)
        with at_boundary:
            step()
        assert is_copied.wait(600), "no snapshot trailed the step"
        for name in ("trail.begin", "capture.copied"):
            arm(name, None)
        optimizer.step()
        step()
    state_bytes = 3 * sum(one.nbytes for one in model.parameters())
    return {
        "parameters": layers,
        "state_bytes": state_bytes,
        "training_thread": at_boundary.counts,
        "background": behind.counts,
    }


def main() -> None:
    """Print the counts as JSON."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--layers", type=int, default=100)
    parser.add_argument("--width", type=int, default=256)
    options = parser.parse_args()
    device = torch.accelerator.current_accelerator(check_available=True) or parser.error(
        "there is no accelerator: see CONTRIBUTING.md"
    )
    print(
        json.dumps(
            {"device": device.type}
            | count(torch.device(device.type, 0), options.layers, options.width),
            indent=1,
        )
    )


if __name__ == "__main__":
    main()
