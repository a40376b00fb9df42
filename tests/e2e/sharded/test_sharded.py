"""A Run of a model sharded by fully_shard: the bits of an unsharded one, whoever is killed, on any
number of ranks (I8, I13, I14).
"""

from __future__ import annotations

import json
import random
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

import unbroken
from tests.rigs.journals import journal
from tests.rigs.launch import finish, run_job
from tests.rigs.paths import ROOT
from tests.rigs.ranks import run_ranks, start_ranks
from unbroken.checkpoint.certificate.certify import Certificate
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.long


RIG = str(ROOT / "tests/scripts/sharded_run.py")
STEPS = 10


def train(folder: Path, steps: int, kind: str, ranks: int = 1, **env: str) -> dict[str, Any]:
    """Up to `steps` steps by plain processes; rank 0's last line."""
    return json.loads(
        run_ranks([RIG, str(folder), str(steps), kind], ranks, env)[0].splitlines()[-1]
    )


def launch(
    folder: Path,
    steps: int,
    kind: str,
    ranks: str,
    faults: Sequence[dict[str, object]],
    *flags: str,
    **env: str,
) -> list[dict[str, Any]]:
    """The same under the launcher, with faults; those that struck."""
    struck = Path(f"{folder}.faults")
    run_job(*flags, RIG, folder, steps, kind, ranks=ranks, faults=faults, fault_log=struck, env=env)
    return [json.loads(line) for line in struck.read_text().splitlines()] if struck.exists() else []


def certified(folder: Path, reference: Path) -> Certificate:
    certificate = unbroken.open(str(folder)).certify(against=str(reference))
    assert certificate.certified, certificate
    assert (certificate.grade, certificate.samples_exactly_once) == ("exact", True)
    return certificate


