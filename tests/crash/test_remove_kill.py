"""A branch is removed: at any moment it is there, without checkpoints, or gone, and no other
lineage loses anything (I2).
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.rigs.lineages import FLOATS, assert_tidy, branch, tier_with_three_steps
from tests.rigs.store_child import in_child, suicide
from tests.rigs.store_run import load, objects_of, start, steps, whole_value
from unbroken.checkpoint.branch import list_lineages, make_branch
from unbroken.checkpoint.remove import Removed, remove_lineage, remove_orphans
from unbroken.core.errors import Fenced, NoCheckpoint, Refused, UnbrokenError
from unbroken.core.ports import SystemClock, SystemNonces, arm
from unbroken.store import paths
from unbroken.store.commits.removal import orphans
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

REMOVAL = [
    "remove.withdrawn",
    "remove.marked",
    "remove.manifests",
    "remove.packs",
    "remove.records",
]
PLACES = [*REMOVAL, "store.log.after_create", "store.delete", "store.create.before_link"]


def remove(tier: DiskTier, name: str, *, dry_run: bool = False) -> Removed:
    return remove_lineage(tier, name, dry_run=dry_run, clock=SystemClock(), nonces=SystemNonces())


def names(tier: DiskTier) -> list[str]:
    return [one.name for one in list_lineages(tier)]


def objects(tier: DiskTier) -> set[str]:
    return {*tier.list(paths.MANIFESTS), *tier.list(paths.PACKS)}


def needed_by(tier: DiskTier, lineage: str = "main") -> set[str]:
    repository = Repository.open(tier, lineage)
    return objects_of(repository, repository.visible())


def two(root: Path) -> DiskTier:
    """`main` with steps 2 and 3; the branch `hot` from step 1, which `main` has given up, with a
    step 2 of its own.
    """
    tier = tier_with_three_steps(root)
    branch(tier, 1, "hot")
    hot = start(tier, nonces=SystemNonces(), num_floats=FLOATS, lineage="hot")
    hot.save(2, value=7)
    main = start(tier, nonces=SystemNonces(), num_floats=FLOATS)
    main.save(4)
    main.collect(2)
    return tier


@pytest.fixture
def strike() -> Iterator[Callable[[str, Callable[[], None]], None]]:
    """Acts once at a place."""
    armed: list[str] = []

    def at(place: str, act: Callable[[], None]) -> None:
        def once() -> None:
            arm(place, None)
            act()

        armed.append(place)
        arm(place, once)

    yield at
    for place in armed:
        arm(place, None)


def test_a_branch_goes_with_all_that_only_it_needs_and_its_name_is_free(tmp_path: Path) -> None:
    tier = two(tmp_path / "run")
    needed = needed_by(tier)
    borrowed = needed_by(tier, "hot") - needed
    before, bytes_before = objects(tier), sum(map(tier.size, tier.list("")))
    foreseen = remove(tier, "hot", dry_run=True)
    assert (objects(tier), names(tier)) == (before, ["main", "hot"])
    gone = remove(tier, "hot")
    assert objects(tier) == before - borrowed == needed
    assert gone.steps == foreseen.steps == [1, 2]
    assert foreseen.freed_bytes <= gone.freed_bytes, "its withdrawal wrote two log entries"
    assert (
        bytes_before - sum(map(tier.size, tier.list(""))) >= foreseen.freed_bytes > 2 * 4 * FLOATS
    )
    assert names(tier) == ["main"] and tier.folders("runs") == ["main"]
    with pytest.raises(NoCheckpoint, match="no lineage 'hot' here; there are main"):
        remove(tier, "hot")
    branch(tier, 3, "hot")
    assert steps(tier, "hot") == [3]
    assert_tidy(tier, ["main", "hot"])


def test_what_others_need_of_a_branch_stays(tmp_path: Path) -> None:
    tier = two(tmp_path / "run")
    branch(tier, 3, "warm")
    assert needed_by(tier, "warm") & needed_by(tier), "its base is one of main's checkpoints"
    remove(tier, "warm")
    for lineage in ("main", "hot"):
        repository = Repository.open(tier, lineage)
        assert [whole_value(load(repository, commit)) for commit in repository.visible()] == (
            [3, 4] if lineage == "main" else [1, 7]
        )


@pytest.mark.long
@pytest.mark.parametrize(
    ("place", "nth"),
    [*((place, 1) for place in PLACES), *((place, 3) for place in PLACES[len(REMOVAL) :])],
)
def test_I2_a_removal_killed_at_a_named_place_is_finished_by_the_next(
    tmp_path: Path, place: str, nth: int
) -> None:
    tier = two(tmp_path / "run")

    def act(say: Callable[[str], None]) -> None:
        left = [nth]

        def strike_() -> None:
            left[0] -= 1
            if left[0] == 0:
                suicide()

        arm(place, strike_)
        remove(tier, "hot")
        say("removed")

    said, _ = in_child(act)
    main = Repository.open(tier)
    assert [whole_value(load(main, commit)) for commit in main.visible()] == steps(tier) == [3, 4]
    if "hot" in names(tier):  # else it was marked, or all of it is gone
        hot = Repository.open(tier, "hot")
        assert [whole_value(load(hot, commit)) for commit in hot.visible()] in ([1, 7], [])
    trainer = start(tier, nonces=SystemNonces(), num_floats=FLOATS)
    trainer.save(5)
    trainer.collect(2)  # a half-removed lineage stops nobody else's collection
    assert trainer.repository.verify().ok
    assert not said or nth == 3, "the place was not passed"
    if not said:
        remove(tier, "hot")
    assert names(tier) == tier.folders("runs") == ["main"]
    assert objects(tier) == needed_by(tier)
    branch(tier, 5, "hot")
    assert_tidy(tier, ["main", "hot"])


@pytest.mark.matrix(quick=1)
@pytest.mark.parametrize("place", REMOVAL)
def test_while_a_branch_is_being_removed_it_is_neither_trained_nor_made_anew(
    tmp_path: Path, place: str, strike: Callable[[str, Callable[[], None]], None]
) -> None:
    tier = two(tmp_path / "run")

    def look() -> None:
        with pytest.raises((Refused, Fenced)):
            branch(tier, 3, "hot")
        if place != "remove.withdrawn":
            with pytest.raises(
                Refused,
                match=(
                    "lineage 'hot' is being removed: finish that with `unbroken branch --remove "
                    "hot`"
                ),
            ):
                Repository.open(tier, "hot")
            assert names(tier) == ["main"]
        with pytest.raises(UnbrokenError):
            make_branch(hot, tier, 2, "cool", {}, clock=SystemClock(), nonces=SystemNonces())

    hot = Repository.open(tier, "hot")
    strike(place, look)
    if place == "remove.withdrawn":
        _refused(tier)  # `cool` was cut off, but nobody can know that yet
        remove(tier, "cool")
    remove(tier, "hot")
    if tier.folders("runs") != ["main"]:
        remove(tier, "cool")
    assert tier.folders("runs") == ["main"]
    assert_tidy(tier, ["main"])


def beget(tier: DiskTier) -> None:
    make_branch(
        Repository.open(tier, "hot"),
        tier,
        2,
        "cool",
        {},
        clock=SystemClock(),
        nonces=SystemNonces(),
    )


@pytest.mark.long
@pytest.mark.parametrize("place", ["branch.pinned", "branch.before_commit"])
def test_I2_a_branch_of_it_that_is_being_created_stops_the_removal(
    tmp_path: Path, place: str, strike: Callable[[str, Callable[[], None]], None]
) -> None:
    tier = two(tmp_path / "run")
    strike(place, lambda: _refused(tier))
    beget(tier)
    assert steps(tier, "cool") == steps(tier, "hot")[-1:] == [2]
    with pytest.raises(Refused, match="lineage 'cool' was branched off from 'hot'"):
        remove(tier, "hot", dry_run=True)
    remove(tier, "cool")
    remove(tier, "hot")
    assert_tidy(tier, ["main"])


def _refused(tier: DiskTier) -> None:
    with pytest.raises(Refused, match="lineage 'cool' was branched off from 'hot'"):
        remove(tier, "hot")


def test_I2_a_branch_that_looked_at_its_base_before_the_withdrawal_is_seen_after_it(
    tmp_path: Path, strike: Callable[[str, Callable[[], None]], None]
) -> None:
    """It is begun after the first look of the removal, so that only the second one sees it.

    What it stands on stays.
    """
    tier = two(tmp_path / "run")
    # Of the generation by which the removal fences others.
    strike("store.log.before_create", lambda: beget(tier))
    _refused(tier)
    cool = Repository.open(tier, "cool")
    assert [whole_value(load(cool, commit)) for commit in cool.visible()] == [7]
    assert steps(tier, "hot") == [], "it was withdrawn by then, and its history stays"
    assert cool.verify().ok
    remove(tier, "cool")
    remove(tier, "hot")
    assert_tidy(tier, ["main"])


def test_what_may_not_be_removed_is_refused_by_name(tmp_path: Path) -> None:
    tier = two(tmp_path / "run")
    with pytest.raises(Refused, match="'main' is the run itself"):
        remove(tier, "main")
    with pytest.raises(ValueError, match=r"lineage '\.\./x'"):
        remove(tier, "../x")
    entry = tier.list("runs/main/log")[-1]
    raw = tier.read(entry)
    tier.delete(entry)
    tier.create(entry, [raw[:100]])
    with pytest.raises(Exception, match=r"its log cannot be read|main"):
        remove(tier, "hot")
    assert names(tier) == ["main", "hot"], (
        "what main needs is not known: nothing was deleted, and nothing marked"
    )


def test_a_lineage_of_which_the_log_is_damaged_can_be_removed(tmp_path: Path) -> None:
    """It stops the collections of all others, and this is the way out."""
    tier = two(tmp_path / "run")
    for n in (0, 3):
        path = paths.log_entry("hot", n)
        tier.delete(path)
        tier.create(path, [b"{}"])
    remove(tier, "hot")
    assert_tidy(tier, ["main"])


def test_a_lineage_made_anew_under_the_name_of_a_removed_one_is_seen_by_who_knew_that_one(
    tmp_path: Path,
) -> None:
    tier = two(tmp_path / "run")
    main = start(tier, nonces=SystemNonces(), num_floats=FLOATS)
    main.save(5)
    main.collect(3)  # has read the log of `hot`
    remove(tier, "hot")
    branch(tier, 5, "hot")
    main.save(6)
    main.save(7)
    main.collect(1)
    hot = Repository.open(tier, "hot")
    assert [whole_value(load(hot, commit)) for commit in hot.visible()] == [5]


def test_files_of_a_lineage_removed_by_hand_are_found(tmp_path: Path) -> None:
    tier = two(tmp_path / "run")
    root = tmp_path / "run"
    assert remove_orphans(str(root)).num_files == 0
    shutil.rmtree(root / "runs/hot")
    start(tier, nonces=SystemNonces(), num_floats=FLOATS).collect(2)
    left = objects(tier) - needed_by(tier)
    assert len(left) >= 3, "no collection finds them"
    foreseen = remove_orphans(str(root), dry_run=True)
    assert objects(tier) > left
    gone = remove_orphans(str(root))
    assert (gone.num_files, gone.freed_bytes) == (foreseen.num_files, foreseen.freed_bytes)
    assert gone.num_files >= 2
    # What main had lent it is main's to collect.
    start(tier, nonces=SystemNonces(), num_floats=FLOATS).collect(2)
    assert_tidy(tier, ["main"])


def test_I2_a_branch_created_while_orphans_are_looked_for_keeps_its_files(
    tmp_path: Path, strike: Callable[[str, Callable[[], None]], None]
) -> None:
    tier = two(tmp_path / "run")
    # After the listing; and before it, where it has packs and no commit.
    for place in ("orphans.listed", "branch.before_commit"):
        name = f"new-{place.partition('.')[0]}"

        def beget(name: str = name) -> None:
            make_branch(
                Repository.open(tier), tier, 3, name, {}, clock=SystemClock(), nonces=SystemNonces()
            )

        if place == "orphans.listed":
            strike(place, beget)
            remove_orphans(str(tmp_path / "run"))
        else:
            strike(place, lambda: remove_orphans(str(tmp_path / "run")) and None)
            beget()
        new = Repository.open(tier, name)
        assert [whole_value(load(new, commit)) for commit in new.visible()] == [3]
    trainer = start(tier, nonces=SystemNonces(), num_floats=FLOATS, lineage="hot")
    trainer.write(3)
    before = objects(tier)
    remove_orphans(str(tmp_path / "run"))
    assert objects(tier) == before, "what a living writer has not committed yet"


@pytest.mark.parametrize("nth", [1, 2, 3])
def test_I2_a_branch_created_after_the_lineages_were_listed_has_no_orphans(
    tmp_path: Path, nth: int
) -> None:
    """Objects are listed before logs are read: the other way round those of such a branch would be
    listed, and no log of theirs known.
    """
    tier = two(tmp_path / "run")

    class Late(DiskTier):
        num_listings = 0

        def folders(self, prefix: str) -> list[str]:
            found = super().folders(prefix)
            self.num_listings += 1
            if self.num_listings == nth:
                make_branch(
                    Repository.open(tier),
                    tier,
                    3,
                    "new",
                    {},
                    clock=SystemClock(),
                    nonces=SystemNonces(),
                )
            return found

    assert orphans(Late(tier.root)) == []
    assert steps(tier, "new") == [3]


def test_what_a_living_branch_has_from_one_removed_by_hand_is_no_orphan(tmp_path: Path) -> None:
    tier = two(tmp_path / "run")
    beget(tier)
    shutil.rmtree(tmp_path / "run/runs/hot")
    remove_orphans(str(tmp_path / "run"))
    cool = Repository.open(tier, "cool")
    assert [whole_value(load(cool, commit)) for commit in cool.visible()] == [7]
    assert not {path for path in objects(tier) if path.startswith("manifests/000000000001")}


def test_files_of_a_log_that_has_lost_its_newest_entries_are_no_orphans(tmp_path: Path) -> None:
    tier = two(tmp_path / "run")
    log = tier.list("runs/hot/log")
    kept = {path: tier.read(path) for path in log}
    for path in log[1:]:
        tier.delete(path)
    before = objects(tier)
    assert remove_orphans(str(tmp_path / "run")).num_files == 0
    for path in log[1:]:
        tier.create(path, [kept[path]])
    assert objects(tier) == before
    hot = Repository.open(tier, "hot")
    assert [whole_value(load(hot, commit)) for commit in hot.visible()] == [1, 7]


def test_orphans_are_not_looked_for_where_a_log_is_damaged_or_main_is_written(
    tmp_path: Path,
) -> None:
    tier = two(tmp_path / "run")
    path = paths.log_entry("hot", 2)
    tier.delete(path)
    tier.create(path, [b"{}"])
    with pytest.raises(
        Refused, match="cannot tell which files are orphaned, and nothing has been removed"
    ):
        remove_orphans(str(tmp_path / "run"))
    with pytest.raises(Refused, match="not in an object store"):
        remove_orphans("s3://bucket/run")
