"""The epoch in which a new run begins, if `ckpt_path` is one of Lightning's own checkpoints.

From a checkpoint of batch 40, Lightning counts on from 40. Its loader begins with its first batch
all the same, unless it has a state in the checkpoint. The run reads what the plain script would, so
a restart at batch 50 skips only 10 batches. It has to do without the checkpoint, which may be gone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from unbroken.state.packing import decode, encode


class AdoptedEpoch:
    """What the loader's position in that epoch counts from. In later epochs, it holds nothing.

    Attributes:
        uncounted: The batches that Lightning had counted when the loader began.
    """

    def __init__(self, trainer: Any) -> None:
        self._fit = trainer.fit_loop
        self.uncounted = 0
        self._loader_states: bytes | None = b""
        """What the loader has got from the checkpoint, or None if that is no plain data."""
        self._has_begun = False

    def note_loader_states(self) -> None:
        """Call before Lightning gives a new loader the checkpoint's state."""
        if self._fit.restarting and (states := self._fit._combined_loader_states_to_load):
            self._loader_states = encode(list(states))

    def begin_epoch(self) -> None:
        """Call when an epoch begins, unless it is the restored one."""
        if self._has_begun:
            self._loader_states = b""
        self._has_begun = True
        # Without its state, the loader has to pass Lightning's batches too.
        counted = int(self._fit.epoch_loop.batch_progress.current.ready)
        self.uncounted = 0 if self._loader_states is None else counted

    def load_loader_states(self) -> None:
        """Call right before the `iter()` of the restored epoch."""
        if self._loader_states:
            self._fit._combined_loader._load_state_dicts(decode(self._loader_states))

    def state(self) -> dict[str, Any]:
        """Return the entries of the rank's state."""
        is_adopted = self.uncounted or self._loader_states
        return {"adopted": [self.uncounted, self._loader_states or b""]} if is_adopted else {}

    def restore(self, saved: Mapping[str, Any]) -> None:
        self.uncounted, self._loader_states = saved.get("adopted", (0, b""))
        self._has_begun = True