@pytest.fixture(scope="module")
def reference(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An uninterrupted run of one process with a plain model."""
    folder = tmp_path_factory.mktemp("reference") / "run"
    assert train(folder, STEPS, "plain")["step"] == STEPS
    return folder


def test_I13_I14_one_run_on_three_meshes(tmp_path: Path, reference: Path) -> None:
    """Two replicas of two ranks, then 3 ranks and 1: each goes on where the last one stopped, to
    the bits of one plain process.

    Activations are computed again in backward, in the two ways that torch has, and a layer is
    compiled.
    """
    folder = tmp_path / "run"
    lives = ((3, "hsdp+recompute", 4), (6, "fsdp-keep+checkpoint+compile", 3), (STEPS, "fsdp", 1))
    for steps, kind, ranks in lives:
        launch(folder, steps, kind, str(ranks), ())
    certificate = certified(folder, reference)
    assert certificate.world_sizes == [ranks for *_, ranks in lives]
    repository = Repository.open(DiskTier(str(folder)))
    assert repository.verify().ok
    manifests = [m for commit in repository.visible() for m in repository.manifests(commit)]
    assert manifests
    assert not any(stored.piece.offsets for manifest in manifests for stored in manifest.pieces), (
        "a checkpoint knows of no mesh"
    )


def faults_for(seed: int, ranks: int) -> list[dict[str, object]]:
    """Three kills, each in a generation of its own."""
    chance = random.Random(seed)
    places = (
        "step.forward",
        "step.backward",
        "step.reduce",
        "step.optimizer",
        "step.applied",
        "capture.copied",
        "capture.ready",
    )
    steps = sorted(chance.sample(range(2, STEPS), 3))
    return [
        {
            "at": chance.choice(places),
            "step": step,
            "rank": chance.randrange(ranks),
            "generation": n,
            "action": "kill",
        }
        for n, step in enumerate(steps)
    ]


@pytest.mark.checkpoints_only
def test_I8_I13_three_kills_leave_no_trace_in_the_bits(tmp_path: Path, reference: Path) -> None:
    struck = launch(tmp_path / "run", STEPS, "fsdp", "3", faults_for(4, 3), SHARDED_SLEEP="0.03")
    assert len(struck) == 3
    certificate = certified(tmp_path / "run", reference)
    assert certificate.generations == 4
    assert certificate.steps_lost_total > 0


def test_I13_a_rank_less_goes_on_from_the_memory_of_all(tmp_path: Path, reference: Path) -> None:
    """One device fails twice and is left out: three ranks cut their boxes out of the memory slots
    of four.
    """
    strikes = [
        {"at": "step.backward", "step": step, "rank": 1, "generation": n, "action": "kill"}
        for n, step in enumerate((4, 8))
    ]
    env = {"CUDA_VISIBLE_DEVICES": "a,b,c,d", "SHARDED_SLEEP": "0.05"}
    assert (
        len(launch(tmp_path / "run", STEPS, "fsdp", "1:4", strikes, "--max-restarts", "1", **env))
        == 2
    )
    certificate = certified(tmp_path / "run", reference)
    assert certificate.world_sizes == [4, 4, 3]


KINDS = {1: ("ddp", "fsdp"), 2: ("ddp", "fsdp", "tp"), 4: ("ddp", "fsdp", "tp")}
"""What a checkpoint goes on as, by number of ranks.

A model that is split for two ranks needs two.
"""


@pytest.fixture(scope="module")
def continued(
    tmp_path_factory: pytest.TempPathFactory, reference: Path
) -> dict[tuple[str, int], Path]:
    """Copies of the reference, each trained four steps more by one kind of model on one number of
    ranks.
    """
    place, made = tmp_path_factory.mktemp("continued"), {}
    for ranks, kinds in KINDS.items():
        folders = {
            (kind, ranks): Path(shutil.copytree(reference, place / f"{kind}-{ranks}"))
            for kind in kinds
        }
        runs = [
            text
            for (kind, _), folder in folders.items()
            for text in (str(folder), str(STEPS + 4), kind)
        ]
        run_ranks([RIG, *runs], ranks, timeout_s=280)
        made |= folders
    return made


def loaded(folder: Path) -> str:
    """The root of the live state that the last generation began with."""
    return [record["loaded_root"] for record in journal(folder) if "loaded_root" in record][-1]


def root_at(folder: Path, step: int) -> str:
    (root,) = (info.root for info in unbroken.open(str(folder)).steps() if info.step == step)
    return root


def test_I13_I14_a_checkpoint_goes_on_as_any_kind_on_any_number_of_ranks(
    reference: Path, continued: dict[tuple[str, int], Path]
) -> None:
    """As the manual says: one root to begin with, and one at the end but for tensor parallelism,
    which has that of its degree.
    """
    assert {cell: loaded(folder) for cell, folder in continued.items()} == dict.fromkeys(
        continued, root_at(reference, STEPS)
    )
    ends = {cell: root_at(folder, STEPS + 4) for cell, folder in continued.items()}
    assert ends == {
        (kind, ranks): ends["tp", 2] if kind == "tp" else ends["ddp", 1] for kind, ranks in ends
    }


def test_I13_a_killed_run_on_two_dimensions_is_exact_at_its_degree(
    tmp_path: Path, reference: Path, continued: dict[tuple[str, int], Path]
) -> None:
    """Four ranks, two of them a data rank, sharded besides; against two ranks that share one
    forward.
    """
    folder = Path(shutil.copytree(reference, tmp_path / "run"))
    kill = {"at": "step.backward", "step": STEPS + 3, "rank": 2, "generation": 1, "action": "kill"}
    assert len(launch(folder, STEPS + 4, "fsdp-tp", "4", [kill])) == 1
    certificate = unbroken.open(str(folder)).certify(against=str(continued["tp", 2]))
    assert (
        certificate.losses_equal,
        certificate.state_root_equal,
        certificate.samples_exactly_once,
    ) == (True, True, True), certificate
    assert certificate.world_sizes == [1, 4, 4]
    assert any("model/parallel/ranks: None -> 2" in text for text in certificate.differences), (
        certificate
    )


def test_a_sharded_run_starts_from_a_checkpoint_as_a_plain_one_is(
    tmp_path: Path, reference: Path
) -> None:
    """Weights, moments and an average, of which each rank takes its part.

    A loss scaler and updates of the loop's own do as ever, too.
    """
    source = {"UNBROKEN_START_FROM": str(reference)}
    assert train(tmp_path / "plain", 6, "plain+own", **source) == train(
        tmp_path / "sharded", 6, "fsdp+own", 3, **source
    )
    assert {
        record["status"] for record in journal(tmp_path / "sharded") if record["type"] == "step"
    } == {"skipped", "applied"}


def test_the_example_runs_as_it_stands(tmp_path: Path) -> None:
    script = ROOT / "examples" / "train_fsdp.py"
    (process,) = start_ranks([str(script), str(tmp_path / "run")], 1, {"PYTHONPATH": str(ROOT)})
    code, _, err = finish(process)
    assert code == 0, err
    assert unbroken.open(str(tmp_path / "run")).certify().final_step == 60
