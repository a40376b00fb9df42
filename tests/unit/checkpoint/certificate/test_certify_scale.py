"""A long run is certified in one pass: memory per step stays small."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.rigs.synthetic_run import SyntheticRun
from unbroken.store.tiers.disk import DiskTier

pytestmark = pytest.mark.long


ROOT = Path(__file__).resolve().parents[4]

MEASURE = """
import json, resource, sys
from unbroken.checkpoint.certificate.certify import certify
from unbroken.store.tiers.disk import DiskTier
certificate = certify(DiskTier(sys.argv[1]))
peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
print(json.dumps([certificate.certified, certificate.steps, peak]))
"""


def measure(folder: Path, num_steps: int) -> int:
    """Peak bytes of certifying a run of so many steps, in a process of its own."""
    run = SyntheticRun(DiskTier(str(folder)))
    run.begin()
    for _ in range(10):
        run.train(num_steps // 10)
        run.save()
    done = subprocess.run(
        [sys.executable, "-c", MEASURE, str(folder)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
        timeout=600,
    )
    certified, steps, peak_bytes = json.loads(done.stdout)
    assert (certified, steps) == (True, num_steps)
    return peak_bytes


def test_memory_does_not_grow_with_the_journal(tmp_path: Path) -> None:
    small = measure(tmp_path / "small", 2_000)
    large = measure(tmp_path / "large", 40_000)
    assert large - small < 24 << 20


@pytest.mark.slow
@pytest.mark.timeout(1200)
def test_campaign_a_million_steps_within_200_megabytes(tmp_path: Path) -> None:
    peak_bytes = measure(tmp_path / "run", 1_000_000)
    assert peak_bytes < 200e6
