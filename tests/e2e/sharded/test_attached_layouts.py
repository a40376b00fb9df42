"""An unchanged, attached script with a divided model is killed, under default settings."""

import json

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.forked_ranks import engine, starts
from tests.rigs.rescues import results
from unbroken.training.snapshots.memory_schedule import FIRST_AFTER_S

pytestmark = [
    pytest.mark.long,
    pytest.mark.warm,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("runtime"),
]

STEPS, KILLED_STEP = 8, 6
STEP_S = FIRST_AFTER_S / 2
"""The first snapshot is then complete before the kill."""


@pytest.mark.parametrize(
    ("stack", "layout", "ranks"),
    [
        ("trainer", "fsdp2", 3),
        ("trainer", "hsdp", 4),
        ("trainer", "tensor", 4),
        ("lightning", "fsdp2", 3),
        ("lightning", "hsdp", 4),
        ("lightning", "tensor", 4),
        ("accelerate", "fsdp2", 3),
        ("accelerate", "hsdp", 4),
        ("accelerate", "tensor", 2),
        ("fabric", "fsdp2", 3),
        ("lightning", "zero3", 3),
        ("accelerate", "zero3", 3),
        ("fabric", "zero3", 3),
    ],
)
def test_I13_a_killed_job_resumes_from_memory_to_the_plain_bits(tmp_path, stack, layout, ranks):
    command = ["torchrun", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={ranks}"]
    command += [UNMODIFIED / "parallel_layouts.py", stack, layout]
    env = {"DS_ACCELERATOR": "cpu", "HF_HUB_OFFLINE": "1", "UNBROKEN_LOSE_AT_MOST": None}
    path = [engine("deepspeed")] if layout == "zero3" else []
    expected = results(Job(tmp_path / "plain", command, env=env, path=path).finish().folder)
    shares = [share for _, share in map(json.loads, expected)]
    assert len(shares) == ranks and max(shares) < 0.8, "the model must really be divided"

    job = Job(
        tmp_path / "job",
        command,
        attach=["--loops"] if stack in ("accelerate", "fabric") else [],
        kills=f"step:{KILLED_STEP}:1",
        env=env | {"SABOTAGE_STEP_S": str(STEP_S)},
        path=path,
    ).finish()
    assert results(job.folder) == expected, job.errors[-6000:]
    _, (resumed, source) = starts(job.run)
    assert 0 < resumed <= KILLED_STEP and source == "memory", job.errors[-6000:]
    certificate = unbroken.open(job.run).certify()
    assert (certificate.grade, certificate.steps) == ("sequence", STEPS), certificate
