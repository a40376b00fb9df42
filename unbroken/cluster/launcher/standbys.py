"""Decide when this node starts and ends hot standbys. `pool/hot_standby.py` has their processes.

A *group* has a standby for every rank of a next round, and the leader plans it. This node's share
of a group is its *part*. A *single* standby replaces one worker under `--survivors stay`.
"""

from __future__ import annotations

import contextlib
from typing import Any

import psutil
from msgspec.structs import replace

from unbroken.agent.channel import AGENT_MODULE, agent_environment
from unbroken.agent.warm import start_warm
from unbroken.cluster.launcher.announcer import Announcer
from unbroken.cluster.launcher.rounds import Rounds, assignment_in
from unbroken.cluster.leader.job_state import JobState, StandbyGroup, StandbyPart
from unbroken.cluster.leader.meeting import Meeting
from unbroken.cluster.pool.hot_standby import HotStandbys
from unbroken.cluster.pool.leftovers import device_memory
from unbroken.cluster.pool.workers import WorkerPool
from unbroken.core.host.os import available_memory_bytes
from unbroken.core.host.usage import peak_private_bytes
from unbroken.core.options.settings import early_choice

MIN_FREE_SHARE = 0.15
"""The share of the launch's available host memory that must stay free.

Standbys give way before the snapshots have to.
"""

MIN_FREE_DEVICE_SHARE = 0.1
"""With less, a device gets no further standby, whose context and communicators would not fit."""


