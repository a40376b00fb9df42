"""Map local ranks to devices, and move a rank to another device.

By torchrun's convention, the worker with LOCAL_RANK i uses the i-th visible device. A rank is moved
by changing that list, so a script needs to know nothing of it. Visible devices that no rank uses
are spares.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.restarts.failures import Move

NVIDIA_FILES = "/dev/nvidia[0-9]*"

VARIABLES = {
    "CUDA_VISIBLE_DEVICES": "cuda",
    "HIP_VISIBLE_DEVICES": "cuda",
    "ASCEND_RT_VISIBLE_DEVICES": "npu",
    "ZE_AFFINITY_MASK": "xpu",
    "MLU_VISIBLE_DEVICES": "mlu",
    "MUSA_VISIBLE_DEVICES": "musa",
    "SDAA_VISIBLE_DEVICES": "sdaa",
}
"""The environment variables that list visible devices, and torch's device type for each."""

_HIP = "HIP_VISIBLE_DEVICES"  # ROCm obeys this one if CUDA's is set too
_ASCEND = "ASCEND_RT_VISIBLE_DEVICES"


class Devices(Struct, frozen=True):
    """The visible devices, in order of local rank.

    Empty if ranks have no device of their own, as on a CPU or when they share one.

    Attributes:
        foreign: Further devices, which stay visible but get no rank.
        mirrors: Further variables that list the same devices, and change with `variable`.
    """

    variable: str = ""
    names: tuple[str, ...] = ()
    foreign: tuple[str, ...] = ()
    mirrors: tuple[str, ...] = ()

    @property
    def has_fixed_order(self) -> bool:
        """True if the runtime accepts only an ascending list.

        Devices can then be left out, but not exchanged.
        """
        return _ASCEND in (self.variable, *self.mirrors)

    def of(self, local_rank: int) -> str | None:
        """The device of a worker."""
        return self.names[local_rank] if local_rank < len(self.names) else None

    def moved(self, moves: Sequence[Move], launcher: str) -> Devices:
        """Return these devices as the moves leave them."""
        names = after_moves(self.names, moves, launcher, has_fixed_order=self.has_fixed_order)
        if self.has_fixed_order:
            return replace(self, names=names)
        # A device that has lost its rank with `stays_visible` is listed after those with ranks.
        last_moves = {move.part.device: move for move in moves if move.part.launcher == launcher}
        idle = [
            name for name, move in last_moves.items() if move.stays_visible and name not in names
        ]
        return replace(self, names=names, foreign=(*idle, *self.foreign))

    def environment(self) -> dict[str, str]:
        """Return the variables that make exactly these devices visible to a worker."""
        return dict.fromkeys((self.variable, *self.mirrors), ",".join((*self.names, *self.foreign)))

    def sharing_defaults(self, given: Mapping[str, str]) -> dict[str, str]:
        """Return the variables that `given` lacks for two processes to use one device.

        By default, HCCL listens on fixed ports of the NPU and of the host.
        """
        if _ASCEND not in (self.variable, *self.mirrors):
            return {}
        names = ["HCCL_NPU_SOCKET_PORT_RANGE"]
        if "HCCL_IF_BASE_PORT" not in given:  # a range would override the user's ports
            names.append("HCCL_HOST_SOCKET_PORT_RANGE")
        return {name: "auto" for name in names if name not in given}


def after_moves(
    names: tuple[str, ...], moves: Sequence[Move], launcher: str, *, has_fixed_order: bool = False
) -> tuple[str, ...]:
    """Return the devices of the node with this `launcher`, as the moves leave them.

    A spare takes the replaced device's position, so no other rank moves.

    With `has_fixed_order`, the later ranks move up by one device instead.
    """
    order = list(names)
    for move in moves:
        old, new = move.part.device, move.to.device if move.to is not None else ""
        if move.part.launcher != launcher or old not in order:
            continue
        if move.kind == "exchange":
            order = (
                [{old: new, new: old}.get(name, name) for name in order] if new in order else order
            )
        elif new in names:
            order = [new if name == old else name for name in order if name != new]
        else:
            order.remove(old)
    return tuple(sorted(order, key=names.index) if has_fixed_order else order)


def visible(
    environment: Mapping[str, str], num_workers: int, num_accelerators: int, kind: str = ""
) -> Devices:
    """Return the devices of this node's workers.

    If no variable lists them, assume the first `num_workers` and no spares, because other jobs may
    use the rest. `num_accelerators` counts the devices of `kind` that torch finds. The result is
    empty if no variable can hide that kind of device.
    """
    lists = {
        variable: listed(environment[variable]) for variable in VARIABLES if variable in environment
    }
    if lists:
        variable = _HIP if _HIP in lists else next(iter(lists))
        names = lists.pop(variable)
        if len(names) < num_workers or len(set(names)) < len(names):
            return Devices()
        mirrors = tuple(
            other
            for other in lists
            if lists[other] == names or VARIABLES[other] == VARIABLES[variable]
        )
        return Devices(variable, names, mirrors=mirrors)
    hiding = [variable for variable, hidden in VARIABLES.items() if hidden == kind]
    if num_accelerators < num_workers or not hiding:
        return Devices()
    names = tuple(map(str, range(num_accelerators)))
    return Devices(hiding[0], names[:num_workers], names[num_workers:])


def listed(value: str) -> tuple[str, ...]:
    """Return the entries before the first one that hides the rest, which for CUDA is a negative
    number.
    """
    names: list[str] = []
    for name in (word.strip() for word in value.split(",")):
        if not name or name.startswith("-"):
            break
        names.append(name)
    return tuple(names)
