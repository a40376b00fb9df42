"""The settings, connections and live state of a session, as its recoveries change them.

Only the session and its drivers use all three. Other code gets the ones that it needs.
"""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from functools import cached_property
from typing import Any

import torch

from unbroken.core.codec.digest import text_digest
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.core.journal.once import check_key
from unbroken.core.options.policy_options import policy_in_force
from unbroken.core.ports import Clock, SystemNonces
from unbroken.core.protocol.messages import Plan
from unbroken.health.doctor.capacity import Capacity
from unbroken.store.heads import Head
from unbroken.store.tiers.choose import identity_of
from unbroken.training.bad_steps import BadSteps
from unbroken.training.collectives.exchange import Exchange, is_world_untouched, join_world
from unbroken.training.collectives.rounds import launch_round
from unbroken.training.collectives.together import on_rank_0
from unbroken.training.collectives.transport import job_timeout_s
from unbroken.training.config import RunConfig
from unbroken.training.connections import Connections
from unbroken.training.internal_faults import is_own_fault
from unbroken.training.launches.going_back import choose_head, current_head, on_branch
from unbroken.training.launches.moved_folder import agree_on_folder
from unbroken.training.launches.recorded_launch import LaunchObserver
from unbroken.training.launches.relaunch import JobFacts, Relaunch
from unbroken.training.observer import Observer
from unbroken.training.session.driver import Driver
from unbroken.training.session.trial_course import TrialCourse
from unbroken.training.settings import RunSettings
from unbroken.worker.attach.history import note_branch
from unbroken.worker.exitcode import use_exit_codes
from unbroken.worker.start_reason import attempt

_openings: Counter[int] = Counter()
"""How many runs this process has opened, by the launcher's attempt."""


