"""Remember hardware errors, so that later samples of the node still show them.

The kernel log and NVML report each error only once.
"""

from __future__ import annotations

from unbroken.health.records import Event, fold


class RecentEvents:
    """Keeps events for `since_s` seconds.

    Repetitions within a minute share an entry, so a storm takes bounded memory.
    """

    def __init__(self, since_s: float) -> None:
        self._since_s = since_s
        self._entries: dict[tuple[object, int], tuple[float, Event]] = {}

    def add(self, time_s: float, event: Event) -> None:
        """Add an event that is not older than the previous one."""
        key = event.key, int(time_s // 60)
        if key in self._entries:
            (event,) = fold([self._entries[key][1], event])
        self._entries[key] = time_s, event

    def at(self, now_s: float) -> list[Event]:
        """Forget what has expired, and return the rest."""
        self._entries = {
            key: entry for key, entry in self._entries.items() if entry[0] >= now_s - self._since_s
        }
        return fold(event for _, event in self._entries.values())
