"""Record in a run's settings how its loop was found, so that a newer release can resume the run.

Releases have added ways of finding a loop and its objects, and a run must resume with the search
that created it. For example, a script may have two loops, of which an older release recognised
only the second. The script's first run folder then belongs to the second loop, so a newer release
must pass over the first loop too. `opening` checks this.
"""

from __future__ import annotations

import enum


class LoopFeature(enum.Enum):
    """One way of finding a loop. Each value is a stored key of the run's settings."""

    WIDE_SEARCH = "search"
    """The model or the optimizer was found only inside other objects."""
    INDIRECT_LOOPS = "found"
    """The loop trains through a callback or a hook of the backward pass."""
    MEGATRON_CORE = "engine"
    """Megatron-Core is treated as a library, and not as a part of the user's project."""
    HELD_ENGINES = "held_engines"
    """A DeepSpeed engine is a submodule of another module."""
    ENDLESS_LOADERS = "endless_loaders"
    """A library's loader that begins each epoch by itself is replayed as one iterator."""

    @property
    def setting(self) -> dict[str, str]:
        """The entry in the settings of a run that uses this feature."""
        return {self.value: _STORED_VALUES[self]}


_STORED_VALUES = {
    LoopFeature.WIDE_SEARCH: "wide",
    LoopFeature.INDIRECT_LOOPS: "indirectly",
    LoopFeature.MEGATRON_CORE: "megatron",
    LoopFeature.HELD_ENGINES: "in modules",
    LoopFeature.ENDLESS_LOADERS: "replayed",
}
