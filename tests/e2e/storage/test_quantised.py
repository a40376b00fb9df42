"""A run whose old checkpoints were quantised: exact as long as it goes on from exact ones; from a
quantised one only when it is told to.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn
from torch.utils.data import TensorDataset

import unbroken
from tests.rigs.quantised_run import all_of
from tests.rigs.tiny_run import end_agent
from tests.rigs.warm import run_python
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("runtime")]
CHECKOUT = str(Path(__file__).parents[3])
STEPS = 8


def train(directory: Path, steps: int, **options: Any) -> list[float]:
    """The rest of a run up to `steps`; its losses."""
    torch.manual_seed(3)
    model = nn.Sequential(nn.Linear(40, 500), nn.Tanh(), nn.Linear(500, 40))
    x = torch.randn(256, 40, generator=torch.Generator().manual_seed(1))
    run = unbroken.Run(
        directory,
        model=model,
        optimizer=torch.optim.AdamW(model.parameters(), lr=1e-3),
        data=unbroken.Batches(TensorDataset(x, x.flip(1)), global_batch=8, seed=1),
        lose_at_most="1 steps",
        units=2,
        total_steps=steps,
        keep=100,
        log_to=None,
        **options,
    )
    losses = []
    for batch in run:
        for micro in batch:
            micro.backward(nn.functional.mse_loss(run.model(micro.x), micro.y))
        run.step()
        losses.append(run.loss)
        run.save(wait=True)
    run.close()
    end_agent(directory)
    return losses


def command(*args: str | Path, code: int = 0) -> dict[str, Any]:
    done = run_python("-m", "unbroken", *args, "--json")
    assert done.returncode == code, done.stdout + done.stderr
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def damage_exact_ones(directory: Path) -> None:
    """A byte of every pack of the checkpoints that stayed as they were."""
    repository = Repository.open(DiskTier(str(directory)))
    for commit in (commit for commit in repository.visible() if commit.kind != "quantised"):
        for pack in {
            chunk.pack for manifest in repository.manifests(commit) for chunk in manifest.chunks
        }:
            path = directory / pack
            raw = bytearray(path.read_bytes())
            raw[4096] ^= 1
            path.chmod(0o644)
            path.write_bytes(bytes(raw))


def test_I3_I13_a_run_with_a_quantised_history_is_exact_and_goes_on_from_that_only_when_told_to(
    tmp_path: Path,
) -> None:
    run, reference = tmp_path / "run", tmp_path / "reference"
    train(reference, STEPS + 2)
    train(run, STEPS)
    made = command("quantise", run, "--keep-exact", "2")
    assert [one["step"] for one in made["quantised"]] == list(range(STEPS - 1)) and made[
        "freed_bytes"
    ] > 0
    worst = max(one["loss"]["weights"]["rms"] for one in made["quantised"])
    assert 0 < worst < 0.001
    train(run, STEPS + 2)
    certificate = command("certify", run, "--against", reference)
    assert (certificate["grade"], certificate["quantised"], certificate["lossy_bases"]) == (
        "exact",
        list(range(1, STEPS - 1)),
        [],
    )
    shown = command("show", f"{run}@3")["checkpoint"]
    assert (shown["kind"], shown["loss"]["moments"]["scheme"]) == ("quantised", "int4")
    refusal = command("export", f"{run}@3", "--to", tmp_path / "out", code=4)["error"]["text"]
    assert "step 3 is quantised, not what was saved" in refusal and "--allow-lossy" in refusal
    assert command("export", f"{run}@3", "--to", tmp_path / "out", "--allow-lossy")["step"] == 3
    assert command("verify", run)["num_quantised"] == STEPS - 2
    with pytest.raises(unbroken.Refused, match=r"step 3 is quantised.*allow_lossy=True"):
        train(tmp_path / "next", 1, start_from=f"{run}@3")
    train(tmp_path / "next", 1, start_from=f"{run}@3", allow_lossy=True)
    born = command("certify", tmp_path / "next")["differences"]
    assert any("started from" in text and "step 3 there, quantised" in text for text in born), born


def test_I3_I10_the_grade_of_a_run_that_went_on_from_a_quantised_checkpoint_is_tolerance(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    run = tmp_path / "run"
    before = train(run, STEPS, milestone_every="2 steps")
    # The first checkpoint, without moments yet, would lose nothing.
    unbroken.open(run).prune(keep=6)
    unbroken.open(run).quantise(keep_exact=2)
    damage_exact_ones(run)
    with pytest.raises(
        unbroken.NoCheckpoint, match=r"not used: step 5 is quantised.*allow_lossy=True"
    ):
        train(run, STEPS)
    end_agent(run)
    capfd.readouterr()
    again = train(run, STEPS, allow_lossy=True)
    told = capfd.readouterr().err
    assert "step 5 is quantised: weights int7" in told and "what follows is not exact" in told
    assert again != before[5:] and again == pytest.approx(before[5:], rel=1e-3)
    certificate = command("certify", run)
    assert (certificate["certified"], certificate["grade"]) == (True, "tolerance")
    (base,) = certificate["lossy_bases"]
    assert (base["step"], base["loss"]["weights"]["scheme"]) == (5, "int7")
    assert any(
        "resumed from a quantised checkpoint of step 5" in text
        for text in certificate["differences"]
    )
    assert command("certify", run, "--against", run)["grade"] == "tolerance", "against itself, too"
    assert [commit.step for commit in all_of(DiskTier(str(run)))][-1] == STEPS
