"""The lasting verdict on a node.

It outlives monitors and jobs, and a node that recovers is on probation first.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Literal

from msgspec import Struct
from msgspec.structs import replace

from unbroken.core.log import logger
from unbroken.health.files import NODES, node_directory, read_json, write_json
from unbroken.health.records import Finding, worst

State = Literal["healthy", "probation", "suspect", "failing"]

FILE_NAME = "verdict.json"
PROBATION_S = {"suspect": 3600, "failing": 86400}
DAILY_RISK = {"healthy": 0.0042, "probation": 0.22, "suspect": 0.4, "failing": 1.0}
"""The first two are the fault rate and the relapse rate of the InfiniteHBD trace.

The others are assumptions.
"""


class NodeVerdict(Struct, frozen=True):
    """A node's state. Times are in Unix seconds.

    Attributes:
        reasons: The current findings, or on probation the last ones.
        probation_until_s: The node is not healthy before this time.
        model_risk: A trained model's latest estimate, if one is used.
    """

    node: str
    state: State = "healthy"
    since_s: float = 0
    reasons: tuple[Finding, ...] = ()
    probation_until_s: float = 0
    model_risk: float | None = None

    def at(self, now_s: float) -> NodeVerdict:
        """Return the verdict at a later time.

        Probation expires by itself; a fault stands until the node is checked again.
        """
        if self.state == "probation" and now_s >= self.probation_until_s:
            return replace(self, state="healthy", since_s=self.probation_until_s, reasons=())
        return self

    def risk_level(self, now_s: float) -> int:
        """Return the node's place in the order of risks. 0 means that nothing speaks against it."""
        return list(DAILY_RISK).index(self.at(now_s).state)

    def updated(
        self, now_s: float, findings: Sequence[Finding], model_risk: float | None = None
    ) -> NodeVerdict:
        """Return the verdict after a new check."""
        state: State = worst(findings) if findings or self.state == "healthy" else "probation"
        reasons = (
            tuple(sorted(findings, key=lambda finding: finding.severity != "failing"))
            or self.reasons
        )
        verdict = replace(self, reasons=reasons, model_risk=model_risk and round(model_risk, 2))
        if state != self.state:
            until_s = max(self.probation_until_s, now_s + PROBATION_S.get(self.state, 0))
            verdict = replace(verdict, state=state, since_s=now_s, probation_until_s=until_s)
        return verdict.at(now_s)


def update_verdict(
    root: Path,
    node: str,
    now_s: float,
    findings: Sequence[Finding],
    model_risk: float | None = None,
) -> NodeVerdict:
    """Apply a check to the verdict that is stored under `root`, and return the result.

    A write error is only logged.
    """
    path = node_directory(root, node) / FILE_NAME
    stored = read_json(path, NodeVerdict)
    verdict = (stored or NodeVerdict(node, since_s=now_s)).updated(now_s, findings, model_risk)
    if verdict != stored:
        try:
            path.parent.mkdir(exist_ok=True)
            write_json(path, verdict)
        except OSError as error:
            logger.warning("Cannot store the verdict in %s: %s", path, error)
    return verdict


def daily_risks(directory: Path, now_s: float) -> dict[str, float]:
    """Return each node's probability of failing within a day.

    Args:
        directory: A run folder or a health directory.
        now_s: Unix time.

    Raises:
        ValueError: The directory has no verdict.
    """
    root = directory / NODES if (directory / NODES).is_dir() else directory
    verdicts = [
        verdict.at(now_s)
        for path in root.glob(f"*/{FILE_NAME}")
        if (verdict := read_json(path, NodeVerdict))
    ]
    if not verdicts:
        raise ValueError(
            f"{directory} has no verdicts. Give a monitored run's folder, its health_dir, or the "
            "DIR of `health --record`."
        )
    return {
        verdict.node: max(DAILY_RISK[verdict.state], verdict.model_risk or 0)
        for verdict in verdicts
    }
