"""One short test for each way in which unbroken depends on Python, torch or another package.

`make test-versions` runs them.
"""

from __future__ import annotations

import importlib
import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file

import unbroken
from tests.rigs.nodes import Cluster
from tests.rigs.struck import launch
from tests.scripts import sharded_run
from unbroken.integrations.dcp import StorageReader, StorageWriter
from unbroken.loggers.rows import Row
from unbroken.loggers.sink import RunInfo

pytestmark = pytest.mark.long


def command(*arguments: object) -> str:
    return subprocess.check_output(
        [sys.executable, "-m", "unbroken", *map(str, arguments)], text=True, timeout=120
    )


def test_a_killed_fsdp2_run_on_three_ranks_equals_one_process(
    directory: Path, tmp_path: Path
) -> None:
    kill = {"at": "step.backward", "step": 5, "rank": 1, "generation": 0, "action": "kill"}
    launch(3, [kill], "-m", "tests.scripts.sharded_run", str(tmp_path / "killed"), "6", "fsdp")
    sharded_run.train(str(directory), 6, "plain")
    certificate = json.loads(
        command("certify", tmp_path / "killed", "--against", directory, "--json")
    )
    assert (certificate["grade"], certificate["generations"]) == ("exact", 2)


def test_a_run_resumes_with_tf32_and_is_exported(directory: Path, tmp_path: Path) -> None:
    matmul = torch.backends.cuda.matmul
    name, value = (
        ("fp32_precision", "tf32")
        if hasattr(torch.backends, "fp32_precision")
        else ("allow_tf32", True)
    )
    previous = getattr(matmul, name)
    setattr(matmul, name, value)
    try:
        for steps in (1, 2):
            sharded_run.train(str(directory), steps, "plain")
    finally:
        setattr(matmul, name, previous)
    assert unbroken.open(directory).certify().final_step == 2
    command("export", directory, "--to", tmp_path / "export")
    assert any(
        "embedding.weight" in name for name in load_file(tmp_path / "export" / "model.safetensors")
    )


def test_follow_on_two_nodes_equals_plain_ddp(tmp_path: Path) -> None:
    kill = {"at": "step.forward", "step": 6, "rank": 3, "generation": 0}
    with Cluster(
        tmp_path,
        ["-m", "tests.scripts.plain_loops", "ddp", tmp_path / "run"],
        faults=[kill],
        loopback=True,
    ) as cluster:
        assert [node.wait() for node in [cluster.start(0), cluster.start(1)]] == [0, 0]
    assert (tmp_path / "launch-0" / "out").read_text().splitlines()[-1] == "same bits"
    assert unbroken.open(tmp_path / "run").steps()[-1].step == 11, (
        "the loop's `break` was recognised"
    )


def test_the_help_is_rendered() -> None:
    assert "--against" in command("certify", "--help")


def test_dcp_saves_and_loads(tmp_path: Path) -> None:
    saved, loaded = {"weight": torch.arange(6.0)}, {"weight": torch.zeros(6)}
    dcp.save(saved, storage_writer=StorageWriter(tmp_path, step=1))
    dcp.load(loaded, storage_reader=StorageReader(tmp_path))
    assert torch.equal(saved["weight"], loaded["weight"])


def test_extra_hugging_face_resumes_exactly(directory: Path, tmp_path: Path) -> None:
    from tests.scripts.trainer_run import Breaks, make, stacked, train, weights

    plain = make(tmp_path / "plain", collate=stacked)
    plain.train()
    with pytest.raises(SystemExit):
        train(directory, Breaks(7, signal.SIGTERM), collate=stacked)
    assert weights(train(directory, collate=stacked).model) == weights(plain.model)


def test_extra_lightning_resumes_exactly(directory: Path) -> None:
    from tests.scripts.lightning_run import Breaks, fit, train, weights

    with pytest.raises(SystemExit):
        train(directory, Breaks(14, signal.SIGTERM))
    assert weights(train(directory).lightning_module) == weights(fit().lightning_module)


@pytest.mark.parametrize("name", ["TensorBoard", "Wandb", "MLflow", "SwanLab"])
def test_extra_trackers_find_their_last_step(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    offline = {
        "WANDB_MODE": "offline",
        "WANDB_ERROR_REPORTING": "false",
        "SWANLAB_MODE": "offline",
        "MLFLOW_DISABLE_TELEMETRY": "true",
    }
    for variable, value in (
        offline | {"MLFLOW_ALLOW_FILE_STORE": "true", "HOME": str(tmp_path)}
    ).items():
        monkeypatch.setenv(variable, value)
    monkeypatch.chdir(tmp_path)
    for held in (0, 1):
        sink = getattr(importlib.import_module(f"unbroken.loggers.to_{name.lower()}"), name)(
            "smoke"
        )
        assert sink.open(RunInfo("ab" * 16, str(tmp_path), held)) == held
        sink.write([Row(step=held + 1, values={"loss": 0.5, "samples": 4})])
        sink.close()
        # Wandb names an offline run's folder after the second, and would overwrite the first one.
        time.sleep(1)
