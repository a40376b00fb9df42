"""Find a bad node by testing the nodes in pairs. This module does no I/O and reads no clock.

A pair that fails has at least one bad node, or shares an outage. Both nodes are then *doubted*, and
each is tested again with another partner. A node is blamed only if it has passed no test, and has
failed with a partner that has passed one. For example, A and B fail together, while C and D pass.
A then passes with C, and B fails with D, so B is blamed.

`NodeTesting` decides when the leader has the nodes tested: after a failure that points to no device
or node, and before a spare joins. `NodeTests` then pairs them and judges the results.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from unbroken.cluster.leader.job_state import (
    NODE_TEST_S,
    JobState,
    NodeState,
    NodeTest,
    members_of,
    pair_of,
)
from unbroken.cluster.leader.placement import excluded_nodes, moved, place_of, with_workers
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.cluster.leader.seating import usable_spares
from unbroken.core.restarts.failures import Failure, HardwarePart, Move
from unbroken.core.restarts.isolation import streaks
from unbroken.core.restarts.restart_policy import Options

MAX_TESTS = 4
MAX_DOUBTED = 32
"""The most nodes that are tested again. If more fail, they have a cause in common."""

MARGIN_S = 30.0
"""Added to a test's deadline, because a launcher may first have to finish its imports."""


def has_unknown_place(failure: Failure, *, is_alone: bool) -> bool:
    """Return True if a device or node may have caused a failure, but the report does not say which.

    A network error never says, because either end of a link may report its fault.
    """
    if failure.is_node_lost or failure.asked_to_end:
        return False
    if failure.place is None and failure.kind in ("hang", "device_hang", "timeout"):
        return True
    is_spread = failure.place is None and failure.kind in ("peer", "device", "unknown")
    return not is_alone and (is_spread or failure.kind == "network")


class NodeTests:
    """The rounds of pairwise tests that single out a bad node.

    Call `update` until it returns None.

    Args:
        name: Unique in the job.
        newcomers: The launchers to test. Without any, all members of the last round are tested.

    Attributes:
        faults: The parts that have failed, each with the evidence.
        has_failures: Some test has failed, even if it has blamed no part.
    """

    def __init__(self, name: str, store: tuple[str, int], newcomers: Sequence[str] = ()) -> None:
        self.faults: dict[HardwarePart, str] = {}
        self.has_failures = False
        self._name = name
        self._store = store
        self._doubted = list(newcomers)
        self._passed: set[str] = set()
        self._failed_with: defaultdict[str, dict[str, str]] = defaultdict(dict)
        self._groups: list[list[str]] = []
        self._test: NodeTest | None = None
        self._count = 0
        self._deadline_s = 0.0

    def update(self, now_s: float, job: JobState, idle: Mapping[str, NodeState]) -> NodeTest | None:
        """Return the test that is running.

        `idle` has the live nodes that can take part, by launcher, the members first.
        """
        if self._count and self._test is None:
            return None
        if self._test is not None:
            if now_s < self._deadline_s and not self._is_answered(self._test, idle):
                return self._test
            self._take_results(self._test, idle)
        self._test = self._next_test(job, idle)
        self._deadline_s = now_s + NODE_TEST_S + MARGIN_S
        if self._test is None:
            self._blame(idle)
        return self._test

    def _is_answered(self, test: NodeTest, idle: Mapping[str, NodeState]) -> bool:
        whole = (group for group in self._groups if all(name in idle for name in group))
        return all(idle[name].tested.name == test.name for group in whole for name in group)

    def _take_results(self, test: NodeTest, idle: Mapping[str, NodeState]) -> None:
        for group in self._groups:
            results = {
                name: idle[name].tested
                for name in group
                if name in idle and idle[name].tested.name == test.name
            }
            if own := {name: result for name, result in results.items() if result.is_own_fault}:
                self.faults |= {
                    place_of(idle[name], one.device): f"its test failed: {one.error}"
                    for name, one in own.items()
                }
            elif len(results) < len(group):
                # A node that is gone, or still starting, says nothing about its partner.
                continue
            elif error := next((result.error for result in results.values() if result.error), ""):
                self.has_failures = True
                for name in group:  # in a group of three, it is not known with whom
                    self._failed_with[name] |= dict.fromkeys(
                        set(group) - {name} if len(group) == 2 else (), error
                    )
            else:
                self._passed.update(group)
        self._doubted = [
            name for name in self._failed_with if name not in self._passed and name in idle
        ]

    def _next_test(self, job: JobState, idle: Mapping[str, NodeState]) -> NodeTest | None:
        self._count += 1
        name = f"{self._name}/{self._count}"
        # Each launcher derives its first pair itself: a list of all pairs would grow with the job.
        if self._count == 1 and not self._doubted:
            pairs = dict.fromkeys(
                pair_of(index, len(job.members)) for index in range(len(job.members))
            )
            self._groups = [[job.members[index].id for index in pair] for pair in pairs]
            return NodeTest(name=name, store=self._store)
        if self.faults or self._count > MAX_TESTS or len(self._doubted) > MAX_DOUBTED:
            return None
        self._groups = self._new_pairs(idle)
        if not self._groups:
            return None
        groups = tuple(
            members_of(with_workers([idle[one] for one in group], job.moves))
            for group in self._groups
        )
        return NodeTest(name=name, store=self._store, groups=groups)

    def _new_pairs(self, idle: Mapping[str, NodeState]) -> list[list[str]]:
        """Give each node that has only failed a new partner, if possible one that has passed."""
        partners = sorted(idle, key=lambda name: (name not in self._passed, name in self._doubted))[
            : 3 * MAX_DOUBTED
        ]
        pairs: list[list[str]] = []
        for name in sorted(self._doubted, key=lambda name: len(self._failed_with.get(name, ()))):
            busy, had = {one for pair in pairs for one in pair}, self._failed_with.get(name, {})
            # Two failures, one of them with a good partner, need no further test.
            is_decided = len(had) > 1 and not self._passed.isdisjoint(had)
            free = [
                other
                for other in partners
                if other != name and other not in busy and other not in had
            ]
            if name in idle and name not in busy and free and not is_decided:
                pairs.append([name, free[0]])
        return pairs

    def _blame(self, idle: Mapping[str, NodeState]) -> None:
        for name in self._doubted:
            good = [
                (partner, error)
                for partner, error in self._failed_with.get(name, {}).items()
                if partner in self._passed
            ]
            if good and name in idle and good[0][0] in idle:
                partner, error = good[0]
                self.faults[place_of(idle[name])] = (
                    f"a collective failed with {idle[partner].host}, which works with other "
                    f"nodes: {error}"
                )


