"""An unchanged job loses a node without a spare, and gets one back."""

import json
from itertools import groupby

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.forked_ranks import engine
from tests.rigs.resizing import shrink_and_grow

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.usefixtures("runtime"),
]


def used_samples(job):
    """Return the samples that have had a gradient, in the last attempt of each step."""
    steps = {}
    lines = map(json.loads, (job.folder / "used").read_text().splitlines())
    for (step, _), batches in groupby(lines, lambda line: line[:2]):
        steps[step] = sorted(sample for *_, ids in batches for sample in ids)
    return steps


@pytest.mark.parametrize(("stack", "nodes"), [("zero3", 4), ("lightning", 2)])
def test_it_uses_each_sample_once_and_ends_with_the_plain_commands_loss(tmp_path, stack, nodes):
    def start(folder="resized", ranks=1, env=None, **options):
        command = [
            "python",
            "-m",
            "torch.distributed.run",
            f"--nproc-per-node={ranks}",
            "--rdzv-backend=c10d",
            "--rdzv-endpoint=localhost:0",
        ]
        command += [UNMODIFIED / "without_dropout.py", stack, nodes]
        env = {"DS_ACCELERATOR": "cpu", "HF_HUB_OFFLINE": "1", "UNBROKEN_LOSE_AT_MOST": None} | (
            env or {}
        )
        return Job(
            tmp_path / folder,
            command,
            env=env,
            path=[engine("deepspeed")] * (stack == "zero3"),
            **options,
        )

    job = shrink_and_grow(start, nodes - 1, nodes, lose_in="step:7", grow_in="step:15")
    plain = start("plain", nodes).finish()
    steps = used_samples(job)
    assert steps == used_samples(plain)
    assert sorted(sample for samples in steps.values() for sample in samples) == list(
        range(24 * nodes * 4)
    )
    assert float((job.folder / "loss").read_text()) == pytest.approx(
        float((plain.folder / "loss").read_text()), rel=1e-5
    )
    certificate = unbroken.open(job.run).certify()
    assert (certificate.world_sizes, certificate.problems) == ([nodes, nodes - 1, nodes], [])
    assert certificate.grade == "inexact"
