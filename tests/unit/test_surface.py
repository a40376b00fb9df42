"""The public names are frozen, and importing the package costs nothing."""

from __future__ import annotations

import importlib
import inspect
import subprocess
import sys

import pytest

import unbroken
from unbroken.core import errors

NAMES = {
    "Run",
    "follow",
    "Batches",
    "Sampler",
    "keyed",
    "Stripes",
    "Store",
    "open",
    "import_checkpoint",
    "Anomalies",
    "Spike",
}
ERRORS = {
    "UnbrokenError",
    "CheckFailed",
    "Damaged",
    "NoCheckpoint",
    "Refused",
    "Fenced",
    "NewerFormat",
    "ForeignFolder",
    "LayoutMismatch",
    "GaveUp",
    "SaveFailed",
    "StoreError",
    "Permanent",
    "Transient",
    "MissingExtra",
}
WARNINGS = {"SaveWarning", "AnomalyWarning", "EnvironmentChanged", "CheckpointWarning"}
PUBLIC = NAMES | ERRORS | WARNINGS | {"StepLost"}


def test_the_public_names_are_exactly_these() -> None:
    assert set(unbroken.__all__) == PUBLIC
    assert set(dir(unbroken)) == PUBLIC | {"__version__"}


@pytest.mark.parametrize("name", sorted(PUBLIC))
def test_every_public_name_resolves(name: str) -> None:
    assert callable(getattr(unbroken, name))


def test_what_a_run_offers_is_exactly_this() -> None:
    names = {
        "close",
        "completed",
        "epoch",
        "epochs",
        "eval",
        "log",
        "once",
        "save",
        "step",
        "update",
    }
    assert {name for name in dir(unbroken.Run) if not name.startswith("_")} == names


@pytest.mark.parametrize("name", ["huggingface", "lightning"])
def test_the_trainer_integrations_offer_exactly_these_names(name: str) -> None:
    trainers = importlib.import_module(f"unbroken.integrations.{name}")
    assert set(trainers.__all__) == {"UnbrokenCallback"}
    given = list(inspect.signature(trainers.UnbrokenCallback).parameters)
    assert given == ["directory", "extras", "milestones", "lose_at_most", "resume", "options"]


def test_the_accelerate_integration_offers_exactly_these_names() -> None:
    loops = importlib.import_module("unbroken.integrations.accelerate")
    assert set(loops.__all__) == {"AcceleratedRun", "follow"}
    names = {
        "batch_index",
        "batches",
        "close",
        "completed",
        "epoch",
        "epochs",
        "eval",
        "log",
        "loss",
        "once",
        "save",
        "step",
    }
    assert {name for name in dir(loops.AcceleratedRun) if not name.startswith("_")} == names


def test_the_dcp_integration_offers_exactly_these_names() -> None:
    module = importlib.import_module("unbroken.integrations.dcp")
    assert set(module.__all__) == {"StorageReader", "StorageWriter", "latest"}
    assert {name for name in vars(module.StorageWriter) if not name.startswith("_")} - set(
        dir(module.TorchStorageWriter)
    ) == {"close"}
    assert list(inspect.signature(module.StorageWriter).parameters) == [
        "url",
        "step",
        "keep",
        "milestone",
        "full_every",
        "lineage",
    ]
    assert list(inspect.signature(module.StorageReader).parameters) == [
        "url",
        "step",
        "cast",
        "lineage",
        "allow_lossy",
    ]


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'Runn'"):
        unbroken.Runn  # noqa: B018


def test_error_classes_keep_their_exit_codes() -> None:
    codes = {name: getattr(unbroken, name).exit_code for name in ERRORS - {"MissingExtra"}}
    assert {name for name, code in codes.items() if code == 3} == {"NoCheckpoint"}
    assert {name for name, code in codes.items() if code == 4} == {
        "Refused",
        "Fenced",
        "NewerFormat",
        "ForeignFolder",
        "LayoutMismatch",
    }
    assert {name for name, code in codes.items() if code == 5} == {"GaveUp"}
    assert set(codes.values()) == {1, 3, 4, 5}


def test_warnings_can_be_filtered_by_their_public_names() -> None:
    """A filter works only if the public name is the very class that the package warns with."""
    raised = {
        name: kind
        for name, kind in vars(errors).items()
        if isinstance(kind, type) and issubclass(kind, Warning)
    }
    assert raised == {name: getattr(unbroken, name) for name in WARNINGS}
    assert all(issubclass(kind, UserWarning) for kind in raised.values())
    assert issubclass(unbroken.StepLost, RuntimeError)
    assert not issubclass(unbroken.StepLost, unbroken.UnbrokenError)


@pytest.mark.long
def test_import_loads_no_dependency() -> None:
    script = "import sys, unbroken; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, check=True, timeout=60
    )
    assert not {"torch", "numpy", "msgspec", "blake3", "rich", "typer"} & set(done.stdout.split())
