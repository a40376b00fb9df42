"""What `Store` does differently for a JAX pytree: how it flattens and restores it, and how several
processes save it together.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import jax

from unbroken.checkpoint import reader
from unbroken.checkpoint.node_state import NodeState
from unbroken.checkpoint.node_writer import NodeWriter
from unbroken.checkpoint.protocol import Holdings, Receipt, Ticket
from unbroken.checkpoint.writer import CheckpointWriter
from unbroken.core.codec import metrics
from unbroken.core.codec.metrics import Value
from unbroken.core.errors import CheckpointWarning, Damaged, Refused
from unbroken.core.journal.events import METRICS
from unbroken.core.journal.records import CommitEntry, ManifestRef
from unbroken.core.ports import Tier
from unbroken.core.tensors.ownership import Region
from unbroken.integrations.jax.flatten import Item, flatten, spell, write_item
from unbroken.integrations.jax.processes import Processes
from unbroken.integrations.jax.restore import restore, sharding_of
from unbroken.store.packs.manifests import load_written
from unbroken.store.packs.shard_reader import ShardReader
from unbroken.store.repository import Part, Repository

_MAX_NAMED = 8


def spans_processes(arrays: Sequence[Any]) -> bool:
    """Return True if an array has shards in another process."""
    return jax.process_count() > 1 and any(
        one is not None and not one.is_fully_addressable for one in map(sharding_of, arrays)
    )


class Pytrees:
    """Saves and loads the pytrees of one Store. Process 0 holds the lease and commits.

    Args:
        tier: The Store's location.
        lineage: Its lineage.
        alone: The state lives in one process, so process 0 saves it without the others.

    Attributes:
        is_leader: This is process 0.
        is_idle: This process has no part in a save.
        processes: The channel of the calling thread.
    """

    write_item = staticmethod(write_item)

    def __init__(self, tier: Tier, lineage: str, *, alone: bool) -> None:
        self.is_leader = jax.process_index() == 0
        self.is_idle = alone and not self.is_leader
        self.processes = Processes(alone=alone)
        self._background = Processes(alone=alone)
        self._tier = tier
        self._has_warned = False
        self._follower = NodeWriter(tier, lineage)

    def flatten(self, state: Any) -> list[Item]:
        """Return the pieces that this process stores.

        Warns once if a value that only process 0 stores differs in another.
        """

        def differing(found: list[dict[str, bytes]]) -> list[str]:
            return sorted(
                {pointer for other in found for pointer, _ in other.items() ^ found[0].items()}
            )[:_MAX_NAMED]

        compares = self.processes.count > 1 and not self._has_warned
        items, checksums = flatten(state, is_leader=self.is_leader, compares=compares)
        if compares and (
            names := self.processes.decide(
                lambda: checksums, dict[str, bytes], differing, list[str]
            )
        ):
            self._has_warned = True
            text = (
                f"{', '.join(map(spell, names))}: differs between the processes, but all will "
                "restore the value of process 0"
            )
            warnings.warn(
                f"{text}. Put per-process values into an array that is sharded over them",
                CheckpointWarning,
                stacklevel=2,
            )
        return items

    def load(
        self, repository: Repository, commit: CommitEntry, into: Any, *, strict: bool, cast: bool
    ) -> Any:
        """Restore a checkpoint on all processes. If it is damaged for one, all raise Damaged."""

        def require_same(chosen: list[tuple[int, int]]) -> None:
            if len(set(chosen)) > 1:
                raise Refused(
                    "the processes see different checkpoints, of steps "
                    f"{sorted(set(dict(chosen)))}: all need the same folder"
                )

        self.processes.decide(
            lambda: (commit.step, commit.generation), tuple[int, int], require_same, type(None)
        )
        return self.processes.together(
            lambda: restore(reader.open_checked(repository, commit), into, strict=strict, cast=cast)
        )

    def save(
        self,
        saving: CheckpointWriter | None,
        step: int,
        parts: Sequence[Part],
        milestone: bool,
        *,
        base: CommitEntry | None,
        loaded_root: str,
        logged: Mapping[str, Value],
        stays: Callable[[], bool],
    ) -> None:
        """Write and commit a checkpoint, as `CheckpointWriter.save` does, on the background threads
        of all processes.

        Args:
            saving: The writer that commits. It is None except on process 0.
            base, loaded_root: The checkpoint that the state descends from, and its state root.
            logged: The metrics to journal with the step.
            stays: Returns True while the bytes of `parts` are intact.
        """
        processes = self._background
        state = NodeState(parts, {processes.index: ()})

        def plan(holdings: list[Holdings]) -> Ticket:
            assert saving is not None
            self._before_save(saving, step)
            journal = saving.prepare(step, base, loaded_root, processes.count)
            journal.add([METRICS.record(step, metrics.encode(logged))] if logged else [])
            return saving.committer.plan(
                journal.generation,
                step,
                holdings,
                milestone=milestone,
                full_every=saving.full_every,
            )

        def commit(receipts: list[Receipt]) -> None:
            assert saving is not None
            saving.commit(ticket, receipts)

        try:
            ticket = processes.decide(state.holdings, Holdings, plan, Ticket)
            writer = self._follower if saving is None else saving.node
            processes.decide(
                partial(self._write, writer, ticket, state, stays), Receipt, commit, type(None)
            )
        except BaseException:
            # The journal's content is now unknown, so the next save must not continue it.
            if saving is not None:
                saving.give_up()
            raise

    def _before_save(self, saving: CheckpointWriter, step: int) -> None:
        """Called on process 0 before a save is planned."""

    def _write(
        self, writer: NodeWriter, ticket: Ticket, state: NodeState, stays: Callable[[], bool]
    ) -> Receipt:
        """Write this process's share.

        To hash the leaves that span processes, it reads the others' bytes from storage.
        """
        manifests: list[ManifestRef] = []
        storage = ShardReader(
            self._tier, lambda node: load_written(self._tier, manifests[node], f"process {node}")
        )

        def announce(manifest: ManifestRef) -> None:
            manifests.extend(
                self._background.decide(lambda: manifest, ManifestRef, list, list[ManifestRef])
            )

        def fetch(node: int, regions: Sequence[Region]) -> bytes | None:
            try:
                return b"".join(storage.read_regions(node, regions))
            except Damaged:
                # A shared file system may show the files late; the committer then hashes these
                # leaves.
                return None

        return writer.write(
            ticket, self._background.index, state, fetch=fetch, announce=announce, is_intact=stays
        )
