"""Which device a worker has, and a list without one of them."""

from __future__ import annotations

import pytest

from unbroken.cluster.leader.job_state import NodeState
from unbroken.cluster.leader.placement import place_of_worker, room_for
from unbroken.core.restarts.devices import Devices, after_moves, visible
from unbroken.core.restarts.failures import HardwarePart, Move


@pytest.mark.parametrize(
    ("environment", "num_workers", "num_accelerators", "expected"),
    [
        ({}, 2, 0, Devices()),
        ({}, 2, 8, Devices("CUDA_VISIBLE_DEVICES", ("0", "1"), tuple("234567"))),
        ({}, 4, 2, Devices()),
        (
            {"CUDA_VISIBLE_DEVICES": "3, 5,7"},
            2,
            0,
            Devices("CUDA_VISIBLE_DEVICES", ("3", "5", "7")),
        ),
        (
            {"CUDA_VISIBLE_DEVICES": "GPU-8a,MIG-1b"},
            2,
            0,
            Devices("CUDA_VISIBLE_DEVICES", ("GPU-8a", "MIG-1b")),
        ),
        ({"CUDA_VISIBLE_DEVICES": "0,1,-1,2"}, 2, 8, Devices("CUDA_VISIBLE_DEVICES", ("0", "1"))),
        ({"CUDA_VISIBLE_DEVICES": ""}, 1, 8, Devices()),
        ({"CUDA_VISIBLE_DEVICES": "0"}, 2, 8, Devices()),
        ({"CUDA_VISIBLE_DEVICES": "0,0"}, 2, 8, Devices()),
        ({"HIP_VISIBLE_DEVICES": "1,0"}, 2, 0, Devices("HIP_VISIBLE_DEVICES", ("1", "0"))),
        ({"ASCEND_RT_VISIBLE_DEVICES": "4"}, 1, 0, Devices("ASCEND_RT_VISIBLE_DEVICES", ("4",))),
    ],
    ids=[
        "cpu",
        "found",
        "shared",
        "spares",
        "names",
        "hidden",
        "none",
        "too few",
        "twice",
        "rocm",
        "ascend",
    ],
)
def test_the_devices_of_a_host(
    environment: dict[str, str], num_workers: int, num_accelerators: int, expected: Devices
) -> None:
    """Where a list leaves a rank without a device of its own, none is known: several share one."""
    assert visible(environment, num_workers, num_accelerators, "cuda") == expected


@pytest.mark.parametrize(
    ("kind", "expected"),
    [("npu", Devices("ASCEND_RT_VISIBLE_DEVICES", ("0", "1"), ("2",))), ("standin", Devices())],
)
def test_devices_that_torch_finds_are_hidden_by_the_variable_of_their_kind(
    kind: str, expected: Devices
) -> None:
    assert visible({}, 2, 3, kind) == expected


@pytest.mark.parametrize(
    ("kind", "to", "launcher", "expected"),
    [
        ("evict", None, "a", "wyz"),
        ("set_aside", "z", "a", "wzy"),
        ("exchange", "w", "a", "xwyz"),
        ("evict", "z", "b", "wxyz"),
    ],
)
def test_a_move_changes_the_list_of_its_own_node(kind, to, launcher, expected):
    move = Move(
        kind=kind,
        part=HardwarePart("host", "x", launcher),
        to=to and HardwarePart("host", to, launcher),
    )
    assert "".join(after_moves(tuple("wxyz"), [move], "a")) == expected


def test_devices_without_a_rank_stay_visible():
    assert Devices("CUDA_VISIBLE_DEVICES", ("1", "0"), ("2",)).environment() == {
        "CUDA_VISIBLE_DEVICES": "1,0,2"
    }


TO_SPARE = Move(
    kind="set_aside",
    part=HardwarePart("host", "1", "a"),
    to=HardwarePart("host", "4", "a"),
    stays_visible=True,
)


def test_ascend_gets_an_ascending_list_and_no_exchange():
    devices = visible({"ASCEND_RT_VISIBLE_DEVICES": "0,1,2,3,4,10"}, 4, 0)
    assert devices.moved([TO_SPARE], "a").environment() == {
        "ASCEND_RT_VISIBLE_DEVICES": "0,2,3,4,10"
    }
    node = NodeState(
        id="a",
        host="host",
        workers=4,
        devices=devices.names,
        has_fixed_order=devices.has_fixed_order,
    )
    assert place_of_worker(node, 1, [TO_SPARE]).device == "2"
    assert not room_for(0, [node], [], (), min_nodes=1).other_devices


@pytest.mark.parametrize("cuda", ["0,1,4", "0"])
def test_rocm_gets_the_moved_list_in_both_of_its_variables(cuda):
    devices = visible({"CUDA_VISIBLE_DEVICES": cuda, "HIP_VISIBLE_DEVICES": "0,1,4"}, 2, 0)
    assert devices.moved([TO_SPARE], "a").environment() == {
        "CUDA_VISIBLE_DEVICES": "0,4,1",
        "HIP_VISIBLE_DEVICES": "0,4,1",
    }
