"""Assess a sample of this node's hardware with the rules and an optional trained model.

`unbroken health` calls `Monitor.update`, which also records the sample and builds the report. The
launcher's monitor (`cluster/health/monitor.py`) calls only `assess`.
"""

from __future__ import annotations

from pathlib import Path

from unbroken.core.host.hosts import own_node_name
from unbroken.core.ports import Clock, unix_time
from unbroken.health.predictor import Predictor
from unbroken.health.recorder import Recorder
from unbroken.health.records import Finding, Sample
from unbroken.health.report import Report, build_report
from unbroken.health.verdicts import update_verdict


class Monitor:
    """Turns successive samples into reports.

    Args:
        clock: Dates the samples.
        predictor: The rules.
        recorder: Receives every sample, if given. The node's verdict is kept beside the telemetry.
        model_path: A trained model to apply besides the rules.
    """

    def __init__(
        self,
        clock: Clock,
        predictor: Predictor,
        recorder: Recorder | None = None,
        model_path: Path | None = None,
    ) -> None:
        self._clock = clock
        self._predictor = predictor
        self._recorder = recorder
        self._estimator = None
        if model_path is not None:
            from unbroken.health.learning.model import Model, RiskEstimator

            self._estimator = RiskEstimator(Model.load(model_path))

    def update(self, sample: Sample) -> Report:
        """Assess and record the newest sample."""
        findings, risk = self.assess(sample)
        report = build_report(sample, findings)
        report.time, report.node, report.risk = self._clock.utc(), own_node_name(), risk
        if self._recorder is not None:
            self._recorder.record(report.time, sample, failed=report.verdict == "failing")
            update_verdict(self._recorder.root, report.node, unix_time(self._clock), findings, risk)
        return report

    def assess(self, sample: Sample) -> tuple[list[Finding], float | None]:
        """Return the findings for the newest sample, and any model's risk per 30 minutes."""
        now, risk = self._clock.monotonic(), None
        findings = self._predictor.assess(now, sample)
        if self._estimator is not None:
            try:
                risk = self._estimator.estimate(now, sample)
            except ValueError as error:
                sample.unavailable["model"] = str(error)
            if risk is not None and risk >= self._estimator.model.threshold:
                reason = (
                    f"the model estimates a {risk:.0%} risk of failure within "
                    f"{self._estimator.model.horizon_s / 60:g} minutes"
                )
                findings.append(
                    Finding(
                        "host",
                        "suspect",
                        "model",
                        reason,
                        "Take a checkpoint and move the job to another node.",
                    )
                )
            risk = risk and self._estimator.model.per_window(risk)
        return findings, risk
