"""Quantising: what may lose something does, by no more than is said; all else keeps its bits, and
nothing takes one for the other.
"""

from __future__ import annotations

from collections import OrderedDict
from pathlib import Path

import numpy as np
import pytest
import torch
from msgspec.structs import replace
from torch import nn

import unbroken
from tests.rigs.quantised_run import (
    LOSSY,
    SECOND,
    WEIGHTS,
    all_of,
    error_of,
    moved,
    quantised,
    saved,
)
from tests.rigs.states import struck
from tests.rigs.store_run import Trainer, load, objects_of, start, steps
from unbroken.checkpoint import reader
from unbroken.checkpoint.branch import make_branch
from unbroken.checkpoint.maintenance import compact
from unbroken.checkpoint.remove import remove_lineage
from unbroken.core.codec.planes import QUANTISED, QUANTISED_DIFFERENCE
from unbroken.core.errors import Damaged, Fenced, NoCheckpoint, Refused
from unbroken.core.journal.records import CommitEntry, Keep, Loss, Piece
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.store.commits import quantise as module
from unbroken.store.commits.retention import judge
from unbroken.store.logs.log import Log, is_exact, visible
from unbroken.store.packs.deltas import Encoding
from unbroken.store.repository import Part, Repository
from unbroken.store.tiers.disk import DiskTier


def history(
    root: Path, *steps: int, encoding: Encoding | None = None, milestone: int | None = None
) -> DiskTier:
    tier = DiskTier(str(root))
    trainer = start(tier, nonces=SystemNonces(), encoding=encoding)
    for step in steps:
        trainer.save(step, logical=moved(step), milestone=step == milestone)
    return tier


def loss_of(commit: CommitEntry) -> Loss:
    assert isinstance(commit.loss, Loss)
    return commit.loss


def stored(tier: DiskTier) -> int:
    return sum(tier.size(path) for path in tier.list("packs"))


def damage(tier: DiskTier, commit: CommitEntry) -> str:
    """Change a byte of the last chunk of a checkpoint; the pack."""
    chunk = Repository.open(tier).manifests(commit)[0].chunks[-1]
    path = Path(tier.root) / chunk.pack
    raw = bytearray(path.read_bytes())
    raw[chunk.offset] ^= 1
    path.chmod(0o644)
    path.write_bytes(bytes(raw))
    return chunk.pack


def test_I3_weights_and_moments_lose_what_the_commit_says_and_all_else_keeps_its_bits(
    tmp_path: Path,
) -> None:
    tier = history(tmp_path / "run", 1, 2, 3, 4, 5)
    before, size = {c.step: c for c in all_of(tier)}, stored(tier)
    made = quantised(tier, keep_exact=2)
    assert [one.step for one in made.quantised] == [1, 2, 3]
    assert {one.step: one.reasons for one in made.stays} == {
        step: ["among the newest 2 exact ones"] for step in (4, 5)
    }
    repository = Repository.open(tier)
    for commit in all_of(tier):
        exact, found = saved(commit.step), load(repository, commit)
        if commit.step > 3:
            assert (commit, found) == (before[commit.step], exact)
            continue
        assert {name for name in exact if exact[name] != found[name]} == (
            LOSSY - {WEIGHTS} if commit.step == 1 else LOSSY
        )
        loss, old = loss_of(commit), before[commit.step]
        assert loss.exact_root == old.state_root != commit.state_root
        assert (
            replace(
                commit,
                kind=old.kind,
                manifests=old.manifests,
                state_root=old.state_root,
                loss=old.loss,
            )
            == old
        )
        assert (
            loss.weights.num == (0 if commit.step == 1 else 20_000) and loss.moments.num == 40_000
        )
        assert error_of(WEIGHTS, commit.step, found[WEIGHTS]) == pytest.approx(loss.weights.rms)
        assert error_of(WEIGHTS, commit.step, found[WEIGHTS]) < 0.001
        for pointer in LOSSY:
            a, b = (
                np.frombuffer(raw, "<f4").astype(np.float64)
                for raw in (exact[pointer], found[pointer])
            )
            said = loss.weights if pointer == WEIGHTS else loss.moments
            assert np.abs(a - b).max() <= said.largest * np.abs(a).max() * (1 + 1e-12)
        assert (np.frombuffer(found[SECOND], "<f4") > 0).all(), "an optimizer divides by it"
    report = repository.verify()
    assert (report.bad, report.num_checkpoints, report.num_quantised) == ([], 5, 3)
    assert made.freed_bytes > 0.2 * size and stored(tier) < 0.8 * size
    assert {*tier.list("packs"), *tier.list("manifests")} == objects_of(repository, all_of(tier)), (
        "what was exact is gone"
    )


