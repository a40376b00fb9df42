"""Fuzz of a state that several nodes have written: only our errors come out, nothing large is held, no byte is wrong."""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

from hypothesis import given
from hypothesis import strategies as st

from tests.rigs.fuzzing import broken, changed, dumped, fuzz, outcome
from unbroken.checkpoint import dcp_state
from unbroken.checkpoint.dcp_state import DcpState, decode_index
from unbroken.checkpoint.dcp_tree import DcpTree
from unbroken.core.errors import UnbrokenError
from unbroken.core.ports import Buffer
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository
from unbroken.store.tiers.memory import MemoryTier

GOLDEN = Path(__file__).parents[1] / "golden" / "v3" / "run"


@cache
def folder() -> dict[str, bytes]:
    return {path.relative_to(GOLDEN).as_posix(): path.read_bytes() for path in GOLDEN.rglob("*") if path.is_file()}


def states(files: dict[str, bytes]) -> dict[int, dict[str, bytes]]:
    """Every checkpoint that can be read, by step."""
    found: dict[int, dict[str, bytes]] = {}

    def read() -> None:
        repository = Repository.open(MemoryTier(tuple(sorted(files.items()))))
        for commit in repository.visible():
            outcome(lambda commit=commit: DcpState.open(repository.tier, commit), UnbrokenError)  # type: ignore[misc]
            state = outcome(lambda commit=commit: dict(DcpTree(StoredState(repository.tier, commit))), UnbrokenError)  # type: ignore[misc]
            if not isinstance(state, UnbrokenError):
                found[commit.step] = {pointer: bytes(data) for pointer, (_, data) in state.items()}

    outcome(read, UnbrokenError)
    return found


@cache
def right() -> dict[int, dict[str, bytes]]:
    return states(folder())


@fuzz(60)
@given(st.data())
def test_I3_a_broken_file_is_an_error_and_never_other_bytes(data: st.DataObject) -> None:
    assert len(right()) == 2
    path = data.draw(st.sampled_from(sorted(path for path in folder() if folder()[path])))
    found = states({**folder(), path: data.draw(broken(folder()[path]))})
    assert found.items() <= right().items()


@fuzz(100)
@given(st.data())
def test_I3_a_forged_index_is_an_error_or_leads_to_bytes_that_are_there(data: st.DataObject) -> None:
    def forged(raw: Buffer, path: str, step: int) -> Any:
        return decode_index(dumped(data.draw(changed(json.loads(bytes(raw))))), path, step)

    with patch.object(dcp_state, "decode_index", forged):
        found: Any = states(folder())
    there = max(len(value) for state in right().values() for value in state.values())
    assert all(len(value) <= 2 * there for state in found.values() for value in state.values())
