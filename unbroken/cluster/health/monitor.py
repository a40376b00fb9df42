"""The health monitor of one node: it samples the hardware and the ranks, probes the links to its
neighbours and records telemetry. It writes a report to the shared folder, for node 0's `Reviewer`.

A `Placement` is the node's position in the job. A *finding* is one problem, such as an ECC error,
and a node's *verdict* sums its findings up. The *baseline* is the reviewer's answer: the speed of a
good link, and the nodes to avoid. From it and its probes, the monitor writes the *routes*, which
tell the agent how to send snapshots to other nodes.
"""

from __future__ import annotations

import contextlib
import math
import re
from bisect import bisect
from collections.abc import Sequence
from pathlib import Path

import msgspec
import psutil
from msgspec.structs import asdict, replace

from unbroken.agent.client import ask_agent
from unbroken.cluster.health.reviewer import LOST, Reviewer
from unbroken.core.errors import MissingExtra
from unbroken.core.host.os import HANG_EXIT_CODE
from unbroken.core.journal.records import parse
from unbroken.core.log import logger
from unbroken.core.ports import Clock, unix_time
from unbroken.core.protocol import unprotected
from unbroken.core.protocol.copy_failure import NEWS_KEY, CopyFailure
from unbroken.core.protocol.messages import StatusReply
from unbroken.core.protocol.unprotected import Unprotected
from unbroken.core.restarts.failures import Failure
from unbroken.health.alerts.job_events import copy_alert
from unbroken.health.alerts.outbox import notify
from unbroken.health.collectors.sampler import collect, node_collectors
from unbroken.health.files import job_directory, read_json, write_json
from unbroken.health.indicators import INDICATORS
from unbroken.health.job.gathering import Gatherer
from unbroken.health.job.reports import (
    BASELINE_FILE,
    Baseline,
    NodeReport,
    RankTimes,
    node_readings,
    read_reports,
    report_path,
    write_report,
)
from unbroken.health.monitor import Monitor
from unbroken.health.network.links import Link
from unbroken.health.network.prober import Prober, neighbours
from unbroken.health.network.routes import Routes, routes_path
from unbroken.health.options import HealthOptions, Placement
from unbroken.health.predictor import Predictor
from unbroken.health.recorder import Recorder
from unbroken.health.records import MIB, Device, Finding, worst
from unbroken.health.report import blind_spots
from unbroken.health.verdicts import update_verdict
from unbroken.store.tiers.choose import is_object
from unbroken.worker.link import Ask, tell

PROBES_PER_SAMPLE = 8
MIN_TICK_S = 0.1
SOURCE_TIMEOUT_S = 10.0
KERNEL_LOG_S = 3600.0
MAX_FINDINGS = 32
NODES_REVIEWED_PER_S = 1000
"""A review visits every node, so news waits a second after the last review per this many nodes."""

_DEVICE_ERROR = re.compile(
    r"\b(ECC|NVLink|Xid)\b|unspecified launch failure|(CUDA|HIP) error: unknown error|busy or "
    r"unavailable"
)