def test_the_error_of_weights_does_not_grow_and_chains_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "LINKS", 3)
    tier = history(tmp_path / "run", *range(1, 7))
    quantised(tier, keep_exact=1)
    trainer = start(tier, nonces=SystemNonces())
    for step in range(7, 11):
        trainer.save(step, logical=moved(step))
    made = quantised(tier, keep_exact=1)
    assert [one.step for one in made.quantised] == [6, 7, 8, 9], (
        "what is quantised is not quantised again"
    )
    repository = Repository.open(tier)
    errors = {c.step: error_of(WEIGHTS, c.step, load(repository, c)[WEIGHTS]) for c in all_of(tier)}
    assert [step for step, error in errors.items() if error == 0] == [1, 5, 9, 10], (
        "the first of a chain has its weights exact"
    )
    assert max(errors.values()) < 1.5 * min(error for error in errors.values() if error)
    codecs = {
        c.step: {chunk.codec for m in repository.manifests(c) for chunk in m.chunks}
        for c in all_of(tier)
    }
    assert QUANTISED_DIFFERENCE not in codecs[1] and {QUANTISED, QUANTISED_DIFFERENCE} <= codecs[8]


def test_what_does_not_change_is_stored_once_and_exact(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3, 4)
    quantised(tier, keep_exact=1)
    repository = Repository.open(tier)
    places = set()
    for commit in all_of(tier)[:3]:
        (manifest,) = repository.manifests(commit)
        (frozen,) = (s for s in manifest.pieces if s.piece.pointer == "/model/frozen")
        places.add(
            tuple(
                (manifest.chunks[e.chunk].pack, manifest.chunks[e.chunk].offset)
                for e in frozen.extents
            )
        )
    assert len(places) == 1


def test_the_newest_milestones_and_what_a_branch_begins_at_stay_as_they_are(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3, 4, 5, milestone=2)
    make_branch(
        Repository.open(tier), tier, 3, "hot", {}, clock=SystemClock(), nonces=SystemNonces()
    )
    foreseen = quantised(tier, keep_exact=1, dry_run=True)
    assert all(is_exact(commit) for commit in all_of(tier)), "a dry run changes nothing"
    made = quantised(tier, keep_exact=1)
    assert (
        [one.step for one in made.quantised] == [one.step for one in foreseen.quantised] == [1, 4]
    )
    assert {one.step: one.reasons[0] for one in made.stays}[3] == "branch hot begins here"
    made = quantised(tier, keep_exact=1, milestones=True)
    assert [one.step for one in made.quantised] == [2]
    assert next(c for c in all_of(tier) if c.step == 2).milestone
    assert load(Repository.open(tier, "hot"), all_of(tier, "hot")[0]) == saved(3)
    assert quantised(tier, keep_exact=1, milestones=True).quantised == []
    with pytest.raises(Refused, match="step 4 is quantised"):
        make_branch(
            Repository.open(tier), tier, 4, "warm", {}, clock=SystemClock(), nonces=SystemNonces()
        )


def test_a_branch_whose_history_was_quantised_goes_as_a_whole(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1)
    make_branch(
        Repository.open(tier), tier, 1, "hot", {}, clock=SystemClock(), nonces=SystemNonces()
    )
    trainer = start(tier, nonces=SystemNonces(), lineage="hot")
    for step in (2, 3, 4):
        trainer.save(step, logical=moved(step))
    assert [one.step for one in quantised(tier, "hot", keep_exact=1).quantised] == [1, 2, 3]
    removed = remove_lineage(tier, "hot", dry_run=False, clock=SystemClock(), nonces=SystemNonces())
    assert removed.steps == [1, 2, 3, 4]
    assert {*tier.list("packs"), *tier.list("manifests")} == objects_of(
        Repository.open(tier), all_of(tier)
    )
    assert load(Repository.open(tier), all_of(tier)[0]) == saved(1)


@pytest.mark.parametrize(
    "rules", [{"weights": "int2"}, {"moments": ""}, {"keep_exact": 0}, {"keep_exact": True}]
)
def test_a_rule_that_is_none_is_a_value_error(tmp_path: Path, rules: dict[str, object]) -> None:
    with pytest.raises(ValueError, match=next(iter(rules))):
        quantised(DiskTier(str(tmp_path)), **rules)


