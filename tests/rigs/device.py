"""The device of the contract suites.

TEST_DEVICE names its type, such as "cuda". It is an error if torch does not find that device.
"""

import os
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode

REQUESTED = os.environ.get("TEST_DEVICE", "")
DEVICE = REQUESTED or "cpu"

if DEVICE == "cuda":
    # Ranks are forked, so looking for the device must not start CUDA.
    os.environ.setdefault("PYTORCH_NVML_BASED_CUDA_CHECK", "1")
    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")


def accelerators():
    """Return the accelerator types to test: the requested one, or else the one that torch finds."""
    found = torch.accelerator.current_accelerator(check_available=True)
    kinds = [] if found is None or REQUESTED == "cpu" else [found.type]
    if DEVICE not in ("cpu", *kinds):
        raise RuntimeError(f"TEST_DEVICE={REQUESTED}, but torch finds no such device")
    return kinds


def num_ranks(wanted):
    """Return `wanted`, or the number of devices if there are fewer."""
    return min(wanted, torch.accelerator.device_count()) if DEVICE in accelerators() else wanted


def init_process_group():
    """Select this rank's device, and connect the ranks with its backend."""
    if DEVICE != "cpu":
        torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
        torch.use_deterministic_algorithms(True)
    if DEVICE == "standin":
        from tests.rigs.standin.trainers import use_standin

        use_standin()
    torch.distributed.init_process_group(torch.distributed.get_default_backend_for_device(DEVICE))


class Waits(TorchDispatchMode):
    """Counts how often the host waits for the device: for a number, or for a copy between
    the two.
    """

    num = 0

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        out = func(*args, **kwargs)
        tensors = [value for value in (*args, out) if isinstance(value, torch.Tensor)]
        crosses = len({tensor.device.type for tensor in tensors}) > 1
        if func is torch.ops.aten._local_scalar_dense.default:
            self.num += tensors[0].device.type != "cpu"
        elif func is torch.ops.aten.copy_.default:
            self.num += crosses and not (args[2] if len(args) > 2 else kwargs.get("non_blocking"))
        elif func is torch.ops.aten._to_copy.default:
            self.num += crosses and not kwargs.get("non_blocking")
        return out
