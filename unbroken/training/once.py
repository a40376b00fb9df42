"""Save the keys of `run.once` in checkpoints, so that a restart repeats none of its actions.

They are stored in rank 0's own piece `/once`, and only if there are any. They do not affect the
state root, by which runs are compared.
"""

from __future__ import annotations

from collections.abc import Mapping

from unbroken.core.journal.once import OnceKeys
from unbroken.core.journal.records import Piece
from unbroken.core.ports import Buffer
from unbroken.state.tree import Item, flatten, rebuild

POINTER = "/once"


class Once(OnceKeys):
    """The keys that `run.once` has used in the surviving lineage. Kept on rank 0."""

    def pieces(self) -> list[Item]:
        """Return the keys as pieces, or nothing if there are none."""
        return (
            flatten("\n".join(self._keys), POINTER, kind="once", scope="rank", layer="scheduling")
            if self._keys
            else []
        )

    def restore(self, pieces: Mapping[str, tuple[Piece, Buffer]]) -> None:
        """Restore the keys from this rank's pieces."""
        self._keys = (
            dict.fromkeys(rebuild(pieces, POINTER).split("\n")) if POINTER in pieces else {}
        )