class NodeMonitor:
    """Samples one node's hardware and ranks, and publishes its health report.

    Call `tick` every `tick_s` seconds.

    `root` is the directory that contains `dev`, `proc` and `sys`.

    A node without ranks only checks its hardware and keeps its own verdict, by which the leader
    chooses among spares.
    """

    def __init__(
        self, options: HealthOptions, placement: Placement, clock: Clock, root: Path = Path("/")
    ) -> None:
        self.tick_s = max(MIN_TICK_S, options.interval_s / PROBES_PER_SAMPLE)
        self._options = options
        self._clock = clock
        checks = [options.check] if options.check else []
        self._collectors = node_collectors(
            clock,
            timeout_s=SOURCE_TIMEOUT_S,
            since_s=KERNEL_LOG_S,
            dcgm_url=options.dcgm,
            checks=checks,
            root=root,
        )
        try:
            self._hardware = Monitor(
                clock, Predictor(), model_path=Path(options.model) if options.model else None
            )
        except (ValueError, MissingExtra) as error:
            logger.warning("health_model is ignored: %s", error)
            self._hardware = Monitor(clock, Predictor())
        self._faults: list[Finding] = []
        self._join(placement)

    def tick(self, placement: Placement, failures: Sequence[Failure] = ()) -> None:
        """Probe one link, and take a sample if one is due or the job has failed.

        Raises OSError if a result cannot be stored.
        """
        for failure in failures:
            self._store_loss(failure)
        known = self._faults
        if (launch := tell(Ask(), placement.link)) is not None:
            self._faults = list(launch.faults.values())
        is_due = (
            bool(failures)
            or known != self._faults
            or self._clock.monotonic() - self._sampled_s >= self._options.interval_s
        )
        if (is_due or placement != self._placement) and _lacks_run(placement):
            placement = replace(placement, folder="", run=None)
        if placement != self._placement:
            self.close()
            self._join(placement)
            is_due = True
        self._review_copy()
        try:
            if is_due:
                self._sample()
            for failure in failures:
                self._record_failure(failure)
            if self._prober is not None:
                self._probe(self._prober, refresh=is_due)
                if self._gatherer.relays:
                    self._gatherer.relay(self._fresh_since_s, is_due=is_due)
        finally:  # a full disk must not silence the alerts
            if self._reviewer is not None:
                self._review(self._reviewer, is_due)
        if self._prober is not None:
            risks = self._reviewer.risks if self._reviewer is not None else {}
            self._write_routes(replace(self._prober.routes(self._baseline.avoided), risks=risks))

    def close(self) -> None:
        """Stop listening, and withdraw this node's report and routes."""
        if self._options.notify:  # the job may have ended since the last sample
            self._review_protection(ask_agent(self._placement.run))
        self._review_copy()
        if self._prober is not None:
            self._prober.close()
        if self._placement.is_spare:
            return
        self._gatherer.withdraw()
        for path in (
            report_path(self._directory, self._placement.index),
            routes_path(self._directory, self._placement.ranks[0]),
        ):
            with contextlib.suppress(OSError):
                path.unlink()

    def _join(self, placement: Placement) -> None:
        """Start afresh at a position in the job: at first, and whenever the placement changes."""
        self._placement, options, run = placement, self._options, _run_in_folder(placement)
        self._nodes = placement.verdicts_directory(options)
        self._directory = job_directory(*run[:2]) if run else self._nodes / ".jobs" / placement.job
        # Without a shared folder, the monitors cannot exchange reports, and each reviews itself.
        is_shared = placement.num_nodes > 1 and bool(run or options.dir)
        self._prober = (
            Prober(placement.master, placement.ranks[0])
            if is_shared and not placement.is_spare
            else None
        )
        reviews = placement.index == 0 or not (is_shared or placement.is_spare)
        self._reviewer = (
            Reviewer(options, placement, self._directory, self._nodes, self._clock)
            if reviews
            else None
        )
        self._report = NodeReport(
            placement.node,
            placement.index,
            placement.ranks,
            contact=self._prober.contact if self._prober else None,
        )
        self._recorder: Recorder | None = None
        self._routes: Routes | None = None
        self._gatherer = Gatherer(
            self._directory,
            placement.index if self._prober else 0,
            placement.num_nodes if self._prober else 1,
        )
        self._reviewed_s: float = -math.inf
        self._announced: set[tuple[str, str, str]] | None = None
        self._baseline: Baseline = Baseline()
        self._source: int | None = None  # the index of the node whose snapshots this one copies
        self._sampled_s: float = -math.inf
        self._fresh_since_s: float = math.inf

    def _sample(self) -> None:
        self._sampled_s = self._clock.monotonic()
        status = ask_agent(self._placement.run)
        self._review_protection(status)
        rank_times = msgspec.convert(
            status.facts.get("rank_times", {}) if status else {},
            dict[int, RankTimes],
            str_keys=True,
        )
        if status is not None and (rank := status.facts.get("copies_from")) is not None:
            # The link to that node is probed too.
            self._source = bisect(self._placement.first_ranks, rank) - 1
        self._report = replace(
            self._report, rank_times=rank_times, links=self._prober.links if self._prober else []
        )
        sample = collect(self._collectors, self._clock, SOURCE_TIMEOUT_S)
        sample.devices += _job_devices(self._report)
        findings, risk = self._hardware.assess(sample)
        findings = sorted(
            [*self._faults, *findings], key=lambda finding: finding.severity != "failing"
        )[:MAX_FINDINGS]
        self._report = replace(
            self._report,
            findings=findings,
            model_risk=risk,
            cpu_busy_pct=psutil.cpu_percent(),
            time=self._clock.utc(),
        )
        self._report = replace(
            self._report, readings=node_readings(sample.devices), unchecked=blind_spots(sample)
        )
        self._publish()
        if self._options.record_mib:
            self._recorder = self._recorder or self._recorder_for(self._report.node)
            self._recorder.record(self._report.time, sample, failed=worst(findings) == "failing")

    def _review_protection(self, status: StatusReply | None) -> None:
        """On node 0, have the reviewer alert if the agent says that the run is not protected."""
        if status is not None and self._reviewer is not None and self._placement.index == 0:
            self._reviewer.review_protection(
                parse(status.facts.get(unprotected.STATUS_KEY), Unprotected)
            )

    def _review_copy(self) -> None:
        """Alert on each new failure of the `copy_to` copy, without waiting for a sample."""
        options, placement = self._options, self._placement
        if not options.notify or placement.index != 0:
            return
        if (status := ask_agent(placement.run, takes_news=True)) is None:
            return
        for news in msgspec.convert(status.facts.get(NEWS_KEY, []), list[CopyFailure]):
            if options.wants_events or not news.is_over:
                notify(options.destination, copy_alert(news, placement.folder or None, self._clock))

    def _publish(self) -> None:
        self._create(self._nodes)
        if self._placement.is_spare:
            update_verdict(
                self._nodes,
                self._report.node,
                unix_time(self._clock),
                self._report.findings,
                self._report.model_risk,
            )
            return
        if self._gatherer.is_relayed and self._report.first_verdict is None:
            report = self._report
            verdict = update_verdict(
                self._nodes, report.node, unix_time(self._clock), report.findings, report.model_risk
            )
            self._report = replace(report, first_verdict=verdict)
        self._create(self._directory)
        # Reports that are older than three samples, on the file server's clock, are stale.
        self._fresh_since_s = write_report(self._directory, self._report) - 3 * max(
            self._options.interval_s, SOURCE_TIMEOUT_S
        )
        problems = {
            (finding.device, finding.rule, str(finding.severity))
            for finding in self._report.findings
        }
        problems |= _link_faults(self._report.links)
        if problems != self._announced:
            self._gatherer.announce()
            self._announced = problems

    def _create(self, directory: Path) -> None:
        if not directory.is_dir() and not _lacks_run(self._placement):
            directory.mkdir(parents=True, exist_ok=True)

    def _store_loss(self, failure: Failure) -> None:
        """Record in a lost node's verdict that it has failed. The first surviving node does that.

        The reviewer misses the loss if it ran on that node, or if the job has already shrunk.
        """
        is_first = self._placement.index == (1 if failure.index == 0 else 0)
        was_member = is_first and self._sampled_s > -math.inf
        is_dead = failure.is_node_lost and not failure.is_cut_off
        if was_member and is_dead and failure.node and not failure.asked_to_end:
            update_verdict(self._nodes, failure.node, unix_time(self._clock), [LOST])

    def _record_failure(self, failure: Failure) -> None:
        """Keep the telemetry of the node that caused a failure.

        Node 0 does that for a node that is gone.
        """
        if failure.asked_to_end or failure.is_cut_off:
            return
        node = self._report.node if failure.rank in self._placement.ranks else None
        if failure.is_node_lost:
            node = (
                None
                if self._reviewer is None
                else self._reviewer.lose(
                    failure.rank,
                    lambda index: read_reports(self._directory, [index], self._fresh_since_s),
                )
            )
        if node is not None and self._options.record_mib:
            code = dict(failure.codes).get(failure.rank, 0)
            is_fault = (
                code < 0 or code == HANG_EXIT_CODE or bool(_DEVICE_ERROR.search(failure.error))
            )
            self._recorder_for(node).preserve(self._clock.utc(), failed=is_fault)

    def _recorder_for(self, node: str) -> Recorder:
        return Recorder(self._nodes, node, self._options.record_mib * MIB)

    def _probe(self, prober: Prober, *, refresh: bool) -> None:
        wanted = neighbours(self._placement.index, self._placement.num_nodes)
        if self._source is not None and self._source not in (self._placement.index, *wanted):
            wanted.append(self._source)
        if refresh or len({link.peer for link in prober.links}) < len(wanted):
            reports = read_reports(self._directory, wanted, self._fresh_since_s)
            prober.set_peers(
                {report.index: report.contact for report in reports if report.contact is not None}
            )
            self._baseline = read_json(self._directory / BASELINE_FILE, Baseline) or Baseline()
        prober.probe_next(self._baseline.bytes_per_s, self._source)
        if _link_faults(prober.links) != _link_faults(self._report.links):
            self._report = replace(self._report, links=prober.links)
            self._publish()

    def _write_routes(self, routes: Routes) -> None:
        if routes != self._routes:
            write_json(routes_path(self._directory, self._placement.ranks[0]), routes)
            self._routes = routes

    def _review(self, reviewer: Reviewer, is_due: bool) -> None:
        now_s = self._clock.monotonic()
        is_rested = now_s - self._reviewed_s >= self._placement.num_nodes // NODES_REVIEWED_PER_S
        if not is_due and not is_rested:
            return
        if self._gatherer.take_news() or is_due:
            self._reviewed_s = now_s
            reviewer.review(
                [self._report, *self._gatherer.others(self._fresh_since_s, newest_of=reviewer.lost)]
            )
            self._baseline = reviewer.baseline


def _link_faults(links: list[Link]) -> set[tuple[str, str, str]]:
    return {(link.interface, link.address, link.state) for link in links if link.is_degraded}


def _lacks_run(placement: Placement) -> bool:
    """Return True if the run folder is not yet created, refused or deleted."""
    folder = placement.folder
    return bool(folder) and not is_object(folder) and not Path(folder, "run.json").exists()


def _run_in_folder(placement: Placement) -> tuple[str, str, int] | None:
    """Return the job's run, unless it is in a bucket.

    Monitors only exchange files through a file system.
    """
    return None if placement.run is None or is_object(placement.run[0]) else placement.run


def _job_devices(report: NodeReport) -> list[Device]:
    """Present ranks and links as devices, so that they are recorded and a model can learn from
    them.
    """
    readings = [
        (Device(f"rank{rank}", "rank", "heartbeat"), asdict(times))
        for rank, times in report.rank_times.items()
    ]
    readings += [
        (Device(f"{link.interface}:node{link.peer}", "link", "probe"), asdict(link))
        for link in report.links
    ]
    for device, values in readings:
        device.values = {
            name: values[name] for name in INDICATORS[device.kind] if values[name] is not None
        }
    return [device for device, _ in readings]
