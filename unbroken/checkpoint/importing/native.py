"""Read an unbroken checkpoint as an import source: a Store's state as saved, or a run's with torch's names and numbering."""

from __future__ import annotations

import os
from typing import Any

from unbroken.checkpoint import reader
from unbroken.checkpoint.reference import parse_place
from unbroken.core.errors import ForeignFolder, NoCheckpoint
from unbroken.core.records import CommitEntry, Loss, StoredPiece
from unbroken.state import portable
from unbroken.state.select import assemble
from unbroken.store import paths
from unbroken.store.commits.quantise import in_words
from unbroken.store.logs.log import is_exact
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.disk import DiskTier

Own = tuple[Any, int, str, list[str], str]
"""The state, its step, its root, notes, and a description of its quantisation error."""


def read_own(source: str, step: int | None, *, lossy: bool = False) -> Own | None:
    """What a folder of unbroken, DIR or DIR@STEP or DIR@LINEAGE:STEP, holds; None where the source is no such folder.

    `lossy`: a quantised checkpoint may be taken.

    NoCheckpoint, Damaged, NewerFormat as `unbroken.open(...).load()`; ValueError for two steps.
    """
    directory, lineage, named = parse_place(source) if "@" in os.path.basename(source) else (source, paths.MAIN, None)
    if not os.path.isdir(directory) or not os.path.lexists(os.path.join(directory, paths.RUN)):
        return None
    if step is not None and named is not None and step != named:
        raise ValueError(f"{source}: names step {named}, and step {step} is asked for: give one of them")
    wanted = step if named is None else named
    tier = DiskTier(directory)
    with naming(tier.root):
        try:
            repository = Repository.open(tier, lineage)
        except ForeignFolder:
            return None
        return _read(repository, wanted, lossy)


def _read(repository: Repository, step: int | None, lossy: bool) -> Own:
    def wanted(stored: StoredPiece) -> bool:
        return reader.logical(stored) or stored.piece.pointer.endswith(portable.NAMES)

    def use(commit: CommitEntry) -> reader.Pieces:
        return reader.read_commit(repository, commit, wanted)

    found = reader.find(repository, step, use, lossy=lossy)
    if not found.value:
        raise NoCheckpoint("its newest checkpoint is empty")
    is_run = "/model/parameters" in found.value
    parts, notes = portable.state_dicts(found.value) if is_run else (assemble(found.value), [])
    notes += [f"passed over: {bad}" for bad in found.passed_over]
    loss = found.commit.loss
    lost = in_words(loss) if isinstance(loss, Loss) and not is_exact(found.commit) else ""
    return parts, found.commit.step, found.commit.state_root, notes, lost
