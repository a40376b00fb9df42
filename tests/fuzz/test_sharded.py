"""Fuzz of a state that several nodes have written: only our errors come out, nothing large is held,
no byte is wrong.
"""

from __future__ import annotations

import json
from functools import cache
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.rigs.fuzzing import broken, changed, dumped, fuzz, outcome
from tests.rigs.memory_tier import MemoryTier
from tests.rigs.store_run import with_objects
from tests.rigs.writing_nodes import bytes_of, contents, golden_state
from unbroken.checkpoint import dcp_state
from unbroken.checkpoint.dcp_state import DcpState, decode_index
from unbroken.checkpoint.dcp_tree import DcpTree
from unbroken.core.codec.digest import digest
from unbroken.core.errors import UnbrokenError
from unbroken.core.journal.records import ManifestRef
from unbroken.store.packs.stored_state import StoredState
from unbroken.store.repository import Repository
from unbroken.store.sealed import seal

pytestmark = pytest.mark.long


GOLDEN = Path(__file__).parents[1] / "golden"


@cache
def folder(version: str = "v3") -> dict[str, bytes]:
    run = GOLDEN / version / "run"
    return {
        path.relative_to(run).as_posix(): path.read_bytes()
        for path in run.rglob("*")
        if path.is_file()
    }


def states(files: dict[str, bytes]) -> dict[int, dict[str, bytes]]:
    """Every checkpoint that can be read, by step."""
    found: dict[int, dict[str, bytes]] = {}

    def read() -> None:
        repository = Repository.open(MemoryTier(tuple(sorted(files.items()))))
        for commit in repository.visible():
            outcome(lambda commit=commit: DcpState.open(repository.tier, commit), UnbrokenError)  # type: ignore[misc]
            state = outcome(
                lambda commit=commit: dict(DcpTree(StoredState(repository.tier, commit))),
                UnbrokenError,
            )  # type: ignore[misc]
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
def test_I3_a_forged_index_is_an_error_or_leads_to_bytes_that_are_there(
    data: st.DataObject,
) -> None:
    tier = MemoryTier(tuple(folder().items()))
    index = StoredState(tier, Repository.open(tier).visible()[0]).get(dcp_state.INDEX)
    forged = dumped(data.draw(changed(json.loads(bytes(index)))))
    with patch.object(
        dcp_state, "decode_index", lambda raw, path, step: decode_index(forged, path, step)
    ):
        found: Any = states(folder())
    there = max(len(value) for state in right().values() for value in state.values())
    assert all(len(value) <= 2 * there for state in found.values() for value in state.values())


@fuzz(100)
@given(st.data())
def test_I3_a_forged_format_7_index_is_an_error_or_gives_the_right_bytes(
    data: st.DataObject,
) -> None:
    tier = MemoryTier(tuple(folder("v7").items()))
    commit = Repository.open(tier).visible()[0]
    path = commit.manifests[-1].path
    body = json.loads(tier.read(path))["body"]
    field = data.draw(st.sampled_from(sorted(body["index"])))
    body["index"][field] = data.draw(changed(body["index"][field]))
    raw = seal("manifest", msgspec.Raw(dumped(body)))  # type: ignore[arg-type]
    commit = replace(
        commit,
        manifests=(
            *commit.manifests[:-1],
            ManifestRef(path=path, digest=digest(raw), size_bytes=len(raw)),
        ),
    )
    found = outcome(lambda: contents(with_objects(tier, {path: raw}), commit), UnbrokenError)
    assert isinstance(found, UnbrokenError) or found == bytes_of(golden_state(commit.step))