class NodeTesting:
    """Runs one series of node tests at a time for `Membership`, by setting `JobState.test`."""

    def __init__(self, roster: Roster, options: Options) -> None:
        self._roster = roster
        self._options = options
        self._tests: NodeTests | None = None
        self._test_numbers = itertools.count()

    def forget(self) -> None:
        """Drop the current series, and its results."""
        self._tests = None

    def locate(
        self, failure: Failure, history: list[Failure], waiting: list[Node]
    ) -> Failure | None:
        """Test the nodes if the place of a failure is unknown.

        Returns the failure, with the faulty part if one was found, or None while the tests run.
        """
        if self._tests is None and self._is_worth_testing(failure, history):
            self._tests = self._new_tests()
        if self._tests is None or failure.asked_to_end:
            return failure
        if self._run_tests(self._tests, waiting):
            return None
        for place, evidence in self._tests.faults.items():
            if (index := self._roster.job.index_of(place.launcher)) is not None:
                return replace(failure, place=place, index=index, failed_test=evidence)
        return (
            replace(failure, kind="network")
            if self._tests.has_failures and failure.kind == "peer"
            else failure
        )

    def test_newcomers(self, nodes: list[Node], waiting: list[Node]) -> bool:
        """Test each spare with a member before it joins.

        Returns True while the round must wait. That includes the call in which the tests end, so
        that the indexes are given out once more, without the spares that have failed.
        """
        roster = self._roster
        if self._tests is None and roster.job.members and roster.rules.has_spares:
            known = {member.id for member in roster.job.members}
            # The workers of a prepared spare have already run the script on its devices.
            new = [
                node
                for node in nodes
                if node.state.id not in known and node.state.can_test and not node.state.is_prepared
            ]
            if new := [node for node in new if not node.is_tested]:
                self._tests = self._new_tests([node.state.id for node in new])
            for node in new:
                node.is_tested = True
        if self._tests is None:
            return False
        if not self._run_tests(self._tests, waiting):
            self._tests = None
        return True

    def _is_worth_testing(self, failure: Failure, history: list[Failure]) -> bool:
        states = [node.state for node in self._roster.members.values()]
        can_test = (
            all(state.can_test for state in states)
            and states[0].store_port
            and (len(states) > 1 or states[0].devices)
        )
        if (
            not can_test
            or not self._options.max_restarts
            or not has_unknown_place(failure, is_alone=len(states) == 1)
        ):
            return False
        # A test that fails is slow, so an outage has one only after 1, 2, 4, 8... failures.
        return len(streaks([*history, failure])[-1]).bit_count() == 1

    def _new_tests(self, newcomers: Sequence[str] = ()) -> NodeTests:
        """Begin a series. Its workers meet at the next round's store, under keys of their own."""
        host = next(
            node.state for _, node in sorted(self._roster.members.items()) if node.state.store_port
        )
        return NodeTests(
            f"{self._roster.own.state.id}/{next(self._test_numbers)}",
            (host.address, host.store_port),
            newcomers,
        )

    def _run_tests(self, tests: NodeTests, waiting: list[Node]) -> bool:
        """Return True while they run. A spare that has failed them is set aside."""
        roster = self._roster
        nodes = [*roster.members.values(), *usable_spares(roster, waiting)]
        idle = {
            node.state.id: node.state
            for node in nodes
            if node.state.can_test and not roster.is_suspect(node)
        }
        roster.job = replace(roster.job, test=tests.update(roster.now_s, roster.job, idle))
        if roster.job.test is not None:
            return True
        for place, evidence in tests.faults.items():
            if roster.job.index_of(place.launcher) is None and place.launcher not in excluded_nodes(
                roster.job.moves
            ):
                roster.job = moved(
                    roster.job, Move(kind="set_aside", part=place.whole_node, reason=evidence)
                )
        return False
