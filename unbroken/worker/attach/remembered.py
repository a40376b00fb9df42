"""Remember, across the restarts of a run, what the script's start-up code chooses anew each time:
log folders and the ids of trackers.
"""

from __future__ import annotations

import json
import os
from collections import Counter
from pathlib import Path
from typing import Any

from unbroken.core.codec.digest import text_digest
from unbroken.core.launch.trial import trial_in_force
from unbroken.core.ports import environment
from unbroken.store.tiers.choose import local_folder
from unbroken.worker.attach.trainings import Training, is_resumed, nearest_training

FOLDER = ".trackers"
"""In the run folder of the command's first training.

Deleting the run therefore also starts new logs.
"""

_times_asked: Counter[tuple[int, str]] = Counter()


class Choice:
    """One choice of the script.

    The n-th with a given name in a training is the same choice at each start.

    Attributes:
        earlier: The value that an earlier start of the run has kept, or None.
    """

    def __init__(self, training: Training, name: str) -> None:
        _times_asked[training.number, name] += 1
        key = text_digest(str(training.number), name, str(_times_asked[training.number, name]))[:32]
        self._path = Path(local_folder(training.attachment.directory, FOLDER), FOLDER, key)
        is_kept = self._path.exists() and is_resumed(training.directory)
        self.earlier: Any = json.loads(self._path.read_bytes()) if is_kept else None

    def keep(self, value: Any) -> None:
        """Store a JSON value for later starts."""
        self._path.parent.mkdir(parents=True, exist_ok=True)
        partial = self._path.with_suffix(f".{os.getpid()}")
        partial.write_text(json.dumps(value))
        partial.replace(self._path)


def choice(*names: object) -> Choice | None:
    """Return the next choice with these names, or None unless this process is attached.

    `unbroken check` remembers nothing.
    """
    training = nearest_training()
    if training is None or trial_in_force() is not None:
        return None
    return Choice(training, repr(names))


def own_rank() -> int:
    """Return this process's rank, also before it has joined a process group."""
    return int(environment("RANK") or environment("LOCAL_RANK") or 0)