def test_I9_a_damaged_one_stays_as_it_is_and_is_named(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3, 4)
    pack = damage(tier, all_of(tier)[1])
    with pytest.raises(Refused, match=rf"step 2 is damaged.*{pack}"):
        quantised(tier, keep_exact=1)
    assert [c.kind for c in all_of(tier)] == ["quantised", "full", "full", "full"]
    assert load(Repository.open(tier), all_of(tier)[2]) == saved(3)


def test_I9_where_the_newest_is_damaged_nothing_is_changed(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3)
    damage(tier, all_of(tier)[-1])
    with pytest.raises(Refused, match="newest checkpoint, of step 3, is damaged"):
        quantised(tier, keep_exact=1)
    assert all(is_exact(commit) for commit in all_of(tier))


def test_it_is_refused_while_somebody_writes(tmp_path: Path) -> None:
    with unbroken.Store(tmp_path / "run", keep=9) as store:
        for step in (1, 2, 3):
            store.save(step, {"a": step}, wait=True)
        with pytest.raises(Fenced, match="is writing this run"):
            unbroken.open(tmp_path / "run").quantise(keep_exact=1)


def test_I3_nothing_takes_a_quantised_checkpoint_for_the_saved_one(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3)
    quantised(tier, keep_exact=1)
    repository = Repository.open(tier)
    assert steps(tier) == [3], "whoever does not ask for them does not see them"

    def use(commit: CommitEntry) -> int:
        return commit.step

    with pytest.raises(
        Refused,
        match=(
            r"step 2 is quantised, not what was saved \(weights int7: error "
            r".*%.*allow_lossy=True.*materialize"
        ),
    ):
        reader.find(repository, 2, use)
    assert reader.find(repository, 2, use, lossy=True).value == 2
    assert reader.find(repository, None, use).value == 3

    def damaged(commit: CommitEntry) -> int:
        if commit.step == 3:
            raise Damaged("packs/x", "for the test")
        return commit.step

    with pytest.raises(NoCheckpoint, match="step 2 is quantised"):
        reader.find(repository, None, damaged)
    assert reader.find(repository, None, damaged, lossy=True).value == 2


def test_I10_where_only_quantised_ones_are_left_that_is_no_fresh_start(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3)
    quantised(tier, keep_exact=1)
    log = Log.open(tier)
    log.state = replace(log.state, commits=tuple(c for c in log.state.commits if c.step < 3))
    with pytest.raises(NoCheckpoint, match="step 2 is quantised"):
        reader.newest_plausible(Repository(_Still(tier.root), Repository.open(tier).facts, log))


class _Still(DiskTier):
    """A tier on which no log entry is found any more."""

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        if "/log/" in path:
            raise FileNotFoundError(path)
        return super().read(path, offset, length)


def test_I3_a_commit_that_hides_its_loss_is_damage(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3)
    quantised(tier, keep_exact=1)
    commit = all_of(tier)[0]
    with pytest.raises(Damaged, match="holds quantised tensors, which its commit does not say"):
        Repository.open(tier).manifests(replace(commit, kind="full"))


def test_I2_retention_counts_quantised_ones_and_keeps_the_newest_exact_one(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3, 4, milestone=1)
    quantised(tier, keep_exact=1)
    state = Log.open(tier).state
    kept = {
        verdict.commit.step: verdict.reasons
        for verdict in judge(state, Keep(newest=2), {}, {})
        if verdict.stays
    }
    assert kept == {1: ("milestone",), 3: ("among the newest 2",), 4: ("among the newest 2",)}
    # As if it had been given up.
    state = replace(state, commits=tuple(c for c in state.commits if c.step < 4))
    kept = {
        verdict.commit.step: verdict.reasons
        for verdict in judge(state, Keep(newest=2), {}, {})
        if verdict.stays
    }
    assert kept == {1: ("milestone",), 2: ("among the newest 2",), 3: ("among the newest 2",)}
    exact = replace(state, commits=tuple(replace(c, milestone=False) for c in state.commits))
    kept = {
        verdict.commit.step: verdict.reasons
        for verdict in judge(exact, Keep(newest=1), {}, {})
        if verdict.stays
    }
    assert kept == {1: ("the newest exact one",), 3: ("the newest",)}


