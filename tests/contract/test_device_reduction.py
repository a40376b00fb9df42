"""Gradient reduction and failed collectives on two or three accelerators.

Without any, test_device.py runs this file on the stand-in.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.rigs.device_kinds import SEVERAL_DEVICES
from tests.rigs.journals import journal
from tests.rigs.launch import finish
from tests.rigs.ranks import run_ranks
from tests.rigs.torture_runs import launch, reference
from tests.scripts.device_ranks import DEPTH

pytestmark = pytest.mark.long

RANKS = min(3, torch.accelerator.device_count())
STEPS = 6


@pytest.fixture(scope="module", params=SEVERAL_DEVICES)
def kind(request: pytest.FixtureRequest) -> str:
    return request.param


@pytest.fixture(scope="module")
def ranks(kind: str) -> list[dict[str, Any]]:
    outputs = run_ranks(
        ["-m", "tests.scripts.device_ranks"],
        RANKS,
        {"TORCH_NCCL_ASYNC_ERROR_HANDLING": "1"},
        timeout_s=300,
    )
    return [json.loads(out.splitlines()[-1]) for out in outputs]


@pytest.fixture(scope="module")
def root(kind: str, tmp_path_factory: pytest.TempPathFactory) -> str:
    """The state root of an undisturbed run on one device."""
    return reference(tmp_path_factory.mktemp("reference") / "run", STEPS, TORTURE_DEVICE=kind)[
        "root"
    ]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.parametrize("units", [1, 2, 5])
def test_buckets_are_aligned_overlap_backward_and_fit_the_budget(
    ranks: list[dict[str, Any]], dtype: torch.dtype, units: int
) -> None:
    for found in (rank[f"{dtype} {units}"] for rank in ranks):
        layer_bytes = found["gradient_bytes"] / DEPTH  # backward itself holds up to two
        assert found["is_aligned"] and found["sent_early"] == DEPTH
        assert (
            found["gradient_bytes"]
            < found["peak_bytes"]
            <= found["announced_bytes"] + 2 * layer_bytes
        )
        if units == 1:
            assert found["announced_bytes"] < found["gradient_bytes"] + 4 * layer_bytes


def test_the_backend_takes_its_memory_before_the_first_step(ranks: list[dict[str, Any]]) -> None:
    for found in (rank[f"{torch.float32} 1"] for rank in ranks):
        # Loading kernels takes a little.
        assert found["late_backend_bytes"] < 10 << 20 <= found["backend_bytes"]


def test_I11_a_timeout_is_raised_and_the_process_can_reconnect(ranks: list[dict[str, Any]]) -> None:
    assert ranks[0]["timeout"] == ["the backend reported TIMEOUT", list(range(RANKS))]


def records_of(directory: Path, kind: str, root: str, **options: Any) -> list[dict[str, Any]]:
    """Train on several devices, require the bits of one device, and return the journal."""
    code, out, err = finish(
        launch(directory, STEPS, ranks=RANKS, TORTURE_DEVICE=kind, **options), timeout_s=300
    )
    assert code == 0, err
    assert json.loads(out.splitlines()[-1])["root"] == root
    return journal(directory)


def test_I8_failed_and_interrupted_steps_are_retried_in_place(
    kind: str, root: str, tmp_path: Path
) -> None:
    """A collective fails on one rank in steps 1 and 3.

    In step 5 the loop is left while buckets are in flight.
    """
    faults = [
        {"at": f"exchange.{at}", "step": step, "rank": 1, "action": "raise"}
        for at, step in (("scatter", 1), ("gather", 3))
    ]
    records = records_of(tmp_path / "run", kind, root, faults=faults, TORTURE_LEAVE="5")
    assert [r["attempt"] for r in records if r["type"] == "step"] == [1, 0, 1, 0, 1, 0]
    assert sum(r["type"] == "begin" for r in records) == 1


@pytest.mark.parametrize("victim", [0, 1])
def test_I8_survivors_abort_their_collective_when_a_peer_dies_even_after_a_retry(
    kind: str, root: str, tmp_path: Path, victim: int
) -> None:
    faults = [
        {"at": "exchange.scatter", "step": 2, "rank": 0, "generation": 0, "action": "raise"},
        {"at": "step.backward", "step": 5, "rank": victim, "generation": 0, "action": "kill"},
    ]
    records = records_of(tmp_path / "run", kind, root, faults=faults, UNBROKEN_SURVIVORS="stay")
    assert [r["facts"].get("replaced") for r in records if r.get("name") == "recovery"] == [
        [victim]
    ]


def test_flipped_bits_are_found_and_undone(kind: str, root: str, tmp_path: Path) -> None:
    flips = [("step.backward", 2, "gradients"), ("step.applied", 4, "weights")]
    faults = [
        {"at": at, "step": step, "rank": 1, "action": "flip", "target": target}
        for at, step, target in flips
    ]
    records = records_of(tmp_path / "run", kind, root, faults=faults, UNBROKEN_VERIFY="100%")
    assert [r["facts"]["kind"] for r in records if r.get("name") == "corruption"] == [
        "gradient",
        "state",
    ]
