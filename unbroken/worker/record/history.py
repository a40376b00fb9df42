"""What the earlier starts of a job have recorded.

A restart asks it, for example, which files the first start has read: `history.entries(Input)`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar

from unbroken.worker.record.entries import Closed, Entry, Line, Opened, Started

E = TypeVar("E", bound=Entry)


class History:
    """The lines of the rounds before this one, oldest first, since the launch that created the run.

    A *round* is one start of the workers, and a *line* one entry with its round and its rank.

    Args:
        lines: The stored lines, in any order of rounds. A line may appear twice.
        launch: The id of this launch.
        round_: The id of this start of the workers, whose own lines are left out.
    """

    def __init__(self, lines: Iterable[Line], launch: str, round_: str) -> None:
        self.launch = launch
        lines = [line for line in lines if line.round != round_]
        self._starts = {line.round: line.entry for line in lines if isinstance(line.entry, Started)}
        self.lines = [line for line in lines if line.round in self._starts]
        self.lines.sort(key=self._order)

        creations = [
            line
            for line in self.lines
            if isinstance(line.entry, Opened) and _creates_run(line.entry)
        ]
        if creations:
            launches = [self.launch_of(line) for line in self.lines]
            del self.lines[: launches.index(self.launch_of(creations[-1]))]

    def _order(self, line: Line) -> tuple[bool, float]:
        started = self._starts[line.round]
        return started.launch == self.launch, started.time_s

    def launch_of(self, line: Line) -> str:
        return self._starts[line.round].launch

    def entries(
        self, kind: type[E], *, launch: str | None = None, rank: int | None = None
    ) -> Iterator[E]:
        """Yield the entries of one kind, of all launches and ranks or of the given ones."""
        for line in self.lines:
            if (
                isinstance(line.entry, kind)
                and launch in (None, self.launch_of(line))
                and rank in (None, line.rank)
            ):
                yield line.entry

    @property
    def began_s(self) -> float:
        """The Unix time of the first start, or 0."""
        return min((started.time_s for started in self.entries(Started)), default=0.0)

    @property
    def last_launch(self) -> str:
        """The newest launch that has opened the run, which may be this one, or ""."""
        openings = [line for line in self.lines if isinstance(line.entry, Opened)]
        return self.launch_of(openings[-1]) if openings else ""

    @property
    def is_new_launch(self) -> bool:
        """Whether this launch is about to continue the run of another one."""
        return self.last_launch not in ("", self.launch)

    @property
    def last_section(self) -> int:
        """The section of the last training that has begun, or 0."""
        return max((opened.section for opened in self.entries(Opened)), default=0)

    @property
    def has_failed_set_up(self) -> bool:
        """Whether the last start was of this launch, and has ended before it opened a run.

        It is False if that start was the first of all.
        """
        rounds = list(dict.fromkeys(line.round for line in self.lines))
        opened = [line for line in self.lines if isinstance(line.entry, Opened)]
        if len(rounds) <= 1 or self._starts[rounds[-1]].launch != self.launch:
            return False
        return not any(line.round == rounds[-1] for line in opened)

    @property
    def closing(self) -> Closed | None:
        """The entry of the last training, if that has ended or stopped in good order."""
        events = [line.entry for line in self.lines if isinstance(line.entry, Opened | Closed)]
        return events[-1] if events and isinstance(events[-1], Closed) else None


def _creates_run(opened: Opened) -> bool:
    return opened.is_new and opened.section == 1 and not opened.is_branch
