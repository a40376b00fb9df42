"""A discrete-event simulation of one job under faults, for `unbroken simulate` and `--steer`.

Faults are drawn or replayed first, so that all policies meet the same ones for a seed. The job then
jumps from event to event and accounts for the steps between them arithmetically: the cost depends
on the number of faults, not on GPUs or steps. A *replication* is one such pass through the job.

A *crash* is a fault that loses no node. A failure predictor announces the share `recall` of the
node faults, and the share `precision` of its alarms is right. On an alarm, the job *migrates* off
the node and loses no step. `policies.py` describes the policies, such as "full" and "shadow".
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, defaultdict
from collections.abc import Sequence

import numpy as np
from msgspec import Struct

from unbroken.core.readable import progress
from unbroken.core.restarts.failures import Failure
from unbroken.core.restarts.restart_policy import DEFAULT_OPTIONS, decide
from unbroken.planner.faults import (
    Fault,
    Trace,
    arrivals,
    require_few,
    resample,
    spares_for,
    synthesize,
)
from unbroken.planner.formulas import DAY_S, memory_loss_probability
from unbroken.planner.policies import Policy, lost_share, policy_for
from unbroken.planner.scenario import Scenario

MAX_REPLICATIONS = 1000
MAX_EVENTS = 5_000_000
"""Expected failures over all replications."""

MAX_CRASHES = 100_000
"""Simulated crashes over all replications. They take a few seconds."""


class Simulation(Struct, frozen=True, kw_only=True):
    """The result of simulating one policy.

    The figures are means over the replications. `ci95` is a bootstrap interval of the mean ETTR; it
    does not cover errors in the inputs.
    """

    simulated: bool = True
    policy: str
    gpus: int
    spares: int
    interval_s: float
    replications: int
    wall_s: float
    productive_s: float
    ettr: float
    ci95: tuple[float, float]
    lost_s: dict[str, float]
    failures: float


def simulated_part(scenario: Scenario, replications: int, trace: Trace | None) -> Scenario:
    """Return the scenario, or its first days if those have `MAX_CRASHES` crashes.

    A short test run with one kill measures thousands of crashes a day. A crash loses no node and
    needs no repair, so all days are alike.
    """
    crashes = scenario.crashes_per_day * scenario.days * replications
    if trace is not None or crashes <= MAX_CRASHES:
        return scenario
    return dataclasses.replace(scenario, days=scenario.days * MAX_CRASHES / crashes)


def expected_events(scenario: Scenario) -> float:
    """Return the failures and alarms of one replication."""
    alarms_per_s = scenario.node_faults_per_s * scenario.recall / scenario.precision
    return (scenario.failures_per_s + alarms_per_s) * scenario.wall_s


def simulate(
    scenario: Scenario,
    policy: str,
    *,
    seed: int = 0,
    replications: int = 20,
    trace: Trace | None = None,
) -> Simulation:
    """Simulate a job, or its `simulated_part`, whose results are scaled to the whole.

    Args:
        scenario: The job and the cluster.
        policy: A key of `POLICIES`.
        seed: Equal seeds give equal results.
        replications: Independent runs to average.
        trace: Recorded faults to replay instead of synthetic ones.

    Raises:
        ValueError: If the policy does not fit the job, the job outlasts the trace, or a size is
            past its limit.
    """
    wall_s = scenario.wall_s
    scenario = simulated_part(scenario, replications, trace)
    scale = wall_s / scenario.wall_s
    expected = expected_events(scenario)
    require_few(expected)
    most = min(MAX_REPLICATIONS, int(MAX_EVENTS / max(1.0, expected)))
    if not 1 <= replications <= most:
        raise ValueError(
            f"--replications {replications}: give 1 to {most} for a job with about "
            f"{expected:,.0f} failures"
        )
    if trace is not None and scenario.wall_s > trace.span_s + 1:
        raise ValueError(
            f"--days {scenario.days:g}: the trace covers {trace.span_s / DAY_S:.2f} days; leave "
            "--days out to replay all of it"
        )
    chosen = policy_for(policy, scenario)
    spares = spares_for(scenario, trace)
    jobs = []
    for replication in progress.track(
        f"Simulating {policy} on {scenario.gpus:,} GPUs", range(replications), replications
    ):
        rng = np.random.default_rng([seed, replication])
        faults = (
            synthesize(scenario, scenario.wall_s, rng)
            if trace is None
            else resample(trace, scenario.nodes, rng)
        )
        faults += [
            Fault(at_s, at_s, 0)
            for at_s in arrivals(scenario.crashes_per_day / DAY_S, scenario.wall_s, rng).tolist()
        ]
        jobs.append(Job(scenario, chosen, spares, rng).run(faults))
    ratios = np.array([job.productive_s / scenario.wall_s for job in jobs])
    low, high = np.quantile(
        np.random.default_rng(seed).choice(ratios, (2000, replications)).mean(axis=1),
        (0.025, 0.975),
    )
    causes = sorted({cause for job in jobs for cause in job.lost_s})
    return Simulation(
        policy=policy,
        gpus=scenario.gpus,
        spares=spares,
        interval_s=chosen.interval_s,
        replications=replications,
        wall_s=wall_s,
        productive_s=float(ratios.mean()) * wall_s,
        ettr=float(ratios.mean()),
        ci95=(float(low), float(high)),
        lost_s={
            cause: scale * sum(job.lost_s[cause] for job in jobs) / replications for cause in causes
        },
        failures=scale * sum(job.failures for job in jobs) / replications,
    )


class Job:
    """One replication. After `run`, `productive_s` and `lost_s` add up to the wall time."""

    def __init__(
        self, scenario: Scenario, policy: Policy, spares: int, rng: np.random.Generator
    ) -> None:
        # Unsaved work from before the simulation is no gain, but a failure can lose it.
        self.productive_s = -scenario.unsaved_s
        self.lost_s: dict[str, float] = defaultdict(float)
        self.failures = 0
        self._scenario = scenario
        self._policy = policy
        self._rng = rng
        self._free_nodes = spares  # negative while the job is short of nodes
        self._now_s = 0.0
        self._running_s = scenario.unsaved_s  # since the last interruption; not yet booked
        self._durable_s = self.productive_s  # productive time that is known to be in storage
        self._outage = {"startup": scenario.requeue_s}  # the remaining phases, in order
        self._healing: list[float] = []  # when each absent replica returns
        self._history: list[Failure] = []

    def run(self, faults: Sequence[Fault]) -> Job:
        """Run the job to the end of its wall time.

        Faults that begin at the same instant are one failure.
        """
        scenario = self._scenario
        failed: Counter[float] = Counter()
        repaired: Counter[float] = Counter()
        for fault in faults:
            failed[fault.start_s] += fault.num_nodes
            repaired[fault.end_s] += fault.num_nodes
        false_per_s = scenario.node_faults_per_s * scenario.recall * (1 / scenario.precision - 1)
        false_alarms = set(arrivals(false_per_s, scenario.wall_s, self._rng).tolist())
        for at_s in sorted(
            at_s for at_s in {*failed, *repaired, *false_alarms} if at_s <= scenario.wall_s
        ):
            self._advance(at_s)
            self._free_nodes += repaired[at_s] - failed[at_s]
            if at_s in false_alarms:
                self._migrate()
            elif at_s in failed and at_s >= 0:
                self.failures += 1
                if failed[at_s] and self._free_nodes >= 0 and self._rng.random() < scenario.recall:
                    self._migrate()
                else:
                    self._fail(failed[at_s])
        self._advance(scenario.wall_s)
        self._book(roll_back=False)
        return self

    def _advance(self, to_s: float) -> None:
        while self._now_s < to_s:
            until_s = min([to_s, *self._healing])
            self._spend(until_s - self._now_s)
            self._now_s = until_s
            if until_s in self._healing:
                self._pause(restart=self._scenario.join_s)
            self._healing = [back_s for back_s in self._healing if back_s > until_s]

    def _spend(self, seconds: float) -> None:
        """Account for a period in which the set of nodes does not change."""
        replicas, absent = self._scenario.replicas, self._absent_replicas()
        if self._free_nodes < 0 and (absent == replicas or not self._policy.continues):
            self.lost_s["queueing"] += seconds
            return
        for cause, left_s in self._outage.items():
            spent_s = min(left_s, seconds)
            self.lost_s[cause] += spent_s
            self._outage[cause] -= spent_s
            seconds -= spent_s
        # The shadow replica adds no progress, unless it stands in for an absent one.
        idle = max(absent, self._policy.name == "shadow")
        if idle:
            self.lost_s["idle_replicas"] += seconds * idle / replicas
        self._running_s += seconds * (1 - idle / replicas)

    def _absent_replicas(self) -> int:
        scenario = self._scenario
        without_nodes = math.ceil(max(0, -self._free_nodes) * scenario.replicas / scenario.nodes)
        return min(scenario.replicas, without_nodes + len(self._healing))

    def _book(self, *, roll_back: bool) -> None:
        """Split the running time into training and stalls.

        With `roll_back`, the part after the last snapshot is lost.
        """
        cycle_s = self._policy.snapshot_s * (1 + self._policy.overhead)
        unsaved_s = self._running_s % cycle_s if roll_back else 0.0
        cycles = (self._running_s - unsaved_s) / cycle_s
        self.productive_s += cycles * self._policy.snapshot_s
        for cause, ratio in self._policy.delays.items():
            self.lost_s[cause] += cycles * self._policy.snapshot_s * ratio
        self.lost_s["recomputed"] += unsaved_s
        self._running_s = 0.0
        if cycles:
            self._history.clear()

    def _migrate(self) -> None:
        self._book(roll_back=False)
        self._pause(migration=self._scenario.migration_s)

    def _fail(self, nodes: int) -> None:
        """Book a failure that takes out this many nodes, or none for a crash.

        If the policy lets the other replicas continue, they pause to regroup while the failed ones
        heal. Otherwise the whole job goes back: to the last step after a rescue, else to the last
        memory snapshot if it has survived (`in_memory`), else to the last checkpoint.
        """
        scenario, policy = self._scenario, self._policy
        # A random factor with mean 1, by which this recovery is slower or faster than usual.
        luck = self._rng.lognormal(-(scenario.recovery_sigma**2) / 2, scenario.recovery_sigma)
        restart_s = luck * (policy.replace_s if nodes else policy.restart_s)
        lost_nodes = max(nodes, -self._free_nodes) if nodes else 0
        in_memory = self._rng.random() >= memory_loss_probability(
            scenario.nodes, lost_nodes, max(2, scenario.replicas)
        )
        # The number of replicas that this failure takes out.
        hit = max(1, math.ceil(nodes * scenario.replicas / scenario.nodes))
        absent = self._absent_replicas() + (hit if self._free_nodes >= 0 else 0)
        if policy.continues and in_memory and absent < scenario.replicas:
            in_flight_s = self._running_s % scenario.step_s
            self._book(roll_back=False)
            self._discard(in_flight_s * lost_share(scenario, policy))
            pause_s = (
                scenario.takeover_s
                if policy.name == "shadow" and absent == 1
                else scenario.regroup_s
            )
            self._pause(detection=luck * scenario.detect_s, restart=luck * pause_s)
            self._healing += [
                self._now_s + luck * scenario.detect_s + restart_s + policy.restore_s
            ] * hit
            return
        step = (
            int((self.productive_s + self._running_s) / scenario.step_s)
            if self._running_s
            else None
        )
        can_rescue = in_memory and policy.rescue_share > 0 and self._running_s >= scenario.step_s
        is_rescued = can_rescue and self._rng.random() < policy.rescue_share
        in_flight_s = (
            self._running_s % (scenario.step_s * (1 + policy.overhead)) / (1 + policy.overhead)
        )
        self._book(roll_back=not is_rescued)
        if is_rescued:
            self._discard(in_flight_s)
        self._healing.clear()
        if not in_memory and policy.name != "full":
            # The snapshots since the last checkpoint are gone.
            if policy.snapshot_s < policy.interval_s:
                self._discard(self._rng.random() * (policy.interval_s - policy.snapshot_s))
            # The last snapshot had not reached storage.
            if self._rng.random() * policy.interval_s < scenario.write_s:
                self._discard(policy.interval_s)
            self._durable_s = self.productive_s
        self._pause(
            detection=luck * scenario.detect_s,
            queueing=scenario.operator_s if policy.name != "full" and self._gives_up(step) else 0.0,
            restart=restart_s + is_rescued * scenario.rescue_s,
            restore=policy.restore_s if in_memory else scenario.read_s,
        )

    def _discard(self, seconds: float) -> None:
        seconds = min(seconds, self.productive_s - self._durable_s)
        self.productive_s -= seconds
        self.lost_s["recomputed"] += seconds

    def _gives_up(self, step: int | None) -> bool:
        """Ask the launcher's own restart policy. It sees the failures since the last snapshot."""
        if self._free_nodes < 0 or self._outage.get("queueing"):
            return False
        self._history.append(
            Failure(at_s=self._now_s, codes=((0, -9),), rank=0, error="SIGKILL", step=step)
        )
        if decide(self._now_s, self._history, DEFAULT_OPTIONS).decision != "stop":
            return False
        self._history.clear()
        return True

    def _pause(self, **phases: float) -> None:
        """Begin an outage, with the seconds of each of its phases by cause.

        A failure during an outage starts the recovery again, but never shortens it.
        """
        if sum(phases.values()) > sum(self._outage.values()):
            self._outage = phases
