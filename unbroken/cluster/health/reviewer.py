"""The part of node 0's health monitor that turns all nodes' reports into *verdicts*, such as
healthy, suspect or failing. On a new risk it warns, notifies and requests a snapshot.

If a spare waits, it also requests the *drain* of a failing node, which moves the job off it. With
`migrate=True`, a failing node is drained even without a spare, and a suspect one with a spare. With
False, none is. The option `cordon` has the scheduler keep new jobs off the node.

A node whose fault has passed is on *probation* for a while, before it counts as healthy again.
"""

from __future__ import annotations

import contextlib
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Collection, Sequence
from pathlib import Path
from shlex import quote
from typing import Any

from msgspec.structs import asdict

from unbroken.agent.client import ask_agent
from unbroken.cluster.health.schedulers import SCHEDULERS, cordon
from unbroken.core.journal.events import HEALTH
from unbroken.core.log import logger
from unbroken.core.ports import Clock, unix_time
from unbroken.core.protocol.messages import Note
from unbroken.core.protocol.unprotected import Unprotected
from unbroken.health import drains
from unbroken.health.alerts.outbox import notify
from unbroken.health.files import read_json, write_json
from unbroken.health.job.alerts import Alert, AlertHistory, decide
from unbroken.health.job.diagnosis import (
    Problem,
    bad_links,
    good_rates,
    poorly_connected,
    stragglers,
)
from unbroken.health.job.migration import Decision, decide_drain
from unbroken.health.job.reports import (
    BASELINE_FILE,
    SUMMARY_FILE,
    Baseline,
    JobHealth,
    NodeReport,
    RankTimes,
)
from unbroken.health.options import HealthOptions, Placement
from unbroken.health.records import Finding
from unbroken.health.verdicts import PROBATION_S, update_verdict

HISTORY_FILE = "alerts.json"
DRAINED_FILE = "drained.json"
CONFIRM_INTERVALS = 2
"""A straggler or a bad link must last for this many sampling intervals before it counts."""
AVOID_INTERVALS = 10
"""Transfers return to a node only after it has been fine for this long."""
MAX_UNDELIVERED = 8
MAX_DETAILED_NODES = 1024
"""The summary has the links and readings of the first nodes, and of as many others that are not
healthy.
"""
LOST = Finding(
    "host",
    "failing",
    "node_lost",
    "the node was lost while it ran a job",
    "Check it before it is used again.",
)


