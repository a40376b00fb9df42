"""Wherever a Store's save fails, the one before stays, nothing half is listed, its errno is seen,
and the next save works.
"""

from __future__ import annotations

import errno
import os
import secrets
import warnings
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path
from typing import Any

import pytest

import unbroken
from tests.rigs.fault_tier import Fault, FaultTier
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.states import s, whole
from tests.rigs.store_run import WRITER, CountedNonces, StillClock, opened, start, steps
from unbroken.core.errors import SaveFailed, Transient
from unbroken.core.journal.records import Keep
from unbroken.store.repository import Repository
from unbroken.store.tiers import disk
from unbroken.store.tiers.retry import RetryTier

WHAT = ("packs/", "manifests/", "journal/", "log/")


class Breaking:
    """The operating system's calls, of which one kind fails on files of one kind while `number` is
    set.
    """

    def __init__(self, call: str, what: str, number: int) -> None:
        self.call, self.what, self.number, self.is_on, self.num_struck = (
            call,
            what,
            number,
            False,
            0,
        )
        self._names: dict[int, str] = {}

    def install(self, patch: pytest.MonkeyPatch) -> None:
        opening = os.open

        def open_(path: Any, *args: Any, **kwargs: Any) -> int:
            fd = opening(path, *args, **kwargs)
            self._names[fd] = os.fspath(path)
            return fd

        patch.setattr(os, "open", open_)
        for name in ("fsync", "link", "mkdir"):
            patch.setattr(os, name, self._guarded(name, getattr(os, name)))

    def _guarded(self, name: str, real: Callable[..., Any]) -> Callable[..., Any]:
        def call(target: Any, *args: Any, **kwargs: Any) -> Any:
            path = self._names.get(target, "") if isinstance(target, int) else os.fspath(target)
            is_meant = (
                self.is_on
                and self.what in path.replace(os.sep, "/") + "/"
                and path.rsplit("/", 1)[-1] != "writer.json"
            )
            if is_meant and name == self.call:
                self.num_struck += 1
                raise OSError(self.number, os.strerror(self.number))
            return real(target, *args, **kwargs)

        return call


