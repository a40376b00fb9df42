"""The keys in the leader's store, through which the launchers' states and the job's state travel.

A follower writes its state when that changes, and otherwise only a short heartbeat. It polls the
version of the job's state. In a large job it does not get the list of members, which would cost n²
bytes per round, but only its own entry and the sizes of the nodes. A few *deputies* do get the
list, and only they can succeed the leader.

Values are signed (see `signatures`). One that a stranger has replaced or deleted is written again.

The secret of a crashed launch stays in the run folder, so its values could be written into the next
launch's store. Each signature therefore covers the id of the store's host, which is new in each
launch. A follower asks for that id, and the answer's signature covers the follower's own new id.
"""

from __future__ import annotations

import contextlib
import math
from itertools import groupby
from typing import Any

import msgspec
from msgspec.structs import replace

from unbroken.cluster.leader.job_state import JobState, Leader, Member, NodeState
from unbroken.cluster.leader.signatures import Signer, sender_of
from unbroken.core.codec.digest import digest
from unbroken.core.protocol.many_keys import get_many, has_all, set_many

MAX_LISTED_NODES = 256
"""Up to this size, every launcher gets the list of members."""

NUM_DEPUTIES = 32
"""The deputies are spread evenly over the node indexes, and so over the racks."""

ERRORS = (OSError, RuntimeError, ValueError, msgspec.MsgspecError)

IDS, VERSION = "unbroken/nodes", "unbroken/version"
_JOB = "unbroken/job"
_SIZES = "unbroken/sizes"
_MEMBERS = "unbroken/members"
_SEATS = "unbroken/seats"
_BEATS = "unbroken/beats"
_CLAIM = "unbroken/claim"
_ASKING, _HOST = "unbroken/asking", "unbroken/host"

_decode_state = msgspec.json.Decoder(NodeState).decode


class _Mailbox:
    """A connection to a store, through which only signed values pass."""

    def __init__(self, store: Any, signer: Signer, host: str) -> None:
        self._store = store
        self._signer = signer
        self._host = host

    def _read_now(self, key: str) -> bytes:
        """Return a raw value in one round trip. `get` takes two, and waits for a missing key."""
        return bytes(self._store.compare_set(key, "", ""))

    def _set(self, values: dict[str, bytes]) -> dict[str, bytes]:
        signed = {
            key: self._signer.sign(f"{self._host}/{key}", value) for key, value in values.items()
        }
        set_many(self._store, signed)
        return signed

    def _verify(self, key: str, value: bytes) -> bytes | None:
        return self._signer.verify(f"{self._host}/{key}", value, adopt=key == _JOB)


def _seating(job: JobState) -> dict[str, bytes]:
    """Return the keys that replace a large job's list of members: the nodes' sizes, each member's
    own entry (its *seat*), and the whole list for the deputies.
    """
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


class LeaderMailbox(_Mailbox):
    """The leader's end: it writes the job's state to its own store, and reads the followers'."""

    def __init__(self, store: Any, signer: Signer) -> None:
        super().__init__(store, signer, signer.launcher)
        self._ids = b""
        self._beats: dict[str, bytes | None] = {}
        self._states: dict[str, tuple[bytes, NodeState]] = {}  # each with its digest
        self._job: JobState | None = None
        self._written = "", b""  # the secret's name, and the job as the store should have it

    def announce(self, job: JobState) -> None:
        """Publish the job's state, unless the store has it."""
        name = self._signer.name
        previous = self._job if self._written == (name, self._read_now(_JOB)) else None
        if job == previous:
            return
        # The store sets the keys in order, and may answer followers in between. So the sizes,
        # which name their round, come first, and the job comes last: a follower that finds the
        # same round in both has read that round's seat and members.
        values: dict[str, bytes] = {}
        if len(job.members) <= MAX_LISTED_NODES:
            values = {_JOB: msgspec.json.encode(job), _SIZES: b""}
        else:
            if previous is None or previous.round != job.round:
                values = _seating(job)
            values[_JOB] = msgspec.json.encode(replace(job, members=()))
        self._job, self._written = job, (name, self._set(values)[_JOB])
        self._store.set(VERSION, _digest(self._written[1]))

    def answer(self) -> None:
        """Tell the launchers that have asked who hosts this store. Call periodically."""
        if names := set(self._read_now(_ASKING).decode(errors="replace").split()):
            self._store.set(_ASKING, "")  # one that is missed asks again
            keys = [f"{_HOST}/{name}" for name in names]
            set_many(
                self._store, {key: self._signer.sign(key, self._host.encode()) for key in keys}
            )

    def claimant(self, run_id: str) -> Leader | None:
        """Return the launcher that has told this one that it leads the job, if any."""
        key = f"{_CLAIM}/{run_id}"
        with contextlib.suppress(msgspec.MsgspecError):
            return msgspec.json.decode(self._verify(key, self._read_now(key)) or b"", type=Leader)
        return None

    def changed_states(self) -> list[NodeState]:
        """Return the followers' states that have changed, if only in their `beat`."""
        self._discover()
        states: list[NodeState] = []
        outdated: list[str] = []
        for name, raw in zip(self._beats, self._get(_BEATS, list(self._beats)), strict=True):
            if raw == self._beats[name] or not (payload := self._verify(f"{_BEATS}/{name}", raw)):
                continue
            self._beats[name] = raw
            beat, _, version = payload.partition(b" ")
            known = self._states.get(name)
            if known is not None and known[0] == version and beat.isdigit() and len(beat) < 20:
                states.append(replace(known[1], beat=int(beat)))
            else:
                outdated.append(name)
        for name, raw in zip(outdated, self._get(IDS, outdated), strict=True):
            with contextlib.suppress(*ERRORS):
                payload = self._verify(f"{IDS}/{name}", raw) or b""
                if (state := _decode_state(payload)).id == name:
                    states.append(state)
                    # The state may be newer than the heartbeat.
                    self._states[name] = _digest(payload), state
        return states

    def _discover(self) -> None:
        """Find new followers. Reading a key that does not exist would block."""
        ids = self._read_now(IDS)
        if ids == self._ids:
            return
        self._ids = ids
        names = [
            name
            for name in dict.fromkeys(ids.decode(errors="replace").split())
            if name not in self._beats
        ]
        if not self._has_keys(names):
            names = [name for name in names if self._has_keys([name])]
        self._beats |= dict.fromkeys(names)

    def _has_keys(self, names: list[str]) -> bool:
        keys = [f"{folder}/{name}" for name in names for folder in (IDS, _BEATS)]
        return has_all(self._store, keys)

    def _get(self, folder: str, names: list[str]) -> list[bytes]:
        keys = [f"{folder}/{name}" for name in names]
        try:
            return get_many(self._store, keys)
        except RuntimeError:  # a key was deleted
            return [self._read_now(key) for key in keys]


