"""The keys in the leader's store, through which the launchers' states and the job's state travel.

A follower writes its state when that changes, and otherwise only a short heartbeat. It polls the
version of the job's state. In a large job it does not get the list of members, which would cost n²
bytes per round, but only its own entry and the sizes of the nodes. A few *deputies* do get the
list, and only they can succeed the leader.
"""

from __future__ import annotations

import contextlib
import math
from itertools import groupby
from typing import Any

import msgspec
from msgspec.structs import replace

from unbroken.cluster.leader.job_state import JobState, Member, NodeState
from unbroken.core.codec.digest import digest
from unbroken.core.protocol.many_keys import get_many, has_all, set_many

MAX_LISTED_NODES = 256
"""Up to this size, every launcher gets the list of members."""

NUM_DEPUTIES = 32
"""They are spread evenly over the indexes, and so over the racks."""

ERRORS = (OSError, RuntimeError, ValueError, msgspec.MsgspecError)

IDS, VERSION = "unbroken/nodes", "unbroken/version"
_JOB = "unbroken/job"
_SIZES = "unbroken/sizes"
_MEMBERS = "unbroken/members"
_SEATS = "unbroken/seats"
_BEATS = "unbroken/beats"

_decode_state = msgspec.json.Decoder(NodeState).decode


def announce(store: Any, job: JobState, previous: JobState | None = None) -> None:
    """Publish the job's state. `previous` is the one that this leader announced last."""
    # The store sets the keys in order, and may answer followers in between. So the sizes, which
    # name their round, come first, and the job comes last: a follower that finds the same round in
    # both has read that round's seat and members.
    values: dict[str, bytes] = {}
    if len(job.members) <= MAX_LISTED_NODES:
        values = {_JOB: msgspec.json.encode(job), _SIZES: b""}
    else:
        if previous is None or previous.round != job.round:
            values = _seating(job)
        values[_JOB] = msgspec.json.encode(replace(job, members=()))
    set_many(store, values)
    store.add(VERSION, 1)


def _seating(job: JobState) -> dict[str, bytes]:
    name = _round_of(job)
    runs = [
        (workers, len(list(alike)))
        for workers, alike in groupby(member.workers for member in job.members)
    ]
    values = {
        _SIZES: b"%s %s" % (name, msgspec.json.encode(runs)),
        _MEMBERS: msgspec.json.encode(job.members),
    }
    for index, member in enumerate(job.members):
        values[f"{_SEATS}/{member.id}"] = b"%s %s" % (name, msgspec.json.encode((index, member)))
    return values


class LeaderMailbox:
    """Reads the followers' states. Anything else that was written to the store is ignored."""

    def __init__(self, store: Any) -> None:
        self._store = store
        self._ids = b""
        self._beats: dict[str, bytes | None] = {}
        self._states: dict[str, tuple[bytes, NodeState]] = {}  # each with its digest

    def changed_states(self) -> list[NodeState]:
        """Return the states that have changed since the last call, if only in their `beat`."""
        self._discover()
        states: list[NodeState] = []
        outdated: list[str] = []
        for name, raw in zip(self._beats, self._get(_BEATS, list(self._beats)), strict=True):
            if raw == self._beats[name]:
                continue
            self._beats[name] = raw
            beat, _, version = raw.partition(b" ")
            known = self._states.get(name)
            if known is not None and known[0] == version and beat.isdigit() and len(beat) < 20:
                states.append(replace(known[1], beat=int(beat)))
            else:
                outdated.append(name)
        for name, raw in zip(outdated, self._get(IDS, outdated), strict=True):
            with contextlib.suppress(*ERRORS):
                states.append(state := _decode_state(raw))
                # The state may be newer than the heartbeat.
                self._states[name] = _digest(raw), state
        return states

    def _discover(self) -> None:
        """Find new followers. Reading a key that does not exist would block."""
        ids = self._store.get(IDS)
        if ids == self._ids:
            return
        self._ids = ids
        names = [
            name
            for name in dict.fromkeys(ids.decode(errors="replace").split())
            if name not in self._beats
        ]
        if not has_all(
            self._store, [f"{folder}/{name}" for name in names for folder in (IDS, _BEATS)]
        ):
            names = [name for name in names if self._store.check([f"{IDS}/{name}"])]
            # An older version writes no heartbeats, and must still be told that it does not fit.
            for name in names:
                self._store.append(f"{_BEATS}/{name}", "")
        self._beats |= dict.fromkeys(names)

    def _get(self, folder: str, names: list[str]) -> list[bytes]:
        return get_many(self._store, [f"{folder}/{name}" for name in names])