@pytest.fixture
def breaking(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[Breaking]:
    made = Breaking(*request.param)
    made.install(monkeypatch)
    yield made
    made.is_on = False


def held(folder: Path) -> list[int]:
    return [one.step for one in unbroken.open(folder).steps()]


def loaded(folder: Path) -> int:
    """What a reader gets; one that finds the manifest of a save that was cut off may say so."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", unbroken.CheckpointWarning)
        return whole(unbroken.open(folder).load())


CASES = [
    *[("fsync", what, errno.EIO) for what in WHAT],
    *[("link", what, errno.ENOSPC) for what in ("packs/", "manifests/", "log/")],
]


@pytest.mark.parametrize(
    "breaking",
    CASES,
    indirect=True,
    ids=lambda case: f"{case[0]}-{case[1].strip('/')}-{errno.errorcode[case[2]]}",
)
def test_I9_a_call_that_fails_twice_is_an_error_with_its_errno_and_the_checkpoint_before_stays(
    tmp_path: Path, breaking: Breaking
) -> None:
    store = unbroken.Store(tmp_path, keep=1)
    store.save(10, s(10), wait=True)
    for _ in range(2):
        breaking.is_on = True
        with pytest.raises(SaveFailed) as failed:
            store.save(20, s(20), wait=True)
        breaking.is_on = False
        assert isinstance(failed.value, OSError) and failed.value.errno == breaking.number
        assert held(tmp_path) == [10] and store.latest() == 10
        assert loaded(tmp_path) == 10
    assert breaking.num_struck >= 2
    store.save(30, s(30), wait=True)
    store.close()
    assert held(tmp_path) == [30], "and only then 10 went"
    assert whole(unbroken.Store(tmp_path).load()) == 30
    assert unbroken.open(tmp_path).verify().ok


@pytest.mark.parametrize("what", ["pack", "manifest", "log"])
@pytest.mark.parametrize("part", ["nothing", "a byte", "half", "all but a byte"])
def test_I9_a_write_that_ends_anywhere_leaves_no_file_behind(
    tmp_path: Path, what: str, part: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The file system takes so many bytes of a file, then it is full."""
    sizes: dict[str, int] = {}
    write_new = disk._write_new

    def kind_of(path: str) -> str:
        return (
            "pack"
            if ".pack." in path
            else "manifest"
            if "/manifests/" in path
            else "log"
            if "/log/" in path
            else ""
        )

    def measuring(path: str, parts: Any, mode: int) -> int:
        size = write_new(path, parts, mode)
        sizes[kind_of(path)] = size
        return size

    monkeypatch.setattr(disk, "_write_new", measuring)
    store = unbroken.Store(tmp_path, keep=1)
    store.save(10, s(10), wait=True)
    room = {"nothing": 0, "a byte": 1, "half": sizes[what] // 2, "all but a byte": sizes[what] - 1}[
        part
    ]

    def short(path: str, parts: Any, mode: int) -> int:
        if kind_of(path) != what:
            return write_new(path, parts, mode)
        raw = b"".join(bytes(one) for one in parts)
        with open(path, "xb") as file:
            file.write(raw[:room])
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    for _ in range(2):
        monkeypatch.setattr(disk, "_write_new", short)
        with pytest.raises(SaveFailed) as failed:
            store.save(20, s(20), wait=True)
        monkeypatch.setattr(disk, "_write_new", measuring)
        assert isinstance(failed.value, OSError) and failed.value.errno == errno.ENOSPC
        assert held(tmp_path) == [10] and loaded(tmp_path) == 10
    assert [path for path in tmp_path.rglob(".*") if ".tmp-" in path.name] == []
    store.save(30, s(30), wait=True)
    store.close()
    assert held(tmp_path) == [30]
    assert len(list(tmp_path.glob("packs/*/*"))) == len(list(tmp_path.glob("manifests/*"))) == 1
    assert unbroken.open(tmp_path).verify().ok


class Apart:
    """Nonces of which no two begin alike: every generation needs a folder of its own for
    its packs.
    """

    count = 0

    def nonce(self) -> str:
        Apart.count += 1
        return f"{Apart.count % 256:02x}{secrets.token_hex(15)}"


@pytest.mark.parametrize("number", [errno.EACCES, errno.EROFS])
def test_I9_a_folder_that_cannot_be_made_is_an_error_with_its_errno(
    tmp_path: Path, number: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refusing(path: Any, *args: Any, **kwargs: Any) -> None:
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr("unbroken.checkpoint.store.SystemNonces", Apart)
    making = os.mkdir
    for before in (None, 10):
        store = unbroken.Store(tmp_path / "run", keep=1)
        for _ in range(2):
            monkeypatch.setattr(os, "mkdir", refusing)
            with pytest.raises(SaveFailed) as failed:
                store.save(20 if before else 10, s(20), wait=True)
            monkeypatch.setattr(os, "mkdir", making)
            assert isinstance(failed.value, OSError) and failed.value.errno == number
            assert store.latest() == before
        store.save(30 if before else 10, s(30 if before else 10), wait=True)
        store.close()
    assert held(tmp_path / "run") == [30] and loaded(tmp_path / "run") == 30


class Quick(StillClock):
    """Pauses take no time."""

    def sleep(self, seconds: float) -> None:
        pass


def trained(tier: MemoryTier, over: Any) -> list[str]:
    """Two saves, the second through `over`; the paths that hold its objects."""
    start(tier, nonces=CountedNonces("a")).save(10)
    repository = Repository.open(over, nonces=CountedNonces("b"))
    trainer = opened(repository, repository.visible()[-1], CountedNonces("c"))
    trainer.save(20)
    repository.collect(Keep(newest=1), writer=WRITER, clock=StillClock())
    return [path for path, _ in tier.snapshot()]


@pytest.mark.parametrize(
    ("kind", "pattern"),
    [
        *product(["transient", "applied", "short"], ["manifests/*", "runs/main/log/*"]),
        # Half of an append is never made whole. That is an error: see test_retry.py.
        *product(["transient", "applied"], ["runs/main/journal/00000001.jsonl"]),
    ],
)
def test_with_a_retry_the_save_has_the_bytes_of_a_clean_one_and_without_the_error_is_seen(
    pattern: str, kind: Any
) -> None:
    clean, failing, bare = MemoryTier(), MemoryTier(), MemoryTier()
    call: Any = "append" if "journal" in pattern else "create"

    def fault() -> Fault:
        return Fault(call=call, kind=kind, pattern=pattern)

    trained(clean, clean)
    trained(failing, RetryTier(FaultTier(failing, [fault()]), clock=Quick()))
    assert failing.snapshot() == clean.snapshot()
    with pytest.raises(Transient):
        trained(bare, FaultTier(bare, [fault()]))
    assert steps(bare) in ([10], [10, 20]), (
        "what was applied though its answer was lost may be there"
    )


@pytest.mark.parametrize("breaking", [("fsync", "packs/", errno.ENOSPC)], indirect=True)
def test_the_training_error_is_the_one_that_surfaces_and_the_save_error_is_attached(
    tmp_path: Path, breaking: Breaking
) -> None:
    with pytest.raises(ZeroDivisionError) as caught, unbroken.Store(tmp_path) as store:
        store.save(10, s(10), wait=True)
        breaking.is_on = True
        store.save(20, s(20))
        _ = 1 / 0
    breaking.is_on = False
    assert any(
        "step 20 was not saved" in note and "No space left" in note
        for note in caught.value.__notes__
    )
    assert isinstance(caught.value.__context__, SaveFailed) and held(tmp_path) == [10]
