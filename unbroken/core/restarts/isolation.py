"""Find out whether a device or node causes a repeated failure, by moving the failing rank.

For example, rank 3 fails twice on one GPU, so it gets a spare. If it then trains, that GPU stays
set aside. These are pure functions of the failure history, and the restart policy calls
`investigate`.

- A *part* or *place* is a device or a node.
- A *streak* is a series of failures without progress between them.
- A *case* is the failures that may have the same cause as the last one.
- A failure has *followed* a move if it has occurred again outside the part that the rank left.
- The job is *stuck* if the last two failures of the case are in one streak.

A rank's data and random numbers do not depend on where it runs, so a move changes no bit. A failure
that stays with a device or node is that part's. One that moves with the rank is the script's, the
data's or an outage. No experiment is needed if the error itself proves that a part is broken.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct

from unbroken.core.restarts.failures import OUTAGES, CauseKind, Failure, HardwarePart, Move

HARDWARE: tuple[CauseKind, ...] = ("device", "device_hang", "node", "unknown")
"""The kinds that are more often a part's fault than the script's."""

PROGRESS_S = 600.0
"""Where no steps are known, an attempt that has lasted this long has made progress."""

REMEMBER_S = 86400.0
"""Failures more than a day apart say little: over a month, one of eight devices sees two
by chance.
"""

NODE_FAILURES = 3
"""If training advances between failures, ranks leave a node after this many failures in a row.

They leave a device after two.
"""

NODE_OUTAGE_S = 10.0
DEVICE_OUTAGE_S = 60.0
"""An outage that only one part has seen for this long may be its own mount or NIC.

