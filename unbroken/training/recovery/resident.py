"""Restore into the large tensors that a process already has, and skip those that already hold the
step.

A *survivor*, a worker that outlives a failure under `--survivors stay`, has the tensors that it
trained with. A hot standby loads each new checkpoint into its own tensors while it waits. Either
way the live state is hashed afterwards, like any restored state (I3).
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from msgspec import structs

from unbroken.core.errors import Damaged
from unbroken.core.journal.records import CommitEntry, Piece
from unbroken.core.ports import Buffer, Tier
from unbroken.core.protocol.messages import Plan
from unbroken.snapshot.slots import LARGE_BYTES, Hashes, checksum
from unbroken.state import tensors
from unbroken.state.per_rank import read_record
from unbroken.state.rebuild import raw
from unbroken.state.training_state import TrainingState
from unbroken.state.tree import Item
from unbroken.store.packs.stored_state import StoredState
from unbroken.training.recovery.memory import COPIED_FIRST, mismatched
from unbroken.training.recovery.rank_reader import RankReader
from unbroken.training.recovery.sources import InMemory, Loaded

if TYPE_CHECKING:
    import torch


@dataclass
class Resident:
    """The large tensors of one process, by pointer.

    Attributes:
        step: The step that a survivor has reached in `generation`, or -1 in a standby.
        commit: The checkpoint that a standby has loaded, or is loading.
    """

    tensors: dict[str, torch.Tensor]
    step: int = -1
    generation: int = -1
    commit: CommitEntry | None = None
    # The pieces of `commit` that `tensors` holds, each with its stored digest and its hashes.
    _loaded: dict[str, tuple[Piece, str, Hashes]] = field(default_factory=dict)

    @classmethod
    def of(cls, state: TrainingState, step: int = -1, generation: int = -1) -> Resident:
        """Collect the live tensors.

        Those of a sharded or pipelined model are left to the ordinary restore.
        """
        items: Iterable[Item] = (
            () if state.is_sharded or state.is_staged else state.collect({}, {}, {})
        )
        found = {
            item.piece.pointer: item.data.detach()
            for item in items
            if tensors.is_plain(item.data) and _is_large(item.piece)
        }
        return cls(
            {pointer: tensor for pointer, tensor in found.items() if tensor.is_contiguous()},
            step,
            generation,
        )

    @property
    def is_mostly_frozen(self) -> bool:
        """True if at least half of the loaded bytes never change, as with LoRA."""
        frozen_bytes = sum(
            self.tensors[p].nbytes
            for p, (piece, _, _) in self._loaded.items()
            if piece.kind == "frozen"
        )
        return 0 < sum(self.tensors[p].nbytes for p in self._loaded) <= 2 * frozen_bytes

    def keep_unchanged(self, stored: StoredState, commit: CommitEntry) -> list[str]:
        """Switch to `commit` without reading data, and keep the tensors that are equal in it.

        Returns the pointers of the large tensors that have yet to be loaded.
        """
        large = {
            pointer: found for pointer, found in stored.pieces.items() if _is_large(found.piece)
        }
        self._loaded = {
            p: held
            for p, held in self._loaded.items()
            if p in large and (large[p].piece, large[p].digest) == held[:2]
        }
        self.commit = commit
        return [pointer for pointer in large if pointer not in self._loaded]

    def follow(
        self,
        tier: Tier,
        commit: CommitEntry,
        device: torch.device,
        is_cancelled: Callable[[], bool],
    ) -> None:
        """Load the large tensors of a checkpoint that have changed since the last one.

        Raises Damaged if one does not verify.
        """
        stored = StoredState(tier, commit)
        for found, data in stored.read(self.keep_unchanged(stored, commit)):
            piece = found.piece
            if self._fits(piece):
                tensors.fill(self.tensors[piece.pointer], piece.dtype, piece.shape, raw(data))
            else:
                self.tensors[piece.pointer] = tensors.read(
                    piece.dtype, piece.shape, raw(data), device=device
                )
            self._loaded[piece.pointer] = (
                piece,
                found.digest,
                Hashes(known := checksum(data), known),
            )
            if is_cancelled():
                return

    def read(self, reader: RankReader, plan: Plan, memory: InMemory) -> Loaded:
        """Read like `reader`, but from what this process has if it can.

        A standby that has loaded the planned checkpoint reads only the other pieces. A survivor
        reads its own slot in place of the checkpoint. If either finds damage, the ordinary read
        follows.
        """
        with contextlib.suppress(Damaged):
            if self._has_loaded(plan):
                rest = replace(reader, wants=lambda piece: piece.pointer not in self._loaded)
                # The rest is read from the checkpoint, because its digests vouch for the root.
                loaded = rest.read(structs.replace(plan, source="disk"), InMemory())
                # If some state differs between ranks, the standby has the first rank's values.
                if read_record(loaded.pieces.values()) is not None:
                    self._loaded = {}
                    return reader.read(plan, memory)
                loaded.root = plan.state_root
                for pointer, (piece, _, hashes) in self._loaded.items():
                    loaded.pieces[pointer] = (piece, tensors.host_bytes(self.tensors[pointer]))
                    loaded.hashes[pointer] = hashes
                    loaded.bytes_from["standby"] += self.tensors[pointer].nbytes
                return loaded
            # This survivor took the checkpoint's snapshot itself, so its slot can be read instead.
            if plan.source == "disk" and memory.slots and plan.stored_generation == self.generation:
                return reader.read(structs.replace(plan, source="memory"), InMemory(memory.slots))
        return reader.read(plan, memory)

    def restore(self, state: TrainingState, plan: Plan, loaded: Loaded) -> set[str] | None:
        """Load the live objects, and fill only those large tensors that lack the planned step.

        Returns the pointers of the tensors that were verified, or None if one has the wrong hash,
        and an ordinary restore must follow.
        """
        up_to_date = (
            self.tensors
            if plan.step == self.step
            else self._loaded
            if self._has_loaded(plan)
            else {}
        )
        placed: dict[str, tuple[Piece, Buffer]] = {}
        for pointer, (piece, data) in loaded.pieces.items():
            if self._fits(piece) and pointer in loaded.hashes:
                if pointer not in up_to_date:
                    tensors.fill(self.tensors[pointer], piece.dtype, piece.shape, raw(data))
                placed[pointer] = piece, tensors.Placed.of(raw(data), self.tensors[pointer])
        state.restore(loaded.pieces | placed, own_streams=loaded.own)
        items = [item for item in state.collect({}, {}, {}) if item.piece.pointer in placed]
        return None if mismatched(items, loaded.hashes) else {item.piece.pointer for item in items}

    def _has_loaded(self, plan: Plan) -> bool:
        commit = self.commit
        planned = plan.step, plan.stored_generation, plan.state_root
        return (
            commit is not None
            and bool(self._loaded)
            and (commit.step, commit.generation, commit.state_root) == planned
        )

    def _fits(self, piece: Piece) -> bool:
        tensor = self.tensors.get(piece.pointer)
        return tensor is not None and (tensors.name_of(tensor.dtype), tuple(tensor.shape)) == (
            piece.dtype,
            piece.shape,
        )


def _is_large(piece: Piece) -> bool:
    is_float = (
        piece.kind in COPIED_FIRST and piece.dtype in tensors.DTYPES and "float" in piece.dtype
    )
    return is_float and math.prod(piece.shape) * tensors.DTYPES[piece.dtype].itemsize >= LARGE_BYTES