class StandbyKeeper:
    """Starts and ends this node's hot standbys, which have run the script's set-up in advance.

    Publishes the node's `standbys` and `wants_standbys`.

    Without `--standby`, it has work only while the leader prepares a planned change.
    """

    def __init__(
        self, meeting: Meeting, pool: WorkerPool, rounds: Rounds, announcer: Announcer
    ) -> None:
        self._standbys = standbys = pool.setup.hot_standbys
        self._meeting = meeting
        self._pool = pool
        self._rounds = rounds
        self._say_once = announcer.say_once
        rules = meeting.endpoint.rules
        # A given number of standbys leaves no room for the spare's groups, and single ones still
        # serve after the loss of a node.
        self._can_form_groups = rules.max_nodes == pool.setup.config.max_nodes and (
            (standbys is not None and standbys.fits_job) or not rules.has_spares
        )
        self._min_free_bytes = int(MIN_FREE_SHARE * available_memory_bytes())
        self._parts: dict[int, StandbyPart] = {}
        self._stores: dict[int, Any] = {}

    def has_work(self, job: JobState) -> bool:
        """Return False if this node neither has standbys nor is to have any."""
        return bool(job.standby_groups or self._parts or (self._standbys and self._standbys.count))

    def beside_workers(self, job: JobState, *, has_stepped: bool, can_stay: bool) -> None:
        """Call periodically while the workers run.

        Standbys start only after the workers' first step, which is more urgent. In a script that
        opens no run, a standby would also train instead of waiting.
        """
        pool, standbys = self._pool, self._standbys
        if standbys is None or not pool.can_stand_by:
            pool.clear_standbys()
            self._follow_plan(job, may_start=False, wants_groups=False)
            return
        is_due = has_stepped and not pool.links.launch.lacks_memory
        is_due = is_due and self._rounds.devices_in(job) == pool.devices
        # Only if a failure restarts all workers is everything about the next round known.
        uses_groups = (
            not can_stay and self._can_form_groups and standbys.count >= len(pool.processes)
        )
        self._follow_plan(job, may_start=is_due, wants_groups=uses_groups)
        is_short = is_due and not uses_groups and not self._parts and standbys.is_short()
        if is_short and self._has_room(standbys):
            standbys.fill(pool.environments(pool.assignment))

    def as_spare(self, job: JobState, *, is_wanted: bool) -> None:
        """Call periodically while the job runs without this node."""
        if not self.has_work(job):
            return
        may_start = is_wanted and self._pool.can_fork
        if may_start and not self._parts:
            self._rounds.place_workers(job)
        is_hot = self._standbys is not None and self._standbys.fits_job
        self._follow_plan(job, may_start=may_start, wants_groups=is_hot and job.keeps_groups)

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
        for number in list(self._parts):
            self._end(number)
        self._stores = {
            number: store for number, store in self._stores.items() if number == job.promotes
        }
        self._meeting.publish(standbys={}, wants_standbys=False)

    def _follow_plan(self, job: JobState, *, may_start: bool, wants_groups: bool) -> None:
        """Start and end this node's parts as the leader's groups require, and publish them.

        Args:
            may_start: Standbys may be started on this node now.
            wants_groups: Offer the leader room for one more group, if the memory allows it.
        """
        standbys, launcher = self._standbys, self._meeting.node.id
        if standbys and standbys.must_fit and available_memory_bytes() < self._min_free_bytes:
            standbys.give_way()
        indexes = {group.number: group.index_of(launcher, job) for group in job.standby_groups}
        for number in [number for number in self._parts if indexes.get(number) is None]:
            self._end(number)
            self._stores.pop(number, None)
        for group in job.standby_groups:
            if (index := indexes[group.number]) is not None:
                part = self._parts.get(group.number) or self._new_part(
                    group, index, may_start=may_start
                )
                self._parts[group.number] = self._advanced(part, group, job)
        wants = (
            may_start
            and wants_groups
            and standbys is not None
            and standbys.may_start
            and (standbys.fits_job or not self._parts)
            and self._has_room(standbys)
        )
        self._meeting.publish(standbys=dict(self._parts), wants_standbys=wants)

    def _new_part(self, group: StandbyGroup, index: int, *, may_start: bool) -> StandbyPart:
        """Open the group's store on its first node.

        The leader adds the group of a planned change without asking, so a node may refuse it.
        """
        part = StandbyPart(index=index, devices=self._pool.devices.names)
        standbys = self._standbys
        # Only the launch record keeps standbys from changing the job's files (I27).
        may_start &= early_choice("launch", "launch_record") != "off"
        if standbys is None or standbys.has_given_up:
            return replace(part, stage="ended")
        if group.is_planned and not (may_start and self._fits(standbys, asks_driver=True)):
            return replace(part, stage="ended")
        if index != 0:
            return part
        self._stores[group.number] = self._meeting.open_store()
        return replace(part, store_port=self._stores[group.number].port)

    def _advanced(self, part: StandbyPart, group: StandbyGroup, job: JobState) -> StandbyPart:
        """Start the standbys once the leader has passed on the address of their store."""
        if self._standbys is not None and part.stage == "planned" and group.store is not None:
            following = replace(
                job,
                round=job.round + 1,
                members=group.members_in(job),
                store=group.store,
                peer=group.peer,
                lost=(),
            )
            if group.is_planned:
                self._say_once(
                    f"standbys run the set-up for {group.num_nodes} nodes while the job trains"
                )
            if part.index != job.index_of(self._meeting.node.id):  # other ranks need a new agent
                start_warm(AGENT_MODULE, agent_environment())
            self._rounds.choose_interface(following)
            environments = [
                env | self._pool.devices.sharing_defaults(env)
                for env in self._pool.environments(assignment_in(following, part.index))
            ]
            self._standbys.start_group(group.number, environments, is_planned=group.is_planned)
            part = replace(part, stage="started")
        return self._refreshed(group.number, part)

    def _refreshed(self, number: int, part: StandbyPart) -> StandbyPart:
        if self._standbys is None or not part.is_running:
            return part
        return replace(part, stage=self._standbys.stage_of(number))

    def _end(self, number: int) -> None:
        del self._parts[number]
        if self._standbys is not None:
            self._standbys.end_group(number)

    def _has_room(self, standbys: HotStandbys) -> bool:
        """Return True if more standbys fit in memory, or if the user has chosen their number."""
        return not standbys.fits_job or self._fits(standbys)

    def _fits(self, standbys: HotStandbys, *, asks_driver: bool = False) -> bool:
        """Return True if more standbys fit on the devices and on the host.

        NVML is slow to start, so a caller that polls omits `asks_driver` and goes by the workers'
        reports. Those come only between steps, and an evaluation may have filled a device since.
        """
        return self._fits_devices(standbys, asks_driver=asks_driver) and self._fits_host(standbys)

    def _fits_devices(self, standbys: HotStandbys, *, asks_driver: bool) -> bool:
        links = self._pool.links
        devices = list(links.attempt.occupied.values()) if self._pool.is_started else []
        uuids = [one.device for one in devices if one.device]
        measured = device_memory(uuids) if asks_driver and uuids else {}
        for one in devices:
            if one.free_share is None:  # no step has shown yet what the job needs
                return False
            memory = measured.get(one.device)
            share = one.free_share if memory is None else memory.free / memory.total
            if share < MIN_FREE_DEVICE_SHARE:
                if not standbys.pids:  # else they have taken that room themselves
                    standbys.report_no_room(f"{MIN_FREE_DEVICE_SHARE:.0%} of each device's memory")
                return False
        parked = list(links.parked.values())
        return all(one.free_device_share >= MIN_FREE_DEVICE_SHARE for one in parked)

    def _fits_host(self, standbys: HotStandbys) -> bool:
        """A standby is taken to need as much as a worker, and at least the set-up's peak.

        A set-up that loads weights on the host may hold little of that when it ends.
        """
        pool = self._pool
        peak_bytes = sum(list(pool.links.attempt.set_up_bytes.values())) if pool.is_started else 0
        room_bytes = available_memory_bytes() - self._min_free_bytes
        if self._parts:
            pids, num_groups = standbys.pids, len(self._parts)
            # A spare has no workers to go by.
            peak_bytes = peak_bytes or sum(map(peak_private_bytes, pids)) // num_groups
            return room_bytes > max(peak_bytes, 2 * _private_bytes(pids) // num_groups)
        workers = [process.pid for process in pool.living.values()] if pool.is_started else []
        missing_bytes = max(peak_bytes, _private_bytes(workers)) - room_bytes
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