def test_I2_I3_differences_from_what_is_quantised_and_compacting_keep_every_bit(
    tmp_path: Path,
) -> None:
    tier = history(tmp_path / "run", 1, 2, 3, 4, 5, 6, encoding=Encoding(max_depth=8))
    quantised(tier, keep_exact=2)
    before = {c.step: load(Repository.open(tier), c) for c in all_of(tier)}
    assert (before[5], before[6]) == (saved(5), saved(6)), (
        "their chain leads down to files of what was exact"
    )
    losses = {c.step: c.loss for c in all_of(tier)}
    compact(tier, "main", dry_run=False, clock=SystemClock(), nonces=SystemNonces())
    trainer = start(tier, nonces=SystemNonces(), encoding=Encoding(max_depth=8))
    assert trainer.generation.base_step == 6
    trainer.save(7, logical=moved(7))
    repository = Repository.open(tier)
    assert {c.step: load(repository, c) for c in all_of(tier)} == before | {7: saved(7)}
    assert {c.step: c.loss for c in all_of(tier)[:-1]} == losses
    assert repository.verify().ok


def test_I2_pruning_what_a_chain_begins_with_harms_nothing_above(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3, 4)
    quantised(tier, keep_exact=1)
    before = {c.step: load(Repository.open(tier), c) for c in all_of(tier)}
    unbroken.open(tmp_path / "run").prune(keep=2)
    assert {c.step: load(Repository.open(tier), c) for c in all_of(tier)} == {
        step: before[step] for step in (3, 4)
    }
    assert Repository.open(tier).verify().ok


def test_I6_a_writer_that_was_fenced_quantises_nothing(tmp_path: Path) -> None:
    tier = history(tmp_path / "run", 1, 2, 3)
    late: list[Trainer] = []

    def another() -> None:
        if not late:
            late.append(start(tier, nonces=SystemNonces()))

    with struck(another, "quantise.written"), pytest.raises(Fenced):
        quantised(tier, keep_exact=1)
    assert all(is_exact(commit) for commit in all_of(tier))


def test_what_has_lost_nothing_is_exact(tmp_path: Path) -> None:
    tier = DiskTier(str(tmp_path / "run"))
    trainer = start(tier, nonces=SystemNonces())
    for step in (1, 2):
        trainer.save(step)
    quantised(tier, keep_exact=1)
    (first, _) = visible(Log.open(tier).state)
    assert (first.kind, loss_of(first).exact_root) == ("quantised", first.state_root)
    assert Repository.open(tier).verify().num_quantised == 0
    assert quantised(tier, keep_exact=1).quantised == []


def test_a_store_goes_on_from_one_only_when_told_to_and_its_journal_says_so(tmp_path: Path) -> None:
    torch.manual_seed(0)
    model = nn.Linear(200, 200)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    state = {"model": model, "optimizer": optimizer, "steps": 0, "ids": torch.arange(20_000)}
    with unbroken.Store(tmp_path / "run", keep=9) as store:
        for step in range(1, 5):
            optimizer.zero_grad()
            model(torch.randn(8, 200)).pow(2).mean().backward()
            optimizer.step()
            store.save(step, state | {"steps": step}, wait=True)
    archive = unbroken.open(tmp_path / "run")
    exact = archive.load(3)
    made = archive.quantise(keep_exact=1)
    assert [one.step for one in made.quantised] == [1, 2, 3]
    with unbroken.Store(tmp_path / "run", keep=9) as store:
        with pytest.raises(Refused, match="step 3 is quantised"):
            store.load(3)
        assert store.latest() == 4
        with pytest.warns(
            unbroken.CheckpointWarning, match="step 3 of .* is quantised: weights int7"
        ):
            found = store.load(3, allow_lossy=True)
        assert (found["steps"], torch.equal(found["ids"], exact["ids"])) == (3, True)
        weight, other = found["model"]["weight"], exact["model"]["weight"]
        assert not torch.equal(weight, other) and torch.allclose(weight, other, atol=1e-4)
        assert torch.equal(found["model"]["bias"], exact["model"]["bias"]), (
            "small tensors stay exact"
        )
        moments = [found["optimizer"]["state"][0][name] for name in ("exp_avg", "exp_avg_sq")]
        assert (
            not torch.equal(moments[0], exact["optimizer"]["state"][0]["exp_avg"])
            and moments[1].min() > 0
        )
        store.save(4, found, wait=True)
    certificate = unbroken.open(tmp_path / "run").certify()
    assert [(one.step, one.loss.weights.scheme) for one in certificate.lossy_bases] == [(3, "int7")]
    (info,) = (one for one in archive.steps() if one.step == 3)
    assert info.kind == "quantised" and info.loss is not None and info.loss.moments.scheme == "int4"
    with pytest.warns(unbroken.CheckpointWarning, match="quantised"):
        assert archive.load(3, ["steps"], allow_lossy=True) == {"steps": 3}
    with pytest.raises(Refused, match="step 3 is quantised"):
        archive.export(tmp_path / "out", 3)
    assert any(
        "quantised" in note for note in archive.export(tmp_path / "out", 3, allow_lossy=True).notes
    )


