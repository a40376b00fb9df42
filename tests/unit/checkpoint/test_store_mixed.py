"""Mixed precision through the public API: copies that take nothing, loaded whole and in parts,
exported, compared, pruned, repaired.
"""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from typer.testing import CliRunner

import unbroken
from tests.rigs.mixed import Halves, MasterSGD, trained
from tests.rigs.tiny_run import commits, end_agent, train
from unbroken.checkpoint.sites import repair_place
from unbroken.cli.app import app
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

WEIGHTS = ("body.0.weight", "body.0.bias", "body.1.weight")
"""Those large enough."""

HALF = pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])


def save(folder: Path, steps: int, dtype: torch.dtype = torch.bfloat16, **options: Any) -> None:
    with unbroken.Store(folder, keep=99, **options) as store:
        for step in range(1, steps + 1):
            store.save(step, trained(step, dtype), wait=True)


def same(a: Any, b: Any) -> bool:
    if torch.is_tensor(a):
        return a.dtype is b.dtype and torch.equal(
            a.view(-1).view(torch.uint8), b.view(-1).view(torch.uint8)
        )
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(same(a[key], b[key]) for key in a)
    return all(map(same, a, b)) if isinstance(a, list | tuple) else bool(a == b)


def derived(folder: Path) -> dict[str, str]:
    return {
        one["name"]: one["derived_from"]
        for one in unbroken.open(str(folder)).variables()
        if one["derived_from"]
    }


def packed_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("packs/*/*"))


@HALF
def test_I13_a_mixed_precision_state_comes_back_and_its_copies_take_nothing(
    tmp_path: Path, dtype: torch.dtype
) -> None:
    save(tmp_path / "mixed", 1, dtype)
    assert derived(tmp_path / "mixed") == {f"/model/{name}": f"/masters/{name}" for name in WEIGHTS}
    assert same(unbroken.open(str(tmp_path / "mixed")).load(), trained(1, dtype))
    with unbroken.Store(tmp_path / "without") as store:
        state = trained(1, dtype)
        small = {name: value for name, value in state["model"].items() if name not in WEIGHTS}
        store.save(1, state | {"model": small}, wait=True)
    assert abs(packed_bytes(tmp_path / "mixed") - packed_bytes(tmp_path / "without")) <= 4096


def test_loads_of_a_part_and_into_what_is_there(tmp_path: Path) -> None:
    save(tmp_path, 1)
    state = trained(1)
    archive = unbroken.open(str(tmp_path))
    assert same(archive.load(keys=["model"]), {"model": state["model"]})
    one = archive.load(keys=["/model/body.0.bias"])
    assert same(next(iter(one.values())), state["model"]["body.0.bias"])
    into = trained(0)
    into["optimizer"] = state["optimizer"]
    with unbroken.Store(tmp_path) as store:
        store.load(into=into)
    assert same(into["model"], state["model"])
    assert same(into["masters"], state["masters"])


def test_differences_of_copies_are_told_element_by_element(tmp_path: Path) -> None:
    save(tmp_path, 2)
    found = {
        one.name: one for one in unbroken.open(str(tmp_path)).diff(str(tmp_path), 1, 2).differences
    }
    a, b = trained(1)["model"]["body.0.weight"], trained(2)["model"]["body.0.weight"]
    one = found["/model/body.0.weight"]
    assert one.num_differing == int((a.view(torch.int16) != b.view(torch.int16)).sum()) > 0
    assert one.max_abs == (a.double() - b.double()).abs().max().item()


def test_a_copy_beside_one_that_was_stored_is_compared_too(tmp_path: Path) -> None:
    save(tmp_path, 1)
    state = trained(1)
    state["model"]["body.0.bias"][4321] += 1
    with unbroken.Store(tmp_path) as store:
        store.save(2, state, wait=True)
    (one,) = (
        d
        for d in unbroken.open(str(tmp_path)).diff(str(tmp_path), 1, 2).differences
        if d.what == "value"
    )
    assert (one.name, one.num_differing, one.first) == ("/model/body.0.bias", 1, [4321])


def test_I2_pruned_compacted_and_exported_it_is_the_same(tmp_path: Path) -> None:
    save(tmp_path / "run", 5, full_every="1000 steps")
    archive = unbroken.open(str(tmp_path / "run"))
    archive.prune(keep=1)
    archive.compact()
    assert archive.verify().ok
    assert [one.step for one in archive.steps()] == [5]
    assert same(archive.load(), trained(5))
    assert len(derived(tmp_path / "run")) == 3
    archive.export(tmp_path / "out.pt", format="torch")
    assert same(torch.load(tmp_path / "out.pt")["model"], trained(5)["model"])


def test_I3_a_damaged_master_is_put_back_from_a_copy_of_the_run(tmp_path: Path) -> None:
    save(tmp_path / "run", 1)
    shutil.copytree(tmp_path / "run", tmp_path / "second")
    (pack,) = (tmp_path / "run").glob("packs/*/*")
    raw = bytearray(pack.read_bytes())
    raw[5000] ^= 1
    pack.write_bytes(raw)
    archive = unbroken.open(str(tmp_path / "run"))
    assert not archive.verify().ok
    assert repair_place(str(tmp_path / "run"), str(tmp_path / "second"), "main", dry_run=False).ok
    assert same(archive.load(), trained(1))


def test_show_names_what_a_copy_is_made_of(tmp_path: Path) -> None:
    save(tmp_path, 1)
    done = CliRunner().invoke(app, ["show", str(tmp_path), "--variables"], env={"COLUMNS": "300"})
    assert done.exit_code == 0
    line = next(
        line for line in done.output.splitlines() if line.strip().startswith("/model/body.0.weight")
    )
    assert "of /masters/body.0.weight" in line


@pytest.mark.long
def test_I13_a_run_in_half_precision_goes_on_from_the_disk_to_the_same_bits(tmp_path: Path) -> None:
    def life(folder: str, steps: int) -> list[float]:
        torch.manual_seed(3)
        model = Halves()
        try:
            return train(
                tmp_path / folder,
                steps,
                model=model,
                optimizer=MasterSGD(model.parameters()),
                full_every="3 steps",
            )
        finally:
            end_agent(tmp_path / folder)

    whole = life("whole", 5)
    assert life("parts", 3) + life("parts", 5) == whole
    repository = Repository.open(DiskTier(str(tmp_path / "parts")))
    assert [c.state_root for c in commits(tmp_path / "parts")][-1] == [
        c.state_root for c in commits(tmp_path / "whole")
    ][-1]
    names = {f"/model/parameters/{name}": f"/optimizer/state/{name}/master" for name in WEIGHTS}
    for commit in repository.visible()[-2:]:
        assert derived(tmp_path / "parts") == names, commit.step
    branched = unbroken.open(str(tmp_path / "parts")).branch(5, "hot", {"lr": 1e-3})
    assert branched.step == 5
    assert unbroken.open(str(tmp_path / "parts"), lineage="hot").verify().ok
