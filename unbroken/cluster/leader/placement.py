"""Compute where ranks run once the leader's moves are applied, and where else they could run.

A *place* is a node or one of its devices. After a failure, `room_for` lists the places to which the
restart policy may move a rank, and `moved` records its choice. These functions are pure.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import JobState, NodeState
from unbroken.core.restarts.devices import after_moves
from unbroken.core.restarts.failures import HardwarePart, Move
from unbroken.core.restarts.isolation import Room, excluded

MAX_CHOICES = 16
"""Bounds the lists of alternative nodes, because the restart policy tries only a few places."""


def place_of(state: NodeState, device: str = "") -> HardwarePart:
    """Return a node, or one of its devices."""
    return HardwarePart(state.host, device, state.id)


def place_of_worker(state: NodeState, local_rank: int, moves: Sequence[Move]) -> HardwarePart:
    """Return a worker's device, or its node if it has no device of its own."""
    devices = devices_of(state, moves)
    return place_of(state, devices[local_rank] if local_rank < len(devices) else "")


def with_workers(states: Sequence[NodeState], moves: Sequence[Move]) -> list[NodeState]:
    """Return the states with as many workers as each node has devices left for."""
    changed = {move.part.launcher for move in moves if move.part.device}

    def fitted(state: NodeState) -> NodeState:
        return replace(state, workers=min(state.workers, len(devices_of(state, moves))))

    return [fitted(state) if state.id in changed else state for state in states]


def excluded_nodes(moves: Sequence[Move]) -> dict[str, Move]:
    """Return the moves that keep a whole node out of the job, by launcher."""
    return {move.part.launcher: move for move in excluded(moves) if not move.part.device}


def room_for(
    index: int,
    members: Sequence[NodeState],
    spares: Sequence[NodeState],
    moves: tuple[Move, ...],
    *,
    min_nodes: int,
) -> Room:
    """Describe the alternatives to the node with this index.

    `spares` are in order of preference.
    """
    members = with_workers(members, moves)
    state, out = members[index], excluded_nodes(moves)
    devices = devices_of(state, moves)
    suspects = [move.part for move in excluded(moves) if move.kind == "set_aside"]

    idle_devices = [place_of(state, name) for name in devices[state.workers :]]
    idle_devices += [part for part in suspects if part.launcher == state.id and part.device]
    idle_nodes = [place_of(spare) for spare in spares if spare.id not in out]
    idle_nodes += [place_of(spare) for spare in spares if place_of(spare) in suspects]

    # A neighbour is probably in the same rack. Node 0 comes last, because its agent coordinates the
    # others.
    near = range(max(0, index - MAX_CHOICES), min(len(members), index + MAX_CHOICES))
    others = [
        members[other]
        for other in sorted(near, key=lambda other: (other == 0, abs(other - index)))
        if other != index
    ]
    exchangeable = () if state.has_fixed_order else devices[: state.workers]
    alike = [
        other for other in others if (other.workers, other.role) == (state.workers, state.role)
    ]
    return Room(
        moves=moves,
        spare_devices=tuple(idle_devices),
        other_devices=tuple(place_of(state, name) for name in exchangeable),
        spare_nodes=tuple(idle_nodes[:MAX_CHOICES]),
        other_nodes=() if state.has_fixed_ranks else tuple(map(place_of, alike)),
        may_lose_device=bool(devices) and state.workers > state.min_workers,
        may_lose_node=len(members) > min_nodes,
    )


def nearest_first(room: Room, place: HardwarePart | None) -> Room:
    """Offer a device's partner first: 0 for 1, 2 for 3.

    Those two usually share a NUMA node, a PCIe switch and an NVLink bridge.
    """
    if place not in room.other_devices:
        return room
    own = room.other_devices.index(place)
    order = sorted(range(len(room.other_devices)), key=lambda other: other ^ own)
    return replace(room, other_devices=tuple(room.other_devices[other] for other in order[1:]))


def moved(job: JobState, move: Move | None, undone: Collection[Move] = ()) -> JobState:
    """Take back some moves, and add one."""
    for old in undone:
        job = _exchange_nodes(job, old)
    moves = [old for old in job.moves if old not in undone]
    if move is None:
        return replace(job, moves=tuple(moves))
    # A node that was set aside and gets ranks again is an ordinary member.
    if move.to is not None and not move.to.device:
        moves = [old for old in moves if old.part != move.to or old.kind == "exchange"]
    return _exchange_nodes(replace(job, moves=(*moves, move)), move)


def devices_of(state: NodeState, moves: Sequence[Move]) -> tuple[str, ...]:
    """Return a node's devices as the moves leave them."""
    return after_moves(state.devices, moves, state.id, has_fixed_order=state.has_fixed_order)


def _exchange_nodes(job: JobState, move: Move) -> JobState:
    """Apply or undo an exchange of two nodes. Nodes keep their index from round to round, so it is
    enough to swap them among the last round's members.
    """
    if move.kind != "exchange" or move.part.device or move.to is None:
        return job
    first, second = job.index_of(move.part.launcher), job.index_of(move.to.launcher)
    if first is None or second is None:
        return job
    members = list(job.members)
    members[first], members[second] = members[second], members[first]
    return replace(job, members=tuple(members))
