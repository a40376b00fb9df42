"""Read one of unbroken's own checkpoints as an import source, as for `start_from="runs/a@500"`.

A Store's state is returned as it was saved. A run's is converted to torch's state dicts.
`open_source` in `foreign.py` describes the arguments `lossy`, `lazy` and `below`.
"""

from __future__ import annotations

import os
from functools import partial
from typing import Any, NamedTuple

import torch

from unbroken.checkpoint import reader
from unbroken.checkpoint.dcp_state import is_dcp
from unbroken.checkpoint.dcp_tree import DcpTree
from unbroken.checkpoint.importing.deferred import DeferredTensor
from unbroken.checkpoint.reference import chosen
from unbroken.core.errors import Damaged, ForeignFolder, NoCheckpoint
from unbroken.core.journal.records import CommitEntry, Loss, Piece
from unbroken.core.last_writes import await_last_writes
from unbroken.core.tensors.boxes import Box
from unbroken.state import portable, tensors
from unbroken.state.rebuild import raw
from unbroken.state.select import assemble
from unbroken.state.structured import CLASS_KEY
from unbroken.store import paths
from unbroken.store.commits.quantise import in_words
from unbroken.store.copies.archived import repository_with_step
from unbroken.store.heads import locate
from unbroken.store.logs.log import is_exact
from unbroken.store.packs.layout import is_large
from unbroken.store.repository import Repository, naming
from unbroken.store.tiers.disk import DiskTier


class Own(NamedTuple):
    """The state of one of unbroken's own checkpoints.

    `lost` describes its quantisation error. `is_newest` means that the source names no step.
    """

    state: Any
    step: int
    root: str
    notes: list[str]
    lost: str
    is_newest: bool


def read_own(
    source: str,
    step: int | None,
    *,
    lossy: bool = False,
    lazy: bool = False,
    below: int | None = None,
) -> Own | None:
    """Read DIR, DIR@STEP or DIR@LINEAGE:STEP, or return None if the source is not an unbroken
    folder.

    See `open_source`.

    Raises ValueError if two steps are given, and otherwise the errors of
    `unbroken.open(...).load()`.
    """
    directory, lineage, named = (
        chosen(source) if "@" in os.path.basename(source) else (*locate(source), None)
    )
    if not os.path.isdir(directory) or not os.path.lexists(os.path.join(directory, paths.RUN)):
        return None
    if step is not None and named is not None and step != named:
        raise ValueError(
            f"{source}: names step {named}, and step {step} is asked for: give one of them"
        )
    wanted = step if named is None else named
    await_last_writes()
    tier = DiskTier(directory)
    with naming(tier.root):
        try:
            repository = Repository.open(tier, lineage)
        except ForeignFolder:
            return None
        return read_run(repository, wanted, lossy=lossy, lazy=lazy, below=below)


def read_run(
    repository: Repository,
    wanted: int | None,
    *,
    lossy: bool = False,
    lazy: bool = False,
    below: int | None = None,
) -> Own:
    """Like `read_own`, for an open run in any storage.

    `wanted` is the step, or None for the newest.
    """
    repository = repository_with_step(repository, wanted)
    use = partial(_open_lazily if lazy else _read_whole, repository)
    found = reader.find(repository, wanted, use, lossy=lossy, below=below)
    (pieces, built), commit = found.value, found.commit
    if not pieces:
        raise NoCheckpoint("its newest checkpoint is empty")
    parts, notes = (
        portable.state_dicts(pieces, built)
        if "/model/parameters" in pieces
        else (assemble(pieces, built), [])
    )
    notes += [f"passed over: {bad}" for bad in found.passed_over]
    lost = in_words(commit.loss) if isinstance(commit.loss, Loss) and not is_exact(commit) else ""
    return Own(parts, commit.step, commit.state_root, notes, lost, wanted is None)


def _read_whole(
    repository: Repository, commit: CommitEntry
) -> tuple[reader.Pieces, dict[str, torch.Tensor]]:
    return reader.read_commit(repository, commit, portable.is_needed), {}


def _open_lazily(
    repository: Repository, commit: CommitEntry
) -> tuple[reader.Pieces, dict[str, torch.Tensor]]:
    """Return the pieces, and deferred tensors for the large ones, whose pieces have no bytes."""
    state = reader.open_checked(repository, commit)
    tree = DcpTree(state) if is_dcp(state) else None
    # Maps each pointer in the result to the stored one. They differ only for DCP's flat names.
    stored_as = (
        {at: at for at, stored in state.pieces.items() if portable.is_needed(stored)}
        if tree is None
        else tree.stored_as
    )
    # The inner tensors of a structured value, such as a sparse tensor, are not deferred.
    structures = tuple(
        at.removesuffix(CLASS_KEY) for at in state.pieces if at.endswith(f"/{CLASS_KEY}")
    )

    def read(piece: Piece, box: Box) -> torch.Tensor:
        ((_, data),) = (
            state.read([piece.pointer])
            if box.shape == piece.shape
            else state.read_boxes({piece.pointer: box})
        )
        try:
            return tensors.read(piece.dtype, box.shape, raw(data), adopt=True)
        except ValueError as error:
            raise Damaged(piece.pointer, str(error)) from error

    built: dict[str, torch.Tensor] = {}
    pieces: reader.Pieces = {}
    for at, name in stored_as.items():
        piece = state.pieces[name].piece
        if (
            piece.dtype in tensors.DTYPES
            and is_large(state.pieces[name].size_bytes)
            and not name.startswith(structures)
        ):
            built[at] = DeferredTensor(
                piece.shape, tensors.DTYPES[piece.dtype], partial(read, piece)
            )
            pieces[at] = piece, b""
    if tree is not None:
        return pieces | {at: tree[at] for at in tree if at not in built}, built
    small = [
        *state.read(at for at in stored_as if at not in built),
        *state.read_rank(0, lambda piece: piece.kind == "per_rank"),
    ]
    return pieces | {stored.piece.pointer: (stored.piece, data) for stored, data in small}, built
