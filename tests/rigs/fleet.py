"""A leader with nodes whose workers fail by rule.

The membership and the restart policy are the product's code.

A fault is a function of a `Seat` that returns the fields of a failure, or None. Each step takes one
second.
"""

from typing import NamedTuple

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import NodeState, TestResult
from unbroken.cluster.leader.membership import Membership
from unbroken.cluster.leader.rules import Rules
from unbroken.core.protocol.pace import Pace
from unbroken.core.restarts.devices import after_moves
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.isolation import excluded
from unbroken.core.restarts.restart_policy import Options


class Seat(NamedTuple):
    node: str
    device: str
    rank: int
    step: int
    now_s: float


class Fleet:
    """`size` is the number of nodes, or their range.

    `devices` names each node's devices by letters.

    Attributes:
        rounds: Each round's places by rank, such as "bx" for device x of node b.
        link_error: Returns why a test of these nodes fails, or "".
        device_error: The same for one device of a node.
        share: The share of its time that a seat spends in the model.
    """

    def __init__(
        self,
        fault=lambda seat: None,
        *,
        nodes="a",
        size=1,
        devices="wxy",
        workers=2,
        min_workers=None,
        steps=20,
        **options,
    ):
        least, most = size if isinstance(size, tuple) else (size, size)
        rules = Rules(
            min_nodes=least,
            max_nodes=most,
            has_spares=isinstance(size, tuple),
            outage_timeout_s=1800,
        )
        self.fault, self.steps, self.step, self.now_s = fault, steps, 0, 0.0
        self.rounds, self.failures, self.skipped, self.waits, self.tests = [], [], [], [], []
        self.link_error, self.device_error, self.share = (
            lambda nodes: "",
            lambda node, device: "",
            None,
        )
        self._fields = {
            "workers": workers,
            "min_workers": min_workers or workers,
            "devices": tuple(devices),
            "can_test": True,
        }
        self.states = {}
        for name in nodes:
            self.add(name)
        self._rules, self._options, self.job = rules, Options(**options), None
        self.lead_from(nodes[0])

    def lead_from(self, name):
        self.membership = Membership(
            self.states[name], self._rules, self._options, self.now_s, self.job
        )
        self.job = self.membership.job
        self._set(
            [one for one, state in self.states.items() if state.status == "running"],
            status="waiting",
        )

    def add(self, name):
        self.states[name] = NodeState(
            id=name, host=name, address=name, store_port=1, **self._fields
        )

    @property
    def left_out(self):
        return {
            f"{move.part.node}{move.part.device}": move.kind for move in excluded(self.job.moves)
        }

    def run(self, seconds=3000):
        end_s = self.now_s + seconds
        while self.job.phase != "ended" and self.now_s < end_s:
            self.now_s += 1
            self._set(self.states, beat=int(self.now_s))
            self.job = job = self.membership.update(self.now_s, self.states.values())
            if job.failure is not None and self.failures[-1:] != [job.failure]:
                self.failures.append(job.failure)
            if job.waiting is not None and self.waits[-1:] != [job.waiting]:
                self.waits.append(job.waiting)
            members = [member.id for member in job.members]
            if job.test is not None:
                self._test(job.test)
            elif job.phase == "running" and job.round == len(self.rounds):
                self.rounds.append(" ".join(seat.node + seat.device for seat in self._seats()))
                self._set(
                    members, status="running", round=job.round, failure=None, paces=(), start_s=5.0
                )
            elif job.phase == "running":
                self._train(members)
            elif job.phase == "resizing":
                self._set(members, status="finished")
        return self

    def _seats(self):
        places = []
        for member in self.job.members:
            names = (
                after_moves(self.states[member.id].devices, self.job.moves, member.id)
                or [""] * member.workers
            )
            places += [(member.id, name) for name in names[: member.workers]]
        return [
            Seat(node, device, rank, self.step + 1, self.now_s)
            for rank, (node, device) in enumerate(places)
        ]

    def _train(self, members):
        verdict, seats = self.job.failure, self._seats()
        if verdict is not None and verdict.skips and verdict.step == self.step + 1:
            self.skipped.append(verdict.step)
        elif struck := {seat: fields for seat in seats if (fields := self.fault(seat))}:
            for name in members:
                self._set(
                    [name],
                    status="waiting",
                    failure=self._report(
                        [(seat, one) for seat, one in struck.items() if seat.node == name]
                    ),
                )
            return
        self.step += 1
        for name in members if self.share else ():
            paces = [
                Pace(10.0, self.share(seat), left_s=self.steps - self.step)
                for seat in seats
                if seat.node == name
            ]
            self._set([name], paces=tuple(paces))
        if self.step == self.steps:
            self._set(members, status="finished")

    def _report(self, struck):
        stopped = Failure(
            at_s=0, codes=(), rank=-1, error="", run="run", step=self.step + 1, committed=self.step
        )
        if not struck:
            return stopped
        (seat, fields), is_shared = struck[0], len(struck) > 1
        codes = tuple((one.rank, fields.get("code", 1)) for one, _ in struck)
        known = {name: value for name, value in fields.items() if name != "code"}
        return replace(
            stopped, **{"codes": codes, "rank": seat.rank, "is_shared": is_shared} | known
        )

    def _test(self, test):
        seats = {
            name: seat for name in self.states if (seat := test.seat_of(name, self.job.members))
        }
        groups = [
            [name for name, seat in seats.items() if seat.group == group]
            for group in {seat.group for seat in seats.values()}
        ]
        for group in groups:
            if self.states[group[0]].tested.name == test.name:
                continue
            self.tests.append("".join(sorted(group)))
            for name in group:
                bad = [
                    (device, error)
                    for device in self.states[name].devices
                    if (error := self.device_error(name, device))
                ]
                result = (
                    TestResult(test.name, bad[0][1], True, bad[0][0])
                    if bad
                    else TestResult(test.name, self.link_error(group))
                )
                self._set([name], tested=result)

    def _set(self, names, **fields):
        for name in list(names):
            self.states[name] = replace(self.states[name], **fields)
