"""Say who holds up a job and who waits, from the evidence of its ranks.

The agent and the launcher call `diagnose`. If rank 3 is stuck while the others wait in a barrier,
it says "Rank 3 is stuck at train.py:80. Ranks 0 to 2 wait for it in barrier." A rank is named only
if the evidence singles it out (I20).

Each rank's `Evidence` (`evidence.py`) has its state, its *place*, which is a source line, and its
latest calls of collectives. A call is *pending* until it has finished. A rank that is not waiting
explains the standstill by itself. If all ranks wait, their calls are compared.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from itertools import combinations
from typing import Literal, TypeVar

from msgspec import Struct

from unbroken.diagnosis.collectives import Call
from unbroken.diagnosis.evidence import OWN_COLLECTIVE, STEP_COLLECTIVE, Evidence
from unbroken.diagnosis.ranks import name_ranks, subject

Kind = Literal["stuck", "frozen", "device", "storage", "mismatch", "working", "raised", "unknown"]
Ranks = Mapping[int, Evidence]
Key = TypeVar("Key", bound=Hashable)

MAX_GROUPS_NAMED = 3
MAX_GROUPS_COMPARED = 16

_OF_ALL_RANKS = (STEP_COLLECTIVE, OWN_COLLECTIVE)
_WITHOUT_ROOT = ("all", "reduce_scatter")
"""How the names of collectives begin in which every rank sends and receives data."""


class Diagnosis(Struct, frozen=True, kw_only=True):
    """Why training stands still.

    Attributes:
        ranks: The ranks that cause it. Empty if the evidence singles out none.
        opening, place, rest: The parts of `text`. `place` is a source line. For a frozen rank or a
            DataLoader's worker, the watchdog fills it in later.
        is_proven: False for a mismatch that only the lines suggest, and for a clean-up after an
            exception that may still end by itself.
    """

    kind: Kind
    ranks: tuple[int, ...] = ()
    opening: str
    place: str = ""
    rest: str = "."
    is_proven: bool = True

    @property
    def text(self) -> str:
        """One or two sentences."""
        return f"{self.opening}{_at(self.place)}{self.rest}"


class Late(Struct, frozen=True, kw_only=True):
    """What the agent publishes about a standstill that has lasted for `seconds`.

    `rank` is the first that causes it, or -1.
    """

    kind: Kind = "unknown"
    rank: int = -1
    text: str = ""
    line: str = ""
    seconds: float = 0.0

    @classmethod
    def of(cls, diagnosis: Diagnosis, seconds: float) -> Late:
        """Shorten a diagnosis to what fits into a message."""
        rank = diagnosis.ranks[0] if diagnosis.ranks else -1
        return cls(
            kind=diagnosis.kind,
            rank=rank,
            text=diagnosis.text,
            line=diagnosis.place,
            seconds=round(seconds, 1),
        )


def diagnose(ranks: Ranks, world_size: int) -> Diagnosis:
    """Explain a standstill. `ranks` may lack those that are not watched."""
    states = _grouped(ranks, lambda rank: ranks[rank].state)
    waiting = {rank: ranks[rank] for rank in states.get("waiting", ())}
    if frozen := states.get("frozen"):
        return _blame(
            "frozen",
            frozen,
            subject(frozen, "is", "are") + " frozen by a signal",
            ranks[frozen[0]].place,
            waiting,
        )
    if debugged := states.get("debugged"):
        return _blame(
            "working",
            debugged,
            subject(debugged, "is", "are") + " in a debugger",
            ranks[debugged[0]].place,
            waiting,
        )
    if working := states.get("working"):
        first = ranks[working[0]]
        return _blame(
            "working",
            working,
            f"{subject(working, 'is', 'are')} {first.task or 'busy'}",
            first.place,
            waiting,
        )
    if raised := _behind_exception(ranks):
        return raised
    if stuck := states.get("stuck"):
        return _about_stuck({rank: ranks[rank] for rank in stuck}, waiting, world_size)
    if len(ranks) < world_size:
        absent = name_ranks(set(range(world_size)) - ranks.keys())
        return Diagnosis(
            kind="unknown",
            opening=f"The cause is unknown: nothing is known about {absent}. {_describe(ranks)}",
        )
    return (
        _different_calls(ranks)
        or _deadlock(ranks)
        or _late_device(ranks)
        or _device_left_behind(ranks)
        or _different_lines(ranks)
        or _unknown(ranks)
    )


def _behind_exception(ranks: Ranks) -> Diagnosis | None:
    """Find a rank that has raised an error, and has not got through its clean-up."""
    errors = {rank: one.error for rank, one in sorted(ranks.items()) if one.error is not None}
    failed = [rank for rank, error in errors.items() if error.is_fatal]
    others = [one for rank, one in ranks.items() if rank not in errors]
    # A script may end its loop with an exception on purpose, but then on all ranks.
    if not failed and others and all(one.state == "waiting" for one in others):
        failed = list(errors)
    if not failed:
        return None
    rank = failed[0]
    return Diagnosis(
        kind="raised",
        ranks=(rank,),
        opening=f"Rank {rank} has raised {errors[rank].text.rstrip('.')}",
        place=errors[rank].line,
        rest=f". Its clean-up does not return{_at(ranks[rank].place)}.",
        is_proven=errors[rank].is_fatal and all(one.state == "waiting" for one in ranks.values()),
    )


def _about_stuck(stuck: Ranks, waiting: Ranks, world_size: int) -> Diagnosis:
    if blocked := sorted(rank for rank, evidence in stuck.items() if evidence.is_on_storage):
        return _blame(
            "storage",
            blocked,
            f"{subject(blocked, 'waits', 'wait')} for a file server",
            stuck[blocked[0]].place,
            waiting,
        )
    # Some of them may wait for the others in a way that we do not know.
    if len(_grouped(stuck, lambda rank: stuck[rank].place)) > 1:
        return _unknown({**stuck, **waiting})
    ranks = sorted(stuck)
    first = stuck[ranks[0]]
    if len(ranks) == world_size > 1:
        return Diagnosis(
            kind="stuck",
            opening=f"All {world_size:,} ranks are {first.task or 'stuck'}",
            place=first.place,
        )
    if first.is_on_device and waiting and len(ranks) == 1:
        return _blame(
            "device", ranks, f"Rank {ranks[0]} is stuck on its device", first.place, waiting
        )
    return _blame(
        "stuck",
        ranks,
        f"{subject(ranks, 'is', 'are')} {first.task or 'stuck'}",
        first.place,
        waiting,
    )


def _blame(kind: Kind, ranks: Sequence[int], opening: str, place: str, waiting: Ranks) -> Diagnosis:
    rest = "."
    if waiting:
        where = list(_grouped(waiting, lambda rank: waiting[rank].waits_in))
        whom = "it" if len(ranks) == 1 else "them"
        rest += (
            f" {subject(waiting, 'waits', 'wait')} for {whom} in "
            f"{where[0]}{' and elsewhere' if where[1:] else ''}."
        )
    return Diagnosis(kind=kind, ranks=tuple(ranks), opening=opening, place=place, rest=rest)


def _different_calls(ranks: Ranks) -> Diagnosis | None:
    """Find the first collective in which ranks have called different things."""
    for _, calls in sorted(_collectives(ranks).items()):
        # The lambda is called within this iteration, so it may use the loop's variable.
        sides = list(_grouped(calls, lambda rank: (calls[rank].name, calls[rank].size)).values())  # noqa: B023
        if len(sides) == 1:
            continue
        usual, odd = sides[0], sides[-1]
        call, usual_call = calls[odd[0]], calls[usual[0]]
        others = (
            f"{name_ranks(usual)} called "
            f"{_name(usual_call)}{_at(_line(usual_call, ranks[usual[0]]))}"
        )
        # Gloo may let a rank finish such a call, and has not recorded its line.
        ahead = "".join(
            f" Rank {rank} now waits at {ranks[rank].place}."
            for rank in (odd[0], usual[0])
            if ranks[rank].place and not _line(calls[rank], ranks[rank])
        )
        return Diagnosis(
            kind="mismatch",
            ranks=tuple(odd) if len(usual) > len(calls) / 2 else (),  # blame needs a majority
            opening=f"{name_ranks(odd).capitalize()} called {_name(call)}",
            place=_line(call, ranks[odd[0]]),
            rest=f", but {others}.{ahead}",
        )
    return None


def _deadlock(ranks: Ranks) -> Diagnosis | None:
    """Find two sets of ranks that each wait in a collective which the other has not called."""
    sides = list(_grouped(ranks, lambda rank: (ranks[rank].place, ranks[rank].waits_in)).values())
    uncalled = _groups_with_absent_ranks(ranks, has_two_sides=len(sides) == 2)
    for usual, odd in combinations(sides[:MAX_GROUPS_COMPARED], 2):
        first, second = ranks[odd[0]], ranks[usual[0]]
        if _waits_for(first, second, uncalled) and _waits_for(second, first, uncalled):
            break
    else:
        return None
    others = f"{subject(usual, 'waits', 'wait')} in {_awaited(second)}{_at(_awaited_line(second))}"
    return Diagnosis(
        kind="mismatch",
        ranks=tuple(odd) if len(usual) > len(ranks) / 2 and len(sides) == 2 else (),
        opening=f"{subject(odd, 'is', 'are')} in {_awaited(first)}",
        place=_awaited_line(first),
        rest=(
            f", which {name_ranks(usual)} did not call. {others}, which {name_ranks(odd)} did not "
            "call."
        ),
    )


def _groups_with_absent_ranks(ranks: Ranks, *, has_two_sides: bool) -> set[str]:
    """Return the process groups for which a missing record means that a member has not called.

    Some member of such a group has no record. That rank is known if the group has all ranks, or
    with `has_two_sides`, which means that the ranks wait in only two places. In any other group, a
    rank without a record may not be a member at all.
    """
    members: dict[str, set[int]] = {}
    sizes = {}
    for rank, evidence in ranks.items():
        for call in evidence.calls:
            members.setdefault(call.group, set()).add(rank)
            sizes[call.group] = call.group_size
    return {
        group
        for group, size in sizes.items()
        if len(members[group]) < size and (has_two_sides or size == len(ranks))
    }


def _waits_for(one: Evidence, other: Evidence, uncalled: set[str]) -> bool:
    """Return True if the rank `one` waits in a collective that `other` has not called.

    `uncalled` is the result of `_groups_with_absent_ranks`. A group's calls are numbered in order,
    so `other` is behind if the number that it has reached is lower.
    """
    if one.waits_in in _OF_ALL_RANKS and other.waits_in not in _OF_ALL_RANKS:
        return True
    reached = dict.fromkeys(uncalled, -1) if other.calls else {}
    reached |= {call.group: call.number for call in other.calls if call.group}
    return any(
        call.is_pending and reached.get(call.group, call.number) < call.number for call in one.calls
    )


def _late_device(ranks: Ranks) -> Diagnosis | None:
    """Find the only rank whose host has queued a collective that its device has not reached.

    The other devices have started it.
    """
    pending = {
        rank: [call for call in evidence.calls if call.is_pending]
        for rank, evidence in ranks.items()
    }
    idle = [rank for rank, calls in pending.items() if not any(call.has_started for call in calls)]
    if len(idle) != 1 or len(ranks) == 1 or not pending[idle[0]]:
        return None
    (rank,) = idle
    call = pending[rank][0]
    waiting = {other: evidence for other, evidence in ranks.items() if other != rank}
    return _blame(
        "device",
        idle,
        f"The device of rank {rank} has not reached {_name(call)}",
        _line(call, ranks[rank]),
        waiting,
    )


def _device_left_behind(ranks: Ranks) -> Diagnosis | None:
    """Find the only rank that still waits for a collective which all others have finished.

    A small broadcast ends on its root as soon as the data is sent, even if a kernel that never ends
    keeps the receiver's device from it.
    """
    pending = {rank: call for rank, one in ranks.items() if (call := _pending(one)) is not None}
    if not pending or len(ranks) == 1:
        return None
    rank = min(pending, key=lambda one: pending[one].number)
    call, others = pending[rank], {other: one for other, one in ranks.items() if other != rank}
    if call.group.startswith("gloo") or not all(
        _has_finished(one, call) for one in others.values()
    ):
        return None
    opening = f"The device of rank {rank} has not finished {_name(call)}"
    return _blame("device", [rank], opening, _line(call, ranks[rank]), others)


def _has_finished(evidence: Evidence, call: Call) -> bool:
    return any(
        # If call n is pending, the rank has finished the calls up to n - 1.
        one.group == call.group and one.number - one.is_pending >= call.number
        for one in evidence.calls
    )


def _different_lines(ranks: Ranks) -> Diagnosis | None:
    """Find a collective whose sizes are unknown, and in which all members wait at different lines.

    Scripts often call a barrier or a collective with a root from two branches. One whose sizes are
    known to agree can finish, whichever lines have called it.
    """
    for _, calls in sorted(_collectives(ranks).items()):
        members = {rank: ranks[rank] for rank in calls if calls[rank] == _pending(ranks[rank])}
        call = calls[min(calls)]
        is_suspect = not call.size and call.name.startswith(_WITHOUT_ROOT)
        lines = set(map(_awaited_line, members.values())) - {""}
        if is_suspect and len(members) == call.group_size and len(lines) > 1:
            opening = f"The ranks wait at different lines. {_describe(members)}"
            return Diagnosis(kind="mismatch", opening=opening, is_proven=False)
    return None


def _unknown(ranks: Ranks) -> Diagnosis:
    return Diagnosis(kind="unknown", opening=f"The cause is unknown. {_describe(ranks)}")


def _describe(ranks: Ranks) -> str:
    """List the places of the ranks, the rarest first."""
    groups = sorted(
        _grouped(ranks, lambda rank: (ranks[rank].place, ranks[rank].waits_in)).values(), key=len
    )
    clauses = []
    for group in groups[:MAX_GROUPS_NAMED]:
        first = ranks[group[0]]
        verb = (
            f"{subject(group, 'waits', 'wait')} in {_awaited(first)}"
            if first.waits_in
            else f"{subject(group, 'is', 'are')} stuck"
        )
        clauses.append(verb + _at(_awaited_line(first) if first.waits_in else first.place))
    if groups[MAX_GROUPS_NAMED:]:
        clauses.append(f"The others are in {len(groups) - MAX_GROUPS_NAMED:,} more places")
    return ". ".join(clauses)


def _collectives(ranks: Ranks) -> dict[tuple[int, str], dict[int, Call]]:
    """Return each rank's call, by the number and group of the collective."""
    found: dict[tuple[int, str], dict[int, Call]] = {}
    for rank, evidence in ranks.items():
        for call in evidence.calls:
            if call.group:
                found.setdefault((call.number, call.group), {})[rank] = call
    return found


def _grouped(ranks: Iterable[int], key: Callable[[int], Key]) -> dict[Key, list[int]]:
    """Group ranks, the largest group first."""
    groups: dict[Key, list[int]] = {}
    for rank in sorted(ranks):
        groups.setdefault(key(rank), []).append(rank)
    return dict(sorted(groups.items(), key=lambda item: -len(item[1])))


def _pending(evidence: Evidence) -> Call | None:
    return next((call for call in evidence.calls if call.is_pending and call.group), None)


def _awaited(evidence: Evidence) -> str:
    call = _pending(evidence)
    return _name(call) if call else evidence.waits_in


def _awaited_line(evidence: Evidence) -> str:
    call = _pending(evidence)
    return _line(call, evidence) if call else evidence.place


def _name(call: Call) -> str:
    return f"{call.name} of {call.size}" if call.size else call.name


def _line(call: Call, evidence: Evidence) -> str:
    """Return the line of a call. If none was recorded, an unfinished call is where the rank is."""
    return call.line or (evidence.place if call.is_pending else "")


def _at(place: str) -> str:
    return f" at {place}" if place else ""
