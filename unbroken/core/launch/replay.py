"""Messages between `unbroken materialize` and the training processes that it starts.

That command recomputes a step that has no checkpoint. Its request travels in an environment
variable, because the user's script runs unmodified.
"""

from __future__ import annotations

import msgspec
from msgspec import Struct

from unbroken.core.journal.records import Count
from unbroken.core.ports import environment

REPLAY = "UNBROKEN_REPLAY"
"""The environment variable that requests a replay."""


class Replay(Struct, frozen=True, kw_only=True):
    """A request to recompute `step` of lineage `source` in `lineage`.

    A divergence is written to the file `report`.
    """

    directory: str
    source: str
    lineage: str
    step: Count
    report: str


class Parted(Struct, frozen=True, kw_only=True):
    """The first step at which a replay differs from the record, with both values.

    `differences` lists changes in the environment.
    """

    step: Count
    what: str
    recorded: str
    replayed: str
    differences: tuple[str, ...] = ()

    def __str__(self) -> str:
        return f"step {self.step}: the {self.what} is {self.replayed}, recorded is {self.recorded}"


def replay_in_force() -> Replay | None:
    """Return this process's replay request, or None.

    Raise ValueError if the variable is malformed.
    """
    text = environment(REPLAY)
    if not text:
        return None
    try:
        return msgspec.json.decode(text, type=Replay)
    except msgspec.MsgspecError as error:
        raise ValueError(
            f"{REPLAY} is {text[:80]!r}, which `unbroken materialize` has not written ({error}): "
            "unset it"
        ) from None