A node that is left by mistake remains a spare.
"""


class Room(Struct, frozen=True, kw_only=True):
    """Where the ranks of the last failure's node could run instead, the best places first.

    Attributes:
        moves: The moves that are in force.
        spare_devices, other_devices: The idle and the used devices of that node.
        spare_nodes, other_nodes: The idle nodes, and the members with as many ranks.
        may_lose_device, may_lose_node: The job may shrink by one.
    """

    moves: tuple[Move, ...] = ()
    spare_devices: tuple[HardwarePart, ...] = ()
    other_devices: tuple[HardwarePart, ...] = ()
    spare_nodes: tuple[HardwarePart, ...] = ()
    other_nodes: tuple[HardwarePart, ...] = ()
    may_lose_device: bool = False
    may_lose_node: bool = False


class Finding(Struct, frozen=True, kw_only=True):
    """What the history shows, and the next step of the experiment.

    Attributes:
        undone: The moves that have proved wrong or have served their purpose.
        culprit, evidence: The part that is known to be at fault, and why. Without a `move`, nothing
            can replace it.
        is_open: The failure may yet turn out to be a part's.
    """

    move: Move | None = None
    undone: tuple[Move, ...] = ()
    culprit: HardwarePart | None = None
    evidence: str = ""
    is_open: bool = False


def streaks(history: Sequence[Failure]) -> list[list[Failure]]:
    """Split the history wherever training has made progress."""
    found: list[list[Failure]] = []
    furthest: Failure | None = None
    for failure in history:
        if failure.step is not None and furthest is not None:
            has_advanced = failure.run != furthest.run or failure.step > (furthest.step or 0)
        else:
            may_have_trained = failure.step is not None or not failure.run
            has_advanced = may_have_trained and failure.ran_s >= PROGRESS_S
        if has_advanced or not found:
            found.append([])
            furthest = None
        found[-1].append(failure)
        if furthest is None and failure.step is not None:
            furthest = failure
    return found


def excluded(moves: Sequence[Move]) -> list[Move]:
    """Return the moves whose part is still out of the job."""
    found: dict[HardwarePart | None, Move] = {}
    for move in moves:
        if move.kind != "exchange":
            found.pop(move.to, None)
            found[move.part] = move
    return list(found.values())


def investigate(history: Sequence[Failure], room: Room, *, may_exchange: bool) -> Finding:
    """Judge the last failure.

    `may_exchange` is False if there are no restarts to spend on an experiment.
    """
    last, streak = history[-1], streaks(history)[-1]
    exchanges = tuple(
        one.move for one in streak if one.move in room.moves and one.move.kind == "exchange"
    )
    if last.place is None:
        return Finding(undone=exchanges if last.kind in ("script", "data") else ())
    case = _case(history, len(streak))
    tried = [one.place for one in (*streak, *case) if one.place is not None]
    followed = _followed(case)

    if proof := _stayed(streak, room) or _proof(last, is_doubted=bool(followed)):
        culprit, evidence = proof
        move = _replacement(culprit, evidence, last, room, tried)
        if move is not None:
            return Finding(move=move, undone=exchanges, culprit=culprit, evidence=evidence)
        if exchanges or len(case) > 1:  # one error alone may be gone after the restart
            return Finding(culprit=culprit, evidence=evidence)

    if len(case) == 1:
        # A new error right after an exchange may be caused by it, as with data on a node's own
        # disk.
        return Finding(undone=exchanges if last.kind in ("script", "data") else (), is_open=True)
    is_stuck = any(one is case[-2] for one in streak)
    is_settled = _is_settled(followed, last, room, is_stuck=is_stuck)
    if not is_settled and (
        move := _experiment(
            case, room, tried, may_exchange=may_exchange and is_stuck, is_stuck=is_stuck
        )
    ):
        return Finding(move=move, is_open=True)
    return Finding(undone=tuple(move for move in followed if move in room.moves))


def _case(history: Sequence[Failure], streak_length: int) -> list[Failure]:
    """Return the failures that may have the last one's cause, oldest first.

    They are on the last one's node index, and have its place or its symptom. Within the last
    streak, other failures may lie between them. Before it, the first other failure ends the case,
    as does one of another rank or one that is older than `REMEMBER_S`.
    """
    last, found = history[-1], []
    for age, failure in enumerate(reversed(history)):
        is_related = (
            failure.place is not None
            and failure.index == last.index
            and (failure.place == last.place or failure.is_like(last))
        )
        if age >= streak_length and not (
            is_related and failure.rank == last.rank and last.at_s - failure.at_s <= REMEMBER_S
        ):
            break
        if is_related:
            found.append(failure)
    return found[::-1]


def _followed(case: Sequence[Failure]) -> list[Move]:
    """Return the moves after which the same failure has occurred elsewhere."""
    found = []
    for position, failure in enumerate(case):
        move, later = failure.move, case[position + 1 :]
        if move is not None and any(
            one.is_like(failure) and not move.part.contains(one.place) for one in later
        ):
            found.append(move)
    return found


def _stayed(streak: Sequence[Failure], room: Room) -> tuple[HardwarePart, str] | None:
    """Return the part on which another rank has failed after an exchange, and the evidence."""
    last = streak[-1]
    for before in streak[:-1]:
        move = before.move
        if move is None or move.kind != "exchange" or move not in room.moves:
            continue
        if move.part.contains(last.place) and last.rank != before.rank and last.kind == before.kind:
            may_be_device = last.place == before.place and last.kind != "host_memory"
            part = last.place if last.place is not None and may_be_device else move.part
            return part, f"rank {before.rank} and then rank {last.rank} failed on it"
    return None


def _proof(failure: Failure, *, is_doubted: bool) -> tuple[HardwarePart, str] | None:
    """Return the part that a test or the error itself shows to be at fault, and the evidence.

    `is_doubted` means that the error has followed a move, so that only a test counts.
    """
    assert failure.place is not None
    if failure.failed_test:
        return failure.place, failure.failed_test
    # Some devices also report a faulty kernel as their own loss.
    if not failure.broken or is_doubted:
        return None
    part = failure.place if failure.broken == "device" else failure.place.whole_node
    return part, failure.summary or failure.error


def _replacement(
    culprit: HardwarePart, evidence: str, last: Failure, room: Room, tried: Sequence[HardwarePart]
) -> Move | None:
    """Choose the cheapest way to do without a part. A spare is better than a smaller job."""
    may_pass = last.kind in OUTAGES or bool(last.failed_test)  # the fault may end by itself
    node = culprit.whole_node

    def leave(part: HardwarePart, to: HardwarePart | None = None) -> Move:
        return Move(kind="set_aside" if may_pass else "evict", part=part, to=to, reason=evidence)

    if culprit.device and (spare := _untried(room.spare_devices, tried)):
        return leave(culprit, spare)
    if spare := _untried(room.spare_nodes, tried):
        return leave(node, spare)
    if culprit.device and room.may_lose_device:
        return leave(culprit)
    return leave(node) if room.may_lose_node else None


def _is_settled(followed: Sequence[Move], last: Failure, room: Room, *, is_stuck: bool) -> bool:
    """Return True if the failure has followed its rank far enough to rule out the parts."""
    if not is_stuck:
        return bool(followed)
    # A fault of a node, such as its NIC or its mount, follows a rank from device to device.
    has_other_nodes = bool(room.other_nodes or room.spare_nodes)
    decisive = [move for move in followed if not (move.part.device and has_other_nodes)]
    # One exchange is enough, because its other place has just worked. A spare may be broken too.
    if any(move.kind == "exchange" for move in decisive):
        return True
    return len(decisive) >= (2 if last.kind in HARDWARE else 1)


def _experiment(
    case: Sequence[Failure],
    room: Room,
    tried: Sequence[HardwarePart],
    *,
    may_exchange: bool,
    is_stuck: bool,
) -> Move | None:
    """Choose where the rank runs next: on a spare, else in exchange with another rank.

    A smaller job is the last resort. No part in `tried` is chosen. `may_be_device` and
    `may_be_node` say which part the failures so far are enough to suspect.
    """
    last, place = case[-1], case[-1].place
    assert place is not None
    node, lasted_s = place.whole_node, last.at_s - case[0].at_s
    is_outage, is_hardware = last.kind in OUTAGES, last.kind in HARDWARE
    has_other_nodes = bool(room.other_nodes or room.spare_nodes)

    may_be_device = (
        bool(place.device)
        and case[-2].rank == last.rank
        and "host_memory" not in (last.kind, case[-2].kind)
    )
    may_be_node = is_stuck or len(case) >= NODE_FAILURES
    if is_outage:
        may_be_device = (
            may_be_device and last.kind == "network" and lasted_s >= DEVICE_OUTAGE_S and is_stuck
        )
        may_be_node = len(case) >= NODE_FAILURES and lasted_s >= NODE_OUTAGE_S
        # If the job cannot shrink, it must wait for the outage whatever an exchange shows.
        may_exchange = may_exchange and room.may_lose_node
    # After a kill or a lost node, an exchange would only take the ranks away from their snapshots.
    may_exchange = may_exchange and not last.is_from_outside
    has_tried_devices = any(one.move is not None and one.move.part.device for one in case)
    tries_device_first = (
        not has_other_nodes
        or not is_stuck
        or (last.kind not in ("script", "data") and not has_tried_devices)
    )

    def set_aside(part: HardwarePart, to: HardwarePart | None = None) -> Move:
        count = sum(part.contains(one.place) for one in case)
        reason = f"{count} failures in a row: {last.summary or last.error}"
        stays_visible = bool(to and to.device) and last.kind not in ("device", "device_hang")
        return Move(kind="set_aside", part=part, to=to, reason=reason, stays_visible=stays_visible)

    if may_be_device and tries_device_first and (spare := _untried(room.spare_devices, tried)):
        return set_aside(place, spare)
    if may_be_node and (spare := _untried(room.spare_nodes, tried)):
        return set_aside(node, spare)
    if may_be_node and may_exchange and (other := _untried(room.other_nodes, tried)):
        return Move(kind="exchange", part=node, to=other)
    if (
        may_be_device
        and may_exchange
        and not has_other_nodes
        and (other := _untried(room.other_devices, tried))
    ):
        return Move(kind="exchange", part=place, to=other)
    if not is_hardware or any(one.move is not None for one in case):
        return None
    if may_be_device and room.may_lose_device:
        return set_aside(place)
    if len(case) >= NODE_FAILURES and room.may_lose_node:
        return set_aside(node)
    return None


def _untried(places: Iterable[HardwarePart], tried: Sequence[HardwarePart]) -> HardwarePart | None:
    return next((place for place in places if not any(map(place.contains, tried))), None)
