"""Start and end this node's hot standbys: its part of each group that the leader plans, or single
ones if survivors stay.
"""

from __future__ import annotations

import contextlib
from typing import Any

import psutil
from msgspec.structs import replace

from unbroken.cluster.launcher.rounds import Rounds, assignment_in
from unbroken.cluster.leader.job_state import JobState, StandbyGroup, StandbyPart
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.pool.hot_standby import HotStandbys
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.os import available_memory_bytes

MIN_FREE_SHARE = 0.15
"""Of the host memory that was available at the launch.

Standbys give way before the snapshots have to.
"""

MIN_FREE_DEVICE_SHARE = 0.1
"""With less, a device gets no further standby, whose context and communicators would not fit."""


class StandbyKeeper:
    """Publishes the node's `standbys` and `wants_standbys`."""

    def __init__(
        self, standbys: HotStandbys, meeting: Meeting, pool: WorkerPool, rounds: Rounds
    ) -> None:
        self._standbys = standbys
        self._meeting = meeting
        self._pool = pool
        self._rounds = rounds
        rules = meeting.endpoint.rules
        # A given number of standbys leaves no room for the spare's groups, and single ones still
        # serve after the loss of a node.
        self._can_form_groups = rules.max_nodes == pool.setup.config.max_nodes and (
            standbys.fits_job or not rules.has_spares
        )
        self._min_free_bytes = int(MIN_FREE_SHARE * available_memory_bytes())
        self._parts: dict[int, StandbyPart] = {}
        self._stores: dict[int, Any] = {}

    def beside_workers(self, job: JobState, *, has_stepped: bool, can_stay: bool) -> None:
        """Call periodically while the workers run.

        Their first step is more urgent, and a script that opens no run would never wait.
        """
        pool, standbys = self._pool, self._standbys
        if not pool.can_stand_by:
            standbys.clear()
        is_due = has_stepped and pool.can_stand_by and not pool.links.launch.lacks_memory
        is_due = is_due and self._rounds.devices_in(job) == pool.devices
        # Only if a failure restarts all workers is everything about the next round known.
        uses_groups = (
            not can_stay and self._can_form_groups and standbys.count >= len(pool.processes)
        )
        self._follow_plan(job, is_due=is_due and uses_groups)
        if (
            is_due
            and not uses_groups
            and not self._parts
            and standbys.is_short()
            and self._has_room()
        ):
            standbys.fill(pool.environments(pool.assignment))

    def as_spare(self, job: JobState, *, is_wanted: bool) -> None:
        """Call periodically while the job runs without this node."""
        is_due = (
            is_wanted
            and self._standbys.fits_job
            and bool(job.last_standby_group)
            and self._pool.can_fork
        )
        if is_due and not self._parts:
            self._rounds.place_workers(job)
        self._follow_plan(job, is_due=is_due)

    def confirm(self) -> None:
        """Call when the workers have stopped.

        The leader then chooses among the groups that are still whole.
        """
        self._parts = {
            number: self._refreshed(number, part) for number, part in self._parts.items()
        }
        self._meeting.publish(standbys=dict(self._parts), wants_standbys=False)

    def started(self, job: JobState) -> None:
        """Call when a round has begun. Its workers keep their store."""
        for number in self._parts:
            self._standbys.end_group(number)
        self._parts = {}
        self._stores = {
            number: store for number, store in self._stores.items() if number == job.promotes
        }
        self._meeting.publish(standbys={}, wants_standbys=False)

    def _follow_plan(self, job: JobState, *, is_due: bool) -> None:
        standbys, launcher = self._standbys, self._meeting.node.id
        if standbys.fits_job and standbys.pids and available_memory_bytes() < self._min_free_bytes:
            standbys.give_way()
        groups = {
            group.number: group
            for group in job.standby_groups
            if group.index_of(launcher, job) is not None
        }
        for number in self._parts.keys() - groups.keys():
            standbys.end_group(number)
            self._stores.pop(number, None)
        self._parts = {number: self._advanced(group, job) for number, group in groups.items()}
        wants = (
            is_due and standbys.may_start and (standbys.fits_job or not groups) and self._has_room()
        )
        self._meeting.publish(standbys=dict(self._parts), wants_standbys=wants)

    def _advanced(self, group: StandbyGroup, job: JobState) -> StandbyPart:
        """Open the group's store on its first node, and start the standbys once the leader has
        passed on the address.
        """
        part = self._parts.get(group.number)
        if part is None:
            index = group.index_of(self._meeting.node.id, job)
            assert index is not None
            part = StandbyPart(index=index, devices=self._pool.devices.names)
            if index == 0:
                self._stores[group.number] = self._meeting.open_store()
                part = replace(part, store_port=self._stores[group.number].port)
        if part.stage == "planned" and group.store is not None:
            following = replace(job, round=job.round + 1, store=group.store, lost=())
            self._standbys.start_group(
                group.number, self._pool.environments(assignment_in(following, part.index))
            )
            part = replace(part, stage="started")
        return self._refreshed(group.number, part)

    def _refreshed(self, number: int, part: StandbyPart) -> StandbyPart:
        return replace(part, stage=self._standbys.stage_of(number)) if part.is_running else part

    def _has_room(self) -> bool:
        """A standby is taken to need as much as a worker.

        An explicit number of them is the user's decision.
        """
        pool, standbys = self._pool, self._standbys
        if not standbys.fits_job:
            return True
        for device in list(pool.links.attempt.occupied.values()) if pool.is_started else ():
            if (share := device.free_share) is None:
                return False
            if share < MIN_FREE_DEVICE_SHARE:
                standbys.report_no_room(f"{MIN_FREE_DEVICE_SHARE:.0%} of each device's memory")
                return False
        if any(
            one.free_device_share < MIN_FREE_DEVICE_SHARE
            for one in list(pool.links.parked.values())
        ):
            return False
        if self._parts:
            return available_memory_bytes() > self._min_free_bytes + 2 * _private_bytes(
                standbys.pids
            ) // len(self._parts)
        workers = [process.pid for process in pool.living.values()] if pool.is_started else []
        missing_bytes = self._min_free_bytes + _private_bytes(workers) - available_memory_bytes()
        if missing_bytes > 0:
            standbys.report_no_room(f"{missing_bytes / 1e6:,.0f} MB more host memory")
        return missing_bytes <= 0


def _private_bytes(pids: list[int]) -> int:
    total = 0
    for pid in pids:
        with contextlib.suppress(psutil.Error):
            memory = psutil.Process(pid).memory_info()
            total += memory.rss - memory.shared
    return total
