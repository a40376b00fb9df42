"""Ensure that only `unbroken materialize` opens the lineage of a replay."""

from __future__ import annotations

import os

from unbroken.core.errors import Refused
from unbroken.core.ports import Tier
from unbroken.core.replay import Replay
from unbroken.store.logs.log import Log, replay_of


def require_place(tier: Tier, directory: str, lineage: str, replay: Replay | None) -> None:
    """Raise Refused if a replay opens another folder, or ordinary training opens a replay's lineage. Reads the lineage's log."""
    if replay is not None and os.path.realpath(directory) != os.path.realpath(replay.directory):
        raise Refused(
            f"this process makes step {replay.step} of {replay.directory} again, but opens a Run in {directory}, which it would train on: "
            "give `unbroken materialize` the script and the arguments of that run"
        )
    step = replay_of(Log.open(tier, lineage).state)
    if replay is None and step is not None:
        raise Refused(
            f"lineage {lineage!r} holds step {step} as a recomputation and cannot be trained: "
            f"`unbroken branch {directory} {step} NAME --lineage {lineage}` creates a branch that can"
        )
