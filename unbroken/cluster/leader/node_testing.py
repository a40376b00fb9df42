"""Decide when the leader has the nodes tested: after a failure that points to no device or node,
and before a spare joins. `node_tests.py` pairs the nodes and judges the results.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

from msgspec.structs import replace

from unbroken.cluster.leader.node_tests import NodeTests, has_unknown_place
from unbroken.cluster.leader.placement import excluded_nodes, moved
from unbroken.cluster.leader.roster import Node, Roster
from unbroken.cluster.leader.seating import usable_spares
from unbroken.core.restarts.failures import Failure, Move
from unbroken.core.restarts.isolation import streaks
from unbroken.core.restarts.restart_policy import Options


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
