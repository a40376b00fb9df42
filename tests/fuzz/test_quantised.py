"""Fuzz of what `unbroken quantise` leaves: only our errors come out, nothing large is held, and
nothing lossy passes for exact.
"""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.rigs.fuzzing import broken, changed, dumped, fuzz, outcome
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.quantised_run import LOSSY, moved
from tests.rigs.store_run import load
from unbroken.core.codec.digest import text_digest
from unbroken.core.codec.lossy import decode, encode
from unbroken.core.codec.planes import QUANTISED, QUANTISED_DIFFERENCE
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import Loss
from unbroken.store.commits.audit import verify
from unbroken.store.commits.quantise import in_words
from unbroken.store.repository import Repository

GOLDEN = Path(__file__).parents[1] / "golden" / "v4" / "run"
NUM = 16_500


@cache
def folder() -> dict[str, bytes]:
    return {
        path.relative_to(GOLDEN).as_posix(): path.read_bytes()
        for path in GOLDEN.rglob("*")
        if path.is_file()
    }


@cache
def right() -> dict[int, dict[str, bytes]]:
    repository = Repository.open(tier())
    return {commit.step: load(repository, commit) for commit in repository.visible(lossy=True)}


@cache
def chunk() -> tuple[int, bytes, bytes]:
    """Bytes in memory, base, and the chunk as it is stored."""
    data = np.random.default_rng(3).normal(0, 0.02, 1000).astype("<f4")
    base = (data + np.float32(1e-3)).tobytes()
    return len(base), base, encode(data.tobytes(), "float32", "int4", "difference", base).data


def tier(**changes: bytes) -> MemoryTier:
    return MemoryTier(tuple(sorted({**folder(), **changes}.items())))


def use(there: MemoryTier, *, must_be_right: bool) -> None:
    """What a reader does; where no digest was forged, what is read is what was written, and an
    exact one is what was saved.
    """

    def read() -> None:
        repository = Repository.open(there)
        for commit in repository.visible(lossy=True):
            if isinstance(commit.loss, Loss):
                in_words(commit.loss)
            found = outcome(lambda commit=commit: load(repository, commit), UnbrokenError)  # type: ignore[misc]
            if must_be_right and not isinstance(found, BaseException):
                assert found == right()[commit.step], (
                    f"step {commit.step} was read with wrong bytes"
                )
        for commit in repository.visible():
            found = outcome(lambda commit=commit: load(repository, commit), UnbrokenError)  # type: ignore[misc]
            if not isinstance(found, BaseException):
                exact = {part.piece.pointer: bytes(part.data) for part in moved(commit.step, NUM)}
                assert all(found.get(pointer) in (None, exact[pointer]) for pointer in LOSSY), (
                    f"step {commit.step} passes for exact"
                )

    outcome(read, UnbrokenError)
    outcome(lambda: verify(there, "main"), UnbrokenError)


@pytest.mark.long
@fuzz(40)
@given(st.data())
def test_I3_a_broken_file_is_an_error_and_never_other_numbers(data: st.DataObject) -> None:
    path = data.draw(st.sampled_from(sorted(folder())))
    use(tier(**{path: data.draw(broken(folder()[path]))}), must_be_right=True)


@pytest.mark.long
@fuzz(40)
@given(st.data())
def test_I3_a_forged_log_entry_hides_no_loss(data: st.DataObject) -> None:
    paths = [path for path in folder() if "/log/" in path and b'"quantised"' in folder()[path]]
    path = data.draw(st.sampled_from(sorted(paths)))
    body = dumped(data.draw(changed(json.loads(folder()[path])["body"])))
    if data.draw(st.booleans()):
        body = body.replace(
            b'"kind":"quantised"',
            data.draw(
                st.sampled_from([b'"kind":"full"', b'"kind":"incremental"', b'"kind":"sharded"'])
            ),
        )
    checksum = text_digest("unbroken/log", "4", "4", body)
    raw = b'{"magic":"unbroken/log","format":4,"min_reader":4,"checksum":"%s","body":%s}' % (
        checksum.encode(),
        body,
    )
    use(tier(**{path: raw}), must_be_right=False)


@fuzz(300)
@given(st.data())
def test_I3_a_broken_chunk_is_refused_or_gives_as_many_bytes(data: st.DataObject) -> None:
    size, base, stored = chunk()
    stored = data.draw(broken(stored))
    codec = data.draw(st.sampled_from([QUANTISED, QUANTISED_DIFFERENCE]))
    claimed = data.draw(st.sampled_from([size, size, size - 4, 4 << 20, 1 << 40]))
    found = outcome(
        lambda: decode(codec, stored, claimed, base if codec == QUANTISED_DIFFERENCE else None),
        ValueError,
    )
    assert isinstance(found, ValueError) or len(found) == claimed
