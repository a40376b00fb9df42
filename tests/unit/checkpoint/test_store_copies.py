"""A Store with a copy in a second place: made behind the caller's back, gone on from, repaired
from; and places that fail or are slow.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import pytest
import torch
from typer.testing import CliRunner

import unbroken
from tests.rigs.tiny_run import commits, flip, own_pack
from tests.rigs.waiting import wait_for_output
from unbroken.checkpoint import replication
from unbroken.cli.app import app
from unbroken.core.errors import CheckpointWarning, NoCheckpoint, Permanent, Refused, SaveFailed
from unbroken.store.tiers.choose import tier_at
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.timeout(60)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "run"


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"file://{tmp_path}/copy"


def state(k: float) -> dict[str, Any]:
    return {"w": torch.full((20_000,), float(k)), "k": k}


def steps(place: Path | str) -> list[int]:
    return [one.step for one in unbroken.open(place).steps()]


def damage(*places: Path) -> None:
    """One byte of the newest checkpoint's own pack is another one in each place."""
    pack = own_pack(places[0], commits(places[0])[-1])
    for place in places:
        flip(place / pack, 4096)


def saved(folder: Path, url: str, *numbers: int, **options: Any) -> None:
    with unbroken.Store(folder, copy_to=url, **options) as store:
        for number in numbers:
            store.save(number, state(number), wait=True)


class FlakyTier(DiskTier):
    """A folder that can be switched off, and be as slow as one likes."""

    is_off = False
    gate = threading.Event()

    def create(self, path: str, parts: Any) -> int:
        assert self.gate.wait(30)
        if self.is_off:
            raise Permanent("off")
        return super().create(path, parts)


@pytest.fixture
def place(monkeypatch: pytest.MonkeyPatch, url: str) -> FlakyTier:
    made = FlakyTier(tier_at(url).root)  # type: ignore[attr-defined]
    made.gate = threading.Event()
    made.gate.set()
    monkeypatch.setattr(
        "unbroken.store.copies.copy_writer.tier_at",
        lambda url, retry_s=None: made if retry_s else tier_at(url),
    )
    return made


def test_checkpoints_are_copied_and_the_last_one_when_the_store_is_closed(
    folder: Path, url: str, tmp_path: Path
) -> None:
    with unbroken.Store(folder, copy_to=url, copy_every="1000 steps", copy_keep=2) as store:
        for number in (1, 2, 3, 4):
            store.save(number, state(number), wait=True)
            store._copies._background.join(30)  # type: ignore[union-attr]
    assert steps(url) == [1, 4], "the first one, as nothing was there"
    assert unbroken.open(url).verify().ok
    assert torch.equal(unbroken.Store(tmp_path / "copy").load()["w"], state(4)["w"])


def test_retention_of_the_copy_is_its_own_and_milestones_stay(folder: Path, url: str) -> None:
    with unbroken.Store(folder, copy_to=url, copy_keep=1, keep=3) as store:
        for number in (1, 2, 3, 4):
            store.save(number, state(number), wait=True, milestone=number == 2)
            store._copies._background.join(30)  # type: ignore[union-attr]
    assert steps(url) == [2, 4]
    assert steps(folder) == [2, 3, 4] or steps(folder) == [1, 2, 3, 4]


def test_I9_a_slow_place_stalls_no_save(folder: Path, url: str, place: FlakyTier) -> None:
    place.gate.clear()
    store = unbroken.Store(folder, copy_to=url)
    for number in (1, 2, 3):
        store.save(number, state(number), wait=True)
    store.wait()
    assert steps(folder) == [1, 2, 3]
    place.gate.set()
    store.close()
    assert steps(url)[-1] == 3


@pytest.mark.long
def test_I9_a_place_that_fails_is_told_by_wait_and_close_and_saving_goes_on(
    folder: Path, url: str, place: FlakyTier
) -> None:
    place.is_off = True
    # A copy fails between two saves, never before the first of them has looked for notes.
    place.gate.clear()
    store = unbroken.Store(folder, copy_to=url)
    store.save(1, state(1), wait=True)
    place.gate.set()
    store._copies._background.join(30)  # type: ignore[union-attr]
    place.gate.clear()
    with pytest.warns(
        CheckpointWarning,
        match=f"step 1 is durable in {folder}, but was not copied to {url}: Permanent: off",
    ):
        store.save(2, state(2), wait=True)
    place.gate.set()
    store._copies._background.join(30)  # type: ignore[union-attr]
    with pytest.raises(SaveFailed, match=r"step 2 is durable in .* but was not copied"):
        store.wait()
    store.wait()
    with pytest.raises(SaveFailed, match=r"step 2 is durable in .* but was not copied"):
        store.close()
    store.close()
    assert steps(folder) == [1, 2]
    place.is_off = False
    saved(folder, url, 3)
    assert steps(url) == [3]


