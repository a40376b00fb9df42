"""A start beside a copy that says nothing: how long it waits, what it says meanwhile, and what it
never takes for an answer.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.rigs.store_run import start
from unbroken.agent.folder import RunFolder
from unbroken.core.errors import NoCheckpoint
from unbroken.core.ports import SystemClock, SystemNonces
from unbroken.store.copies import fetch
from unbroken.store.copies.fetch import PROBE_S, restore_from_copy
from unbroken.store.tiers.choose import tier_at
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.long


pytest.importorskip("obstore", reason="obstore is not installed: pip install 'unbroken[object]'")

URL = "s3://bucket/run"


@pytest.fixture
def folder(tmp_path: Path) -> RunFolder:
    return RunFolder(str(tmp_path / "run"), SystemClock(), SystemNonces())


@pytest.fixture(params=["refuses", "is silent"])
def dead(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A server that takes no connections, or takes them and never says a word."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{listener.getsockname()[1]}")
        for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
            monkeypatch.setenv(name, "nobody")
        monkeypatch.delenv("AWS_PROFILE", raising=False)
        if request.param == "refuses":
            listener.close()
        yield


def test_a_start_that_has_a_checkpoint_waits_only_shortly_for_a_dead_copy_and_says_so(
    folder: RunFolder, dead: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    start(DiskTier(folder.directory)).save(3)
    said: list[str] = []
    limits: list[float] = []
    monkeypatch.setattr(
        fetch, "tier_at", lambda url, *given: limits.extend(given) or tier_at(url, *given)
    )
    found = restore_from_copy(folder, URL, said.append)
    assert max(limits) <= PROBE_S
    assert said == [f"waiting for an answer from the copy in {URL}"]
    (note,) = found.notes
    assert note.startswith(f"the copy in {URL} could not be checked, step 3 is here: ")


def test_I10_without_a_checkpoint_a_dead_copy_is_waited_for_and_is_no_reason_for_a_fresh_start(
    folder: RunFolder, dead: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[tuple[float, ...]] = []

    def impatient(url: str, *limits: float):  # type: ignore[no-untyped-def]
        if url == URL:
            asked.append(limits)
        return tier_at(url, 0, 1.0)

    monkeypatch.setattr(fetch, "tier_at", impatient)
    with pytest.raises(
        NoCheckpoint,
        match="no usable checkpoint here, and the copy in s3://bucket/run cannot be used",
    ):
        restore_from_copy(folder, URL, lambda text: None)
    assert asked == [(fetch.RETRY_S,)], "with the patience of any other call"
    assert not Path(folder.directory).exists()
