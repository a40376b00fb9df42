"""Optimizer state loaded through DCP reaches the parameter it was saved for, or the user
is told.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import (
    get_optimizer_state_dict,
    set_optimizer_state_dict,
)
from torch.testing import assert_close

from unbroken import CheckpointWarning
from unbroken.integrations.dcp import StorageReader, StorageWriter

pytestmark = pytest.mark.filterwarnings("ignore:torch.distributed is disabled")


def build(groups: str, *, named: bool = False, steps: int = 1) -> dict[str, Any]:
    """Build parameters of one shape: "ab c" is a group with a and b, and a group with c."""
    model = nn.ParameterDict(
        [(name, nn.Parameter(torch.zeros(2))) for name in groups.replace(" ", "")]
    )
    optimizer = torch.optim.Adam(
        [
            {"params": [(n, model[n]) if named else model[n] for n in group]}
            for group in groups.split()
        ]
    )
    for _ in range(steps):
        sum(ord(name) * parameter.sum() for name, parameter in model.items()).backward()
        optimizer.step()
    return {"model": model, "optimizer": optimizer}


def moments(state: dict[str, Any]) -> dict[str, Any]:
    return {name: state["optimizer"].state[parameter] for name, parameter in state["model"].items()}


def transfer(folder: Path, saved: dict[str, Any], live: dict[str, Any]) -> None:
    writer = StorageWriter(folder, step=1)
    dcp.save(saved, storage_writer=writer)
    writer.close()
    dcp.load(live, storage_reader=StorageReader(folder))


@pytest.mark.parametrize(("groups", "named"), [("abc d", False), ("abc d", True), ("cab d", True)])
def test_state_follows_its_parameter(tmp_path: Path, groups: str, named: bool) -> None:
    saved, live = build("abc d", named=named, steps=3), build(groups, named=named)
    transfer(tmp_path, saved, live)
    assert_close(moments(live), moments(saved), rtol=0, atol=0)
    assert live["optimizer"].param_groups[0].get("param_names") == (
        list(groups[:3]) if named else None
    )


def test_torchs_named_state_dict_loads_in_any_order_without_a_warning(tmp_path: Path) -> None:
    saved, live = build("abc", steps=3), build("cab", steps=0)
    source, target = (
        one | {"optimizer": get_optimizer_state_dict(*one.values())} for one in (saved, live)
    )
    transfer(tmp_path, source, target)
    set_optimizer_state_dict(*live.values(), target["optimizer"])
    assert_close(moments(live), moments(saved), rtol=0, atol=0)


def test_a_parameter_in_another_group_is_refused_before_anything_changes(tmp_path: Path) -> None:
    live = build("b a", named=True)
    with pytest.raises(dcp.CheckpointException, match=r"LayoutMismatch: optimizer.*'a'"):
        transfer(tmp_path, build("a b", named=True, steps=3), live)
    assert_close(moments(live), moments(build("b a")), rtol=0, atol=0)


def test_reordered_parameters_without_names_are_reported(tmp_path: Path) -> None:
    with pytest.warns(CheckpointWarning, match=r"model\.b.*get_state_dict"):
        transfer(tmp_path, build("ab"), build("ba"))


def test_state_that_a_new_optimizer_does_not_request_is_reported(tmp_path: Path) -> None:
    with pytest.warns(CheckpointWarning, match=r"optimizer\.state.* not loaded"):
        transfer(tmp_path, build("ab"), build("ab", steps=0))