def test_half_precision_copies_of_masters_stay_exact_and_take_nothing(tmp_path: Path) -> None:
    """Those of pieces that stay exact; of what is quantised, a copy is quantised by itself."""
    with unbroken.Store(tmp_path / "run", keep=9) as store:
        for step in (1, 2, 3, 4):
            torch.manual_seed(step)
            masters = torch.randn(300, 300)
            model = OrderedDict(w=masters.bfloat16(), v=torch.randn(300, 300).bfloat16())
            store.save(
                step,
                {
                    "model": model,
                    "masters": {"w": masters},
                    "opt": {"exp_avg": torch.randn(300, 300)},
                },
                wait=True,
            )
    archive = unbroken.open(tmp_path / "run")
    exact = archive.load(3)
    archive.quantise(keep_exact=1)
    with pytest.warns(unbroken.CheckpointWarning, match="quantised"):
        found = archive.load(3, allow_lossy=True)
    assert torch.equal(found["model"]["w"], exact["model"]["w"]) and torch.equal(
        found["masters"]["w"], exact["masters"]["w"]
    )
    assert not torch.equal(found["model"]["v"], exact["model"]["v"]) and not torch.equal(
        found["opt"]["exp_avg"], exact["opt"]["exp_avg"]
    )
    assert archive.verify().ok


def test_moments_of_an_unknown_name_and_tensors_in_plain_containers_stay_exact(
    tmp_path: Path,
) -> None:
    state = {
        "notes": {"w": torch.randn(200, 200)},
        "optimizer": {"state": {0: {"master": torch.randn(200, 200)}}},
    }
    with unbroken.Store(tmp_path / "run", keep=9) as store:
        for step in (1, 2, 3):
            store.save(step, state, wait=True)
    unbroken.open(tmp_path / "run").quantise(keep_exact=1)
    assert torch.equal(unbroken.open(tmp_path / "run").load(2)["notes"]["w"], state["notes"]["w"])
    assert all(
        commit.kind != "quantised" or is_exact(commit)
        for commit in all_of(DiskTier(str(tmp_path / "run")))
    )


def test_averages_of_squares_that_moved_far_are_no_worse_than_by_themselves(tmp_path: Path) -> None:
    """A difference in 3 bits is better only of what moves slowly."""
    errors = {}
    for name, scale in (("slow", 0.01), ("fast", 1.0)):
        tier = DiskTier(str(tmp_path / name))
        trainer = start(tier, nonces=SystemNonces())
        begin = np.random.default_rng(1).uniform(0.1, 1, 20_000)
        values = {}
        for step in (1, 2, 3):
            values[step] = (
                begin * (1 - scale) + scale * np.random.default_rng(step).uniform(0.1, 1, 20_000)
            ).astype("<f4")
            piece = Piece(pointer=SECOND, dtype="float32", kind="optimizer_state", shape=(20_000,))
            trainer.save(step, logical=[Part(piece, memoryview(values[step].tobytes()))])
        quantised(tier, keep_exact=1)
        found = np.frombuffer(load(Repository.open(tier), all_of(tier)[1])[SECOND], "<f4")
        errors[name] = float(np.abs(found - values[2]).max())
    assert errors["slow"] < 0.02 and errors["fast"] < 0.08, errors


def test_the_same_history_is_quantised_to_the_same_roots(tmp_path: Path) -> None:
    roots = []
    for name in ("a", "b"):
        tier = history(tmp_path / name, 1, 2, 3)
        quantised(tier, keep_exact=1)
        roots.append([commit.state_root for commit in all_of(tier)])
    assert roots[0] == roots[1]