class FollowerMailbox(_Mailbox):
    """A follower's end: it reads the job's state, and writes that of the launcher `launcher`."""

    def __init__(self, store: Any, signer: Signer, launcher: str) -> None:
        super().__init__(store, signer, "")
        self._id = launcher
        self._seat = f"{_SEATS}/{launcher}"
        self._version = b""
        self._job: JobState | None = None
        self._members: tuple[bytes, tuple[Member, ...]] = b"", ()  # with their round
        self._digest = b""
        self._signed_with = ""
        self.sent: NodeState | None = None

    def job(self) -> JobState | None:
        """Return the job's state.

        While a new one is being written, or is forged, that is the previous one, or None.
        """
        if not self._knows_host():
            return None
        version = self._read_now(VERSION)
        if version != self._version and (job := self._read()) is not None:
            self._job = job
            # Until the leader's secret has been fetched, the same value must be read again.
            self._version = b"" if self._signer.wanted else version
        return self._job

    def send(self, state: NodeState) -> None:
        """Write this launcher's state, if it has changed."""
        sent = self.sent if self._signed_with == self._signer.name else None
        if state == sent or not self._knows_host():
            return
        self._signed_with = self._signer.name
        values = {}
        if sent is None or replace(sent, beat=state.beat) != state:
            values[f"{IDS}/{self._id}"] = raw = msgspec.json.encode(state)
            self._digest = _digest(raw)
        values[f"{_BEATS}/{self._id}"] = b"%d %s" % (state.beat, self._digest)
        self._set(values)
        if self.sent is None:
            self._store.append(IDS, f" {self._id} ")
        self.sent = state

    def claim(self, run_id: str, leader: Leader) -> None:
        """Tell the host of the store that `leader` leads the job."""
        self._host = sender_of(self._read_now(_JOB))  # if that is forged, the claim is ignored
        self._set({f"{_CLAIM}/{run_id}": msgspec.json.encode(leader)})

    def _knows_host(self) -> bool:
        """Return False, and ask, until the store's host has answered."""
        if not self._host:
            key = f"{_HOST}/{self._id}"
            self._host = (self._signer.verify(key, self._read_now(key)) or b"").decode()
        if not self._host:
            self._store.append(_ASKING, f" {self._id} ")
        return bool(self._host)

    def _read(self, *, as_deputy: bool = False) -> JobState | None:
        keys = [_JOB, _SIZES, self._seat, *[_MEMBERS] * as_deputy]
        for key in keys:  # a missing one would block
            self._store.append(key, "")
        raw, sizes, seat, *listed = map(self._verify, keys, self._store.multi_get(keys))
        if raw is None or None in listed:
            return None
        job = msgspec.json.decode(raw, type=JobState)
        if job.members or sizes == b"":
            return job
        of_round, _, sizes = (sizes or b"").partition(b" ")
        if of_round != _round_of(job):
            return None
        if as_deputy:
            members = msgspec.json.decode(listed[0] or b"", type=tuple[Member, ...])
            self._members = _round_of(job), members
        elif self._members[0] != _round_of(job):
            runs = msgspec.json.decode(sizes, type=list[tuple[int, int]])
            of_round, _, seat = (seat or b"").partition(b" ")
            own = (
                msgspec.json.decode(seat, type=tuple[int, Member])
                if of_round == _round_of(job)
                else None
            )
            # Of 3,200 nodes, the deputies are those with the indexes 1, 101, 201 and so on.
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

        `runs` is a run-length encoding: [(8, 300), (4, 1)] is 300 nodes of 8 workers and one of 4.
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