def test_a_place_that_works_again_by_the_end_is_no_failure(
    folder: Path, url: str, place: FlakyTier
) -> None:
    place.is_off = True
    store = unbroken.Store(folder, copy_to=url)
    store.save(1, state(1))
    store._background.join(30)
    store._copies._background.join(30)  # type: ignore[union-attr]
    place.is_off = False
    with pytest.warns(CheckpointWarning, match="the next save tries again"):
        store.close()
    assert steps(url) == [1]


def test_I11_close_waits_for_a_slow_place_so_long_and_says_so(
    folder: Path,
    url: str,
    place: FlakyTier,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(replication, "WAIT_NEWS_S", 0.1)
    monkeypatch.setattr(replication, "COPY_WAIT_S", 0.3)
    store = unbroken.Store(folder, copy_to=url)
    place.gate.clear()
    store.save(1, state(1), wait=True)
    with pytest.raises(
        SaveFailed, match=f"step 1 is durable in {folder}, but its copy to {url} was not done"
    ):
        store.close()
    assert (
        f"unbroken: waiting until step 1 is copied to {url}, for at most 0 s"
        in capsys.readouterr().err
    )
    place.gate.set()
    assert store._copies._background.join(30)  # type: ignore[union-attr]
    unbroken.Store(folder).save(2, state(2), wait=True)  # the folder was let go


@pytest.mark.long
def test_I10_a_folder_that_is_gone_comes_back(folder: Path, url: str) -> None:
    saved(folder, url, 1, 2)
    shutil.rmtree(folder)
    store = unbroken.Store(folder, copy_to=url)
    with pytest.warns(CheckpointWarning, match=f"step 2 from {url}: restored into the folder"):
        assert store.latest() == 2
    assert store.load()["k"] == 2
    store.save(3, state(3))
    store.close()
    assert steps(folder)[-1] == steps(url)[-1] == 3
    assert unbroken.open(folder).verify().ok


@pytest.mark.long
def test_an_older_folder_gets_what_the_copy_has(folder: Path, url: str, tmp_path: Path) -> None:
    saved(folder, url, 1)
    shutil.copytree(folder, tmp_path / "earlier")
    saved(folder, url, 2, 3)
    shutil.rmtree(folder)
    (tmp_path / "earlier").rename(folder)
    store = unbroken.Store(folder, copy_to=url)
    with pytest.warns(CheckpointWarning, match="restored into the folder"):
        assert store.load()["k"] == 3


def test_I10_a_save_alone_does_not_begin_afresh_over_a_copy(folder: Path, url: str) -> None:
    saved(folder, url, 5)
    shutil.rmtree(folder)
    store = unbroken.Store(folder, copy_to=url)
    with pytest.raises(Refused, match="step 1 does not follow step 5"):
        store.save(1, state(1))
    with pytest.warns(CheckpointWarning, match="restored into the folder"):
        store.close()


def test_I10_nothing_here_and_a_copy_that_cannot_be_asked_is_no_fresh_start(
    folder: Path, url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def dead(url: str, retry_s: float) -> Any:
        raise Permanent("dead")

    saved(folder, url, 1)
    monkeypatch.setattr(
        "unbroken.store.copies.fetch.tier_at",
        lambda url, *limits: dead(url, *limits) if limits else tier_at(url),
    )
    with pytest.warns(
        CheckpointWarning, match="could not be checked, step 1 is here: Permanent: dead"
    ):
        assert unbroken.Store(folder, copy_to=url).latest() == 1
    shutil.rmtree(folder)
    with pytest.raises(NoCheckpoint, match=r"the copy in .* cannot be used: Permanent: dead"):
        unbroken.Store(folder, copy_to=url).latest()


@pytest.mark.long
def test_damage_is_repaired_from_the_copy_and_not_condemned(folder: Path, url: str) -> None:
    saved(folder, url, 1, 2)
    damage(folder)
    store = unbroken.Store(folder, copy_to=url)
    with pytest.warns(CheckpointWarning, match=f"step 2 was damaged .* repaired from {url}"):
        assert store.load()["k"] == 2
    assert unbroken.open(folder).verify().ok


@pytest.mark.long
def test_damage_in_both_places_is_passed_over_as_without_a_copy(
    folder: Path, url: str, tmp_path: Path
) -> None:
    saved(folder, url, 1, 2)
    damage(folder, tmp_path / "copy")
    with pytest.warns(CheckpointWarning, match="passed over: step 2"):
        assert unbroken.Store(folder, copy_to=url).load()["k"] == 1


@pytest.mark.long
def test_repair_works_with_the_copy_of_a_store(folder: Path, url: str) -> None:
    saved(folder, url, 1, 2)
    damage(folder)
    done = CliRunner().invoke(app, ["repair", str(folder), "--from", url, "--json"])
    assert done.exit_code == 0 and json.loads(done.stdout)["ok"]
    assert unbroken.open(folder).verify().ok


OTHER_RANK = """
import os, shutil, sys, time
from unbroken.core.host.os import boot_id, hostname
from unbroken.core.journal.records import Writer
from unbroken.store.logs.lease import WriterLease
copy, folder = sys.argv[1:]
lease = WriterLease.acquire(folder, Writer(host=hostname(), pid=os.getpid(), boot_id=boot_id(), since="now"))
print("held", flush=True)
sys.stdin.read()
shutil.copytree(copy, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns("writer.json"))
print("filled", flush=True)
time.sleep(60)
"""  # noqa: E501
"""Brings everything back, slowly, and then writes on: it never lets the folder go."""


@pytest.mark.long
def test_of_two_ranks_that_come_at_the_same_moment_one_waits_for_the_other(
    folder: Path,
    url: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    def fill_once_we_wait() -> None:
        with other.stdin:
            wait_for_output(waiting, 2)

    waiting = f"waiting for that process, because the copy in {url} is needed"
    saved(folder, url, 1, 2)
    shutil.rmtree(folder)
    monkeypatch.setattr(replication, "WAIT_NEWS_S", 0.1)
    with subprocess.Popen(
        [sys.executable, "-c", OTHER_RANK, tmp_path / "copy", folder],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as other:
        try:
            assert other.stdout is not None and other.stdout.readline() == "held\n"
            threading.Thread(target=fill_once_we_wait, daemon=True).start()
            assert unbroken.Store(folder, copy_to=url).load()["k"] == 2
        finally:
            other.kill()
    assert waiting in capfd.readouterr().err


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"copy_to": "run2"}, "a relative path"),
        ({"copy_to": "s3://key:secret@bucket/x"}, "credentials"),
        ({"copy_every": "10m"}, "copy_every without copy_to"),
        ({"copy_to": "{url}", "copy_every": "often"}, "copy_every='often'"),
        ({"copy_to": "{url}", "copy_keep": 0}, "copy_keep=0"),
        ({"copy_to": "file://{folder}"}, "overlap"),
    ],
)
def test_wrong_options_are_refused_by_name(
    folder: Path, url: str, options: dict[str, Any], words: str
) -> None:
    given = {
        k: v.format(url=url, folder=folder) if isinstance(v, str) else v for k, v in options.items()
    }
    with pytest.raises(ValueError, match=words) as told:
        unbroken.Store(folder, **given)
    assert "secret" not in str(told.value)
    assert not folder.exists()


def test_a_branch_of_a_store_has_a_copy_of_its_own(folder: Path, url: str) -> None:
    saved(folder, url, 1, 2)
    unbroken.open(folder).branch(2, "hot")
    saved(folder, url, 3, lineage="hot")
    shutil.rmtree(folder)
    with pytest.warns(
        CheckpointWarning, match=f"step 3 from {url}-branch-hot: restored into the folder"
    ):
        assert unbroken.Store(folder, lineage="hot", copy_to=url).load()["k"] == 3
    with pytest.warns(CheckpointWarning, match=f"step 2 from {url}: restored into the folder"):
        assert unbroken.Store(folder, copy_to=url).load()["k"] == 2
    assert [one.name for one in unbroken.open(folder).lineages()] == ["main", "hot"]