class FollowerMailbox:
    """One launcher's end of a connection to the store."""

    def __init__(self, store: Any, launcher: str) -> None:
        self._store = store
        self._id = launcher
        self._seat = f"{_SEATS}/{launcher}"
        self._version = 0
        self._job: JobState | None = None
        self._members: tuple[bytes, tuple[Member, ...]] = b"", ()  # with their round
        self._digest = b""
        self.sent: NodeState | None = None
        for key in (self._seat, _SIZES):
            store.append(key, "")

    def job(self) -> JobState | None:
        """Return the job's state.

        While a new one is being written, that is the previous one, or None.
        """
        version = self._store.add(VERSION, 0)  # `get` would take two round trips
        if version != self._version and (job := self._read()) is not None:
            self._job = job
            self._version = version
        return self._job

    def send(self, state: NodeState) -> None:
        """Write this launcher's state, if it has changed."""
        if state == self.sent:
            return
        values = {}
        if self.sent is None or replace(self.sent, beat=state.beat) != state:
            values[f"{IDS}/{self._id}"] = raw = msgspec.json.encode(state)
            self._digest = _digest(raw)
        values[f"{_BEATS}/{self._id}"] = b"%d %s" % (state.beat, self._digest)
        self._store.multi_set(list(values), list(values.values()))
        if self.sent is None:
            self._store.append(IDS, f" {self._id} ")
        self.sent = state

    def _read(self, *, as_deputy: bool = False) -> JobState | None:
        raw, sizes, seat, *listed = self._store.multi_get(
            [_JOB, _SIZES, self._seat, *[_MEMBERS] * as_deputy]
        )
        job = msgspec.json.decode(raw, type=JobState)
        if job.members or not sizes:
            return job
        of_round, _, sizes = sizes.partition(b" ")
        if of_round != _round_of(job):
            return None
        if as_deputy:
            self._members = _round_of(job), msgspec.json.decode(listed[0], type=tuple[Member, ...])
        elif self._members[0] != _round_of(job):
            runs = msgspec.json.decode(sizes, type=list[tuple[int, int]])
            of_round, _, seat = seat.partition(b" ")
            own = (
                msgspec.json.decode(seat, type=tuple[int, Member])
                if of_round == _round_of(job)
                else None
            )
            if (
                own is not None
                and own[0] % math.ceil(sum(count for _, count in runs) / NUM_DEPUTIES) == 1
            ):
                return self._read(as_deputy=True)
            self._members = _round_of(job), self._abridged(runs, own)
        return replace(job, members=self._members[1])

    def _abridged(
        self, runs: list[tuple[int, int]], own: tuple[int, Member] | None
    ) -> tuple[Member, ...]:
        """Return members without names, except for this launcher's.

        `runs` has pairs of a size and a number of nodes.
        """
        members: list[Member] = []
        for workers, count in runs:
            members += [Member("", "", workers)] * count
        if own is not None:
            members[own[0]] = own[1]
        return tuple(members)


def _digest(state: bytes) -> bytes:
    return digest(state)[:16].encode()


def _round_of(job: JobState) -> bytes:
    return b"%d/%d" % (job.leader.term, job.round)