class RunContext:
    """Holds the settings, connections and live state of one session, across its recoveries.

    Attributes:
        moments: When each phase of the newest recovery ended: "process" (the start-up),
            "rendezvous" (connecting), "rollback" (the restore) and "align" (preparing the loop).
        saving, recording: The parts of a boundary that use no collective, so that one rank may turn
            them off alone.
        room: The free disk space at the first start, on rank 0.
    """

    def __init__(
        self,
        directory: str,
        config: RunConfig,
        driver: Driver,
        clock: Clock,
        *,
        began_s: float = 0.0,
    ) -> None:
        live = driver.live
        self.settings = RunSettings(
            directory=directory if config.trial is None else config.trial.directory,
            config=config,
            device=live.device,
            clock=clock,
            policy=policy_in_force(),
            is_followed=driver.is_followed,
        )
        self.connections = Connections(self.settings)
        self.live = live
        self.driver = driver
        self.launch = LaunchObserver(is_own_loop=driver.is_followed)
        self.observers: list[Observer] = [self.launch]
        if config.trial is not None:
            self.observers.append(TrialCourse(config.trial, clock))
        self.moments = {"process": began_s}
        self.saving = OptionalPart("saving", is_own=is_own_fault)
        self.recording = OptionalPart("the recording of metrics and timings", is_own=is_own_fault)
        self.room: Capacity | None = None
        self.has_logged_settings = False
        self.relaunch = Relaunch(live.state, self._describe_job, torch.initial_seed())
        self._head: Head | None = None
        self._owns_world = False

    @property
    def config(self) -> RunConfig:
        return self.settings.config

    @property
    def exchange(self) -> Exchange:
        return self.connections.exchange

    def holds_snapshots(self) -> bool:
        """Return True while an observer needs a restart to begin at an older snapshot."""
        return any(observer.holds_snapshots() for observer in self.observers)

    @property
    def collective_timeout_s(self) -> float:
        """How long a rank waits for the others. The plain command would wait for the job's own
        timeout, so only the user may choose a shorter one.
        """
        config = self.config
        if config.is_collective_timeout_set:
            return config.collective_timeout
        return max(config.collective_timeout, job_timeout_s())

    @cached_property
    def run_key(self) -> str:
        """Identifies the run in this process, by the name under which the script has opened it."""
        return f"{identity_of(self.settings.directory)}@{self.config.lineage}"

    @cached_property
    def bad_steps(self) -> BadSteps:
        """The steps that have failed or are left out.

        Use it only once the ranks have agreed on the run folder.
        """
        return BadSteps(self.settings.directory, self.config)

    def change_settings(self, **changes: Any) -> None:
        """Replace settings during a recovery. Only objects made afterwards see the new values."""
        self.settings = replace(self.settings, **changes)

    def connect_ranks(self) -> None:
        """Meet all ranks of the launch in a new process group, and agree on the run folder."""
        device = self.settings.device
        timeout_s = self.collective_timeout_s
        self._owns_world |= join_world(device, timeout_s)
        use_exit_codes()
        exchange = Exchange(device, timeout_s, is_light=self.settings.is_followed)
        self.connections.exchange = exchange  # so that a failure below closes it

        # Several runs in one process, as in a notebook, must not meet each other's addresses in the
        # store.
        number = _openings[attempt()]
        _openings[attempt()] += 1
        exchange.connect(f"start/{launch_round(timeout_s)}/{number}")

        directory = agree_on_folder(self.settings.directory, exchange)
        self.change_settings(directory=directory)
        head = on_rank_0(exchange, lambda: self._head or self._choose_head(directory))
        # All ranks adopt rank 0's choice of the branch, and its random token.
        own = head or Head(), SystemNonces().nonce()
        head, exchange.token = exchange.share(own, tuple[Head, str])[0]
        self.use_branch(head)
        self.use_group(exchange)

    def _choose_head(self, directory: str) -> Head:
        self.relaunch.before_open(directory, self.config)
        return choose_head(directory, self.config)

    def _describe_job(self) -> JobFacts:
        """Describe this launch. Its `start` digest also covers the seed, the units and the data."""
        source, job = self.live.source, self.driver.describe_job()
        fixed = repr([job.start, self.config.seed, self.config.units, source.facts()])
        return replace(job, start=text_digest(fixed)[:16])

    def use_branch(self, head: Head | None = None) -> None:
        """Train this branch, or else the one that the running job has chosen.

        Only the first call has an effect.
        """
        if self._head is None:
            self._head = head or current_head(self.settings.directory, self.config)
            note_branch(self.settings.directory, self._head)
            directory, config = on_branch(self.settings.directory, self.config, self._head)
            self.change_settings(directory=directory, config=config)

    def use_group(self, exchange: Exchange) -> None:
        """Use this process group from now on."""
        self.connections.use_group(exchange, self.settings)

    def record_facts(self, plan: Plan) -> None:
        """Collect the metadata, such as library versions, for this generation's snapshots."""
        parallelism = self.driver.parallelism(self.exchange)
        self.live.record_facts(plan, self.exchange, self.config, parallelism)

    def leave(self, error: BaseException) -> None:
        """Report that this rank is exiting with an error, and fail the collectives in which peers
        wait for it.
        """
        # First, because the launcher may end this process as soon as a peer fails.
        self.bad_steps.handle_exception(error)
        self.connections.link.leave(error)
        self.exchange.abandon()
        if self.settings.policy.continues:
            self.connections.link.close()  # the agent admits the survivors' new ranks only then

    def can_stay(self) -> bool:
        """Return True if this process can keep running while another rank is replaced.

        Under the default policy, it cannot if the script opens several runs or has run its own
        collectives. The new process would repeat those alone, and hang.
        """
        if self.settings.policy.continues:
            return True
        can_meet = self.config.reduce == "ordered" and self._owns_world and is_world_untouched()
        return (
            self.connections.launcher.is_connected and set(_openings.values()) == {1} and can_meet
        )

    def once(self, key: str) -> bool:
        """Return True on rank 0 if the run has not used this key before."""
        check_key(key)
        if self.settings.policy.continues:  # any rank may become rank 0, so all keep the keys
            return self.live.done.first(key) and self.exchange.rank == 0
        # Replays repeat no side effects.
        return self.exchange.rank == 0 and self.live.done.first(key) and self.config.replay is None
