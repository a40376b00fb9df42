"""Find the programs that an attached script has left running, as with `python train.py &`.

A training among them stays protected, so the launcher waits for it. A server may run forever, and
is not waited for.
"""

from __future__ import annotations

import os
from collections.abc import Collection

from unbroken.core.host.os import descendants, in_groups, processes_with

SET_UP_S = 300.0
"""Before the script's first training, how long a background program may take to load a trainer.

After it, how long a program that has loaded a trainer may take to begin its training.
"""

START_S = 30.0
"""The time to load a trainer, for a program that the script has started after its last training."""


class Background:
    """The processes of one start of a command, apart from the command itself.

    Args:
        mark: The entry ("NAME=value") that all of them have in their environment.
    """

    def __init__(self, mark: str) -> None:
        self._mark = mark
        self._drivers: set[int] = set()
        """The subshells and drivers that have started a training, and may start the next."""
        # The processes that were running already when the last training ended.
        self._bystanders: set[int] = set()
        self._has_trained = False

    def training_ended(self, placeholder: int, group: int) -> None:
        """Note that a training program has ended. Call while its parent still waits for it."""
        running = self._running(group)
        self._drivers |= {pid for pid in running if placeholder in descendants(pid)}
        self._bystanders = running
        self._has_trained = True

    def may_train(
        self, group: int, ours: Collection[int], waited_s: float, *, has_set_up: bool
    ) -> bool:
        """Return True if a process is left that may yet start a training.

        That is one that has loaded a trainer, one that has started a training before, or one that
        is new since the last training. SET_UP_S and START_S limit the wait for the first and last.

        Args:
            group: The command's process group.
            ours: The pids of the launcher's helpers, which do not count.
            waited_s: The time since the script, or the last training after it, has ended.
            has_set_up: A running program has loaded a trainer. An evaluation may do that too.
        """
        if has_set_up and (waited_s < SET_UP_S or not self._has_trained):
            return True
        running = self._running(group).difference(ours)
        is_early = waited_s < (START_S if self._has_trained else SET_UP_S)
        return (is_early and not running <= self._bystanders) or not running.isdisjoint(
            self._drivers
        )

    def _running(self, group: int) -> set[int]:
        """Return the processes that have the mark or are in the command's `group`.

        Neither is enough: a process may have left the group, or be in `exec` without variables.
        """
        found = set()
        for pid, fd in processes_with(self._mark):
            os.close(fd)
            found.add(pid)
        return found | in_groups({group})
