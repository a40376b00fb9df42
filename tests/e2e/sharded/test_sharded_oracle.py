"""Sharded runs against plain PyTorch, with any number of units.

The rig compares the weights after every step.
"""

import json
import shutil

import pytest

import unbroken
from tests.rigs.paths import ROOT
from tests.rigs.ranks import run_ranks
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.long


RIG = str(ROOT / "tests/scripts/sharded_oracle.py")


def roots(folder, ranks, cases):
    """Run the cases in order, and return the final roots.

    A case named "a#b" resumes the run "a".
    """
    run_ranks([RIG, str(folder), json.dumps(cases)], ranks)
    return {
        name: unbroken.open(str(folder / name)).steps()[-1].root
        for name in cases
        if "#" not in name
    }


def test_I13_I14_three_ranks_serve_any_units_and_an_older_run_keeps_its_bits(tmp_path):
    # One step, from before round-robin units and the integer norm.
    shutil.copytree(ROOT / "tests/golden/fsdp", tmp_path / "older")
    cases = {
        "older": {"units": 12, "data": "loader", "grad_norm": "torch", "first_units": [0, 1, 2, 3]},
        "more units": {"units": 8, "grad_norm": "torch", "lora": True},
        "more ranks": {"units": 2},
    }
    roots(tmp_path, 3, cases)
    assert [
        Repository.open(DiskTier(str(tmp_path / name))).facts.options.get("clip") for name in cases
    ] == [None, None, 3]


def test_I14_meshes_and_hosts_do_not_change_the_root(tmp_path):
    cases = {
        "unsharded": {"sharded": False, "grad_norm": "sharded"},
        "two hosts": {"per_host": 3},
        "three replicas": {"replicas": 3},
        "only replicas": {"replicas": 6},
        "tp": {"tp": 2},
        "tp replicas": {"tp": 2, "replicas": 3},
    }
    found = roots(tmp_path, 6, {name: {"units": 8} | case for name, case in cases.items()})
    assert found.pop("tp") == found.pop("tp replicas")
    assert len(set(found.values())) == 1


def test_I13_other_data_mixed_precision_and_several_passes(tmp_path):
    loader = {"units": 8, "data": "loader", "first_units": [0, 4]}
    cases = {
        "loader": loader,
        "moved": loader | {"steps": 1},
        "moved#hsdp": loader | {"steps": 2, "replicas": 2},
        "moved#unsharded": loader | {"sharded": False},
        "stripes": {"units": 2, "data": "stripes", "replicas": 2},
        "mixed precision": {"units": 6, "mixed": True, "replicas": 2, "grad_norm": "torch"},
        "passes": {"units": 6, "passes": 2, "grad_norm": "torch"},
    }
    found = roots(tmp_path, 4, cases)
    assert found["loader"] == found["moved"]


def test_a_skipped_backward_is_reported_instead_of_leaving_peers_waiting(tmp_path):
    with pytest.raises(
        AssertionError, match="call it for every micro, also for padding and at weight 0"
    ):
        roots(tmp_path, 2, {"run": {"units": 1, "forgets_backward": True}})
