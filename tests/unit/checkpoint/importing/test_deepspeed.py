"""Real files of DeepSpeed (tests/golden/deepspeed): partitions of three ranks become what the live
parameters were.
"""

from __future__ import annotations

import enum
import json
import os
import pickle
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from tests.rigs.importing import DEEPSPEED_CHECKPOINTS, import_into, stack_of
from tests.scripts.deepspeed_files import Net, optimizer_of
from unbroken.checkpoint.importing.foreign import open_source
from unbroken.checkpoint.importing.torch_file import read_torch_file
from unbroken.core.errors import Damaged, NoCheckpoint, Refused, UnbrokenError

TRAINED = load_file(DEEPSPEED_CHECKPOINTS / "trained.safetensors")
WEIGHTS = [name for name in TRAINED if "/" not in name]


@pytest.fixture(params=[2, 3])
def copied(request: pytest.FixtureRequest, tmp_path: Path) -> Path:
    """One that may be damaged."""
    return Path(
        shutil.copytree(DEEPSPEED_CHECKPOINTS / f"zero{request.param}", tmp_path / "deepspeed")
    )


def test_a_run_takes_masters_and_moments_by_name(copied: Path) -> None:
    torch.manual_seed(5)
    model = Net()
    optimizer = optimizer_of(model)
    report = import_into(copied, stack_of(model, optimizer))
    state = optimizer.state_dict()["state"]
    named = [
        name
        for size in (2, 1)
        for name, p in model.named_parameters()
        if p.requires_grad and p.dim() == size
    ]
    assert sorted(named) == sorted(WEIGHTS)
    for number, name in enumerate(named):
        assert torch.equal(model.get_parameter(name), TRAINED[name])
        assert state[number]["step"] == 3
        assert all(
            torch.equal(state[number][key], TRAINED[f"{name}/{key}"])
            for key in ("exp_avg", "exp_avg_sq")
        )
    assert torch.equal(model.frozen, (torch.arange(11.0) / 10).bfloat16().float())
    assert model.seen.tolist() == [3, 3, 3] and model.tied.weight is model.out.weight
    assert (report.format, report.step, report.taken[1], report.left_over) == (
        "deepspeed",
        3,
        "optimizer state (6 of 6)",
        ["args"],
    )


def test_without_zero_everything_is_in_one_file() -> None:
    model = Net()
    report = import_into(DEEPSPEED_CHECKPOINTS / "zero0", stack_of(model, optimizer_of(model)))
    assert (report.step, report.taken) == (3, ["weights (9 tensors)", "optimizer state (6 of 6)"])


def test_a_trainers_checkpoint_that_deepspeed_wrote(copied: Path) -> None:
    (copied / "trainer_state.json").write_text(json.dumps({"global_step": 3, "epoch": 0.5}))
    found = open_source(copied)
    assert found.format == "huggingface" and torch.equal(
        found.state["model"][WEIGHTS[0]], TRAINED[WEIGHTS[0]]
    )
    assert len(found.state["optimizer"]["state"]) == len(WEIGHTS)


def test_which_tag_is_meant(copied: Path) -> None:
    shutil.copytree(copied / "global_step3", copied / "global_step2")
    assert open_source(copied).path.endswith("global_step3")
    assert open_source(copied / "global_step3").step == 3
    with pytest.raises(
        NoCheckpoint, match="there is no 'global_step7'; there are global_step2, global_step3"
    ):
        open_source(copied, step=7)
    (copied / "latest").write_text("../elsewhere")
    with pytest.raises(Refused, match="files outside it are not read"):
        open_source(copied)


def test_lost_and_torn_files_are_named(copied: Path) -> None:
    files = sorted((copied / "global_step3").glob("*_optim_states.pt"))
    whole = files[1].read_bytes()
    files[1].write_bytes(whole[: len(whole) // 2])
    with pytest.raises(Damaged, match=files[1].name):
        open_source(copied)
    files[1].unlink()
    with pytest.raises(Damaged, match="one is missing"):
        open_source(copied)
    files[2].unlink()
    with pytest.raises(Damaged, match=r"written by .*3.* ranks, and has the optimizer files of 1"):
        open_source(copied)


@pytest.mark.parametrize(
    "name", ["mp_rank_01_model_states.pt", "layer_00-model_00-model_states.pt"]
)
def test_models_that_are_cut_are_refused_with_the_remedy(copied: Path, name: str) -> None:
    (copied / "global_step3" / name).touch()
    with pytest.raises(Refused, match="ds_to_universal"):
        open_source(copied)


class Hostile:
    """Runs something when it is unpickled."""

    def __init__(self, marker: str, call: Any) -> None:
        self.made = (call, (marker,))

    def __reduce__(self) -> tuple[Any, tuple[str]]:
        return self.made


@pytest.mark.parametrize("call", [os.mkdir, eval, shutil.rmtree, pickle.loads])
def test_nothing_in_it_is_executed(tmp_path: Path, call: Any) -> None:
    marker = tmp_path / "marker"
    marker.mkdir() if call is shutil.rmtree else None
    before = marker.exists()
    source = tmp_path / "source"
    source.mkdir()
    torch.save(
        {"module": {"w": torch.ones(2)}, "global_steps": 1, "x": Hostile(str(marker), call)},
        source / "mp_rank_00_model_states.pt",
    )
    try:
        assert open_source(source).state["model"]["w"].tolist() == [1, 1]
    except Damaged:  # torch refuses some names by itself
        assert call is os.mkdir
    assert marker.exists() == before


def test_values_of_other_kinds_are_errors_of_ours(copied: Path) -> None:
    file = next((copied / "global_step3").glob("*rank_0*_optim_states.pt"))
    flat = {"zero_stage": 3, "partition_count": [3], "fp32_flat_groups": 1}
    for broken in ({}, {"zero_stage": 2}, {"zero_stage": "x", "partition_count": 3}, flat):
        torch.save({"optimizer_state_dict": broken}, file)
        with pytest.raises(UnbrokenError):
            open_source(copied)


class StageByName(enum.IntEnum):
    """DeepSpeed's stages, pickled as Python 3.11.2 does it."""

    gradients = 2
    weights = 3

    def __reduce_ex__(self, protocol):
        return getattr, (type(self), self.name)


def test_a_stage_that_is_pickled_by_its_name(copied):
    for file in list(copied.glob("*/*_optim_states.pt")):
        state = read_torch_file(str(file), pass_over=True)
        partition = state["optimizer_state_dict"]
        partition["zero_stage"] = StageByName(partition["zero_stage"])
        file.unlink()  # its tensors still map it
        torch.save(state, file)
    model = open_source(copied).state["model"]
    assert all(torch.equal(model[name], TRAINED[name]) for name in WEIGHTS)