class Reviewer:
    """Judges the nodes of one job. `NodeMonitor` calls `review` with their current reports.

    `directory` is where the job's monitors exchange files, and `nodes` is the folder of the
    verdicts.
    """

    def __init__(
        self,
        options: HealthOptions,
        placement: Placement,
        directory: Path,
        nodes: Path,
        clock: Clock,
    ) -> None:
        self._options = options
        self._placement = placement
        self._directory = directory
        self._nodes = nodes
        self._clock = clock
        self._history = read_json(directory / HISTORY_FILE, AlertHistory) or AlertHistory()
        earlier = read_json(directory / SUMMARY_FILE, JobHealth) or JobHealth(0)
        self._verdicts = {verdict.node: verdict for verdict in earlier.nodes}
        # If this node was lost earlier, another node has stored that fault, and the old summary is
        # out of date.
        self._verdicts.pop(placement.node, None)
        self.baseline = Baseline()
        self.risks: dict[int, int] = {}
        self._avoided_until_s: dict[str, float] = {}
        self._members: dict[int, NodeReport] = {}
        self._lost: dict[int, NodeReport] = {}
        self._rank_times: dict[int, RankTimes] = {}
        self._first_seen_s: dict[str, float] = {}
        self._is_unprotected = False
        self._held_back: tuple[str, str] | None = None
        self._undelivered: deque[Note] = deque(maxlen=MAX_UNDELIVERED)

    @property
    def lost(self) -> Collection[int]:
        """The indexes of the lost nodes."""
        return self._lost.keys()

    def lose(self, rank: int, read: Callable[[int], Sequence[NodeReport]]) -> str | None:
        """Mark the node of a rank as lost until it reports again, and return its name if known.

        `read` returns the stored reports for a node index. The node's last one does not count as
        new.
        """
        for report in self._members.values():
            if rank in report.ranks:
                self._lost[report.index] = next(
                    (one for one in read(report.index) if one.node == report.node), report
                )
                self._verdicts[report.node] = update_verdict(
                    self._nodes, report.node, unix_time(self._clock), [LOST]
                )
                if base := self._placement.shared_directory(self._options):
                    # A launcher that is still alive enrols again.
                    with contextlib.suppress(OSError):
                        drains.launcher_path(base, report.node).unlink()
                return report.node
        return None

    def review(self, reports: Sequence[NodeReport]) -> None:
        """Judge the current reports, raise the alert that is due and publish the result."""
        now_s = unix_time(self._clock)
        reports = [report for report in reports if report != self._lost.get(report.index)]
        problems = [
            Problem(report.node, finding) for report in reports for finding in report.findings
        ]
        problems += self._confirmed([*stragglers(reports), *bad_links(reports)])
        findings = defaultdict(list)
        for node, finding in problems:
            findings[node].append(finding)
        self._update_verdicts(now_s, reports, findings)
        problems += [Problem(report.node, LOST) for report in self._lost.values()]
        alert, self._history = decide(now_s, self._history, problems, self._placement.num_nodes)
        if alert is not None:
            self._alert(alert)
        self._deliver()
        if self._options.migrate is not False or self._options.cordon:
            self._consider_draining(now_s, reports)

        self.baseline = Baseline(good_rates(reports), self._avoided(reports))
        self.risks = {
            report.ranks[0]: level
            for report in reports
            if report.ranks and (level := self._verdicts[report.node].risk_level(now_s))
        }
        silent = sorted(
            set(range(self._placement.num_nodes)) - {report.index for report in reports}
        )
        unhealthy = [
            report.node for report in reports if self._verdicts[report.node].state != "healthy"
        ]
        detailed = {
            *(report.node for report in reports[:MAX_DETAILED_NODES]),
            *unhealthy[:MAX_DETAILED_NODES],
        }
        summary = JobHealth(
            checked_s=now_s,
            nodes=list(self._verdicts.values()),
            silent=silent,
            link_faults=findings[""],
            rank_times=self._latest_times(reports),
            links={
                report.node: report.links if report.node in detailed else [] for report in reports
            },
            ranks={report.node: report.ranks for report in reports},
            silent_names={
                index: self._members[index].node
                for index in silent
                if index in self._members and index not in self._lost
            },
            readings={
                report.node: report.readings
                for report in reports
                if report.readings and report.node in detailed
            },
            telemetry=str(self._nodes.absolute()),
            unchecked=dict(Counter(part for report in reports for part in report.unchecked)),
        )
        for name, record in (
            (HISTORY_FILE, self._history),
            (BASELINE_FILE, self.baseline),
            (SUMMARY_FILE, summary),
        ):
            write_json(self._directory / name, record)

    def review_protection(self, problem: Unprotected | None) -> None:
        """Notify once when the run's snapshots begin to be rejected.

        The worker has logged and journalled it.
        """
        if problem is not None and not self._is_unprotected:
            alert = asdict(Alert(str(problem), "failing", [], snapshot=False)) | {
                "unprotected": problem
            }
            notify(
                self._options.destination,
                alert | {"time": self._clock.utc(), "run": self._placement.folder or None},
            )
        self._is_unprotected = problem is not None

    def _latest_times(self, reports: Sequence[NodeReport]) -> dict[int, RankTimes]:
        """Keep a rank's last times while its worker is down.

        Otherwise the last summary of a job would lack the ranks that exit first.
        """
        kept = {
            rank: self._rank_times[rank]
            for report in reports
            for rank in report.ranks
            if rank in self._rank_times
        }
        self._rank_times = kept | {
            rank: times for report in reports for rank, times in report.rank_times.items()
        }
        return self._rank_times

    def _avoided(self, reports: Sequence[NodeReport]) -> frozenset[int]:
        """Return the first rank of each node that transfers of snapshots should avoid for now."""
        now_s = self._clock.monotonic()
        nodes = poorly_connected(reports) | {
            report.node for report in reports if self._verdicts[report.node].state == "failing"
        }
        self._avoided_until_s |= dict.fromkeys(
            nodes, now_s + AVOID_INTERVALS * self._options.interval_s
        )
        return frozenset(
            report.ranks[0]
            for report in reports
            if now_s < self._avoided_until_s.get(report.node, now_s)
        )

    def _confirmed(self, problems: list[Problem]) -> list[Problem]:
        """Return the problems that have lasted for `CONFIRM_INTERVALS` without a break."""
        now_s = self._clock.monotonic()
        self._first_seen_s = {
            problem.key: self._first_seen_s.get(problem.key, now_s) for problem in problems
        }
        return [
            problem
            for problem in problems
            if now_s - self._first_seen_s[problem.key]
            >= CONFIRM_INTERVALS * self._options.interval_s
        ]

    def _update_verdicts(
        self, now_s: float, reports: Sequence[NodeReport], findings: dict[str, list[Finding]]
    ) -> None:
        """Update the verdict of each node that has reported, given its findings.

        Each node's verdict is also stored in a file. A healthy node whose verdict stays the same
        needs no access to that file.
        """
        known = {report.node for report in self._members.values()}
        healthy = {
            node: verdict for node, verdict in self._verdicts.items() if verdict.state == "healthy"
        }
        for report in reports:
            # In a large job, each node has stored its first verdict itself.
            first = report.first_verdict
            is_new = report.node not in self._verdicts and report.node not in known
            if is_new and first is not None and first.state == "healthy":
                healthy[report.node] = first
        # A node that no longer reports, such as a lost one, stays in the summary only while it is
        # unhealthy, and for at most the longest probation. The loop below adds the reporting nodes.
        self._verdicts = {
            node: verdict
            for node, verdict in self._verdicts.items()
            if verdict.at(now_s).state != "healthy"
            and now_s - verdict.since_s < PROBATION_S["failing"]
        }
        for report in reports:
            self._members[report.index] = report
            self._lost.pop(report.index, None)
            verdict, own = healthy.get(report.node), findings[report.node]
            if verdict is None or verdict.updated(now_s, own, report.model_risk) != verdict:
                verdict = update_verdict(self._nodes, report.node, now_s, own, report.model_risk)
            self._verdicts[report.node] = verdict
            # Warn once, when a node with a recent fault joins the job.
            if verdict.state == "probation" and report.node not in known:
                logger.warning(
                    "health: %s is on probation after: %s", report.node, verdict.reasons[0].reason
                )

    def _alert(self, alert: Alert) -> None:
        placement, options = self._placement, self._options
        facts = asdict(alert) | {
            "snapshot": alert.snapshot and placement.run is not None and placement.index == 0
        }
        advice = " Requesting a snapshot." if facts["snapshot"] else ""
        live = [
            node for node in alert.nodes if all(node != lost.node for lost in self._lost.values())
        ]
        if (
            alert.snapshot
            and live
            and placement.min_nodes
            and not options.migrate
            and (base := placement.shared_directory(options))
        ):
            advice += f" To move the job off the node: unbroken drain {quote(str(base))} {live[0]}"
        self._report(f"health: {alert.text}{advice}", facts)

    def _consider_draining(self, now_s: float, reports: Sequence[NodeReport]) -> None:
        """Have an unhealthy node drained or cordoned, if the options and the spares allow it."""
        options, base = self._options, self._placement.shared_directory(self._options)
        states = ("failing", "suspect") if options.migrate else ("failing",)
        verdicts = [self._verdicts[report.node] for report in reports]
        verdicts = [verdict for verdict in verdicts if verdict.state in states]
        if base is None or not verdicts:
            return
        requests = drains.read_drains(base)
        drained_s = read_json(self._directory / DRAINED_FILE, dict[str, float]) or {}
        training = {report.node for report in reports}
        spares = (
            drains.spares(drains.read_roster(base, now_s, without=training), requests)
            if options.migrate is not False
            else []
        )
        has_spare = any(spare.state in ("healthy", "probation") for spare in spares)
        moves = options.migrate or has_spare
        if not (moves or options.cordon):
            return
        decision = decide_drain(
            now_s,
            drained_s,
            [verdict for verdict in verdicts if verdict.node not in requests],
            num_nodes=self._placement.num_nodes,
            has_spare=has_spare,
            confirm_s=CONFIRM_INTERVALS * options.interval_s,
        )
        # A drain that is held back for the same reason as before has been reported already.
        if decision is None or (decision.node, decision.held_back) == self._held_back:
            return
        if decision.held_back:
            self._held_back = decision.node, decision.held_back
            text = (
                f"{decision.node} is not drained automatically: {decision.held_back}. To drain "
                f"it: unbroken drain {quote(str(base))} {decision.node}"
            )
            self._report_action("hold", decision, text)
            return
        # Record the drain first, so that no later error can lift the rate limit.
        write_json(self._directory / DRAINED_FILE, drained_s | {decision.node: now_s})
        # Cordon before the drain, because a drain of node 0 ends this reviewer.
        scheduler = self._cordon(decision)
        if moves:
            drains.write(
                base,
                drains.Drain(decision.node, decision.reason, "risk", now_s, scheduler=scheduler),
            )

    def _cordon(self, decision: Decision) -> str:
        """Return the scheduler in which the node is now cordoned, or ""."""
        if not (scheduler := self._options.cordon):
            return ""
        try:
            cordon(scheduler, decision.node, decision.reason)
        except OSError as error:
            self._report_action(
                "cordon_failed",
                decision,
                f"{decision.node} could not be {SCHEDULERS[scheduler]}: {error}.",
            )
            return ""
        self._report_action(
            "cordon",
            decision,
            f"{decision.node} is {SCHEDULERS[scheduler]}, because {decision.reason}.",
        )
        return scheduler

    def _report_action(self, action: str, decision: Decision, text: str) -> None:
        self._report(
            f"health: {text}",
            {"action": action, "text": text, "nodes": [decision.node], "reason": decision.reason},
        )

    def _report(self, line: str, facts: dict[str, Any]) -> None:
        """Log, journal and notify."""
        logger.warning("%s", line)
        self._undelivered.append(
            Note(name=HEALTH.name, at={"alert": self._clock.monotonic()}, facts=facts)
        )
        self._deliver()
        notify(
            self._options.destination,
            facts | {"time": self._clock.utc(), "run": self._placement.folder or None},
        )

    def _deliver(self) -> None:
        """Hand the pending journal entries to the agent, or keep them if it does not answer."""
        if self._undelivered and ask_agent(self._placement.run, self._undelivered) is not None:
            self._undelivered.clear()
