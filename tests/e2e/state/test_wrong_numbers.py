"""An unchanged job meets a hard batch, a flipped bit and a device that miscomputes for good, and
ends in the plain command's bits.
"""

import json

import pytest

import unbroken
from tests.rigs.attached import UNMODIFIED, Job
from tests.rigs.faulty_cluster import Step
from tests.rigs.forked_ranks import engine
from tests.rigs.rescues import results
from unbroken.reporting.ledger import read_ledger
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

pytestmark = [pytest.mark.long, pytest.mark.warm, pytest.mark.timeout(900)]

ENV = {
    "CUDA_VISIBLE_DEVICES": "0,1,2,3",
    "GLOO_SOCKET_IFNAME": "lo",
    "UNBROKEN_ANOMALIES": "watch=repeat",
    "UNBROKEN_VERIFY": "10%",
    "UNBROKEN_LOSE_AT_MOST": None,
}


def train(folder, stack, *faults, attach=None):
    command = [
        "torchrun",
        "--standalone",
        "--local-addr",
        "127.0.0.1",
        "--nproc-per-node",
        3,
        UNMODIFIED / "wrong_numbers.py",
    ]
    path = [engine("deepspeed")] if stack == "zero3" else []
    Job(folder, [*command, folder, stack, *faults], attach=attach, env=ENV, path=path).finish()
    return [(folder / f"weights-{rank}").read_text() for rank in range(3)]


@pytest.mark.parametrize(
    ("stack", "flags"), [("fsdp2", ["--loops"]), ("zero3", ["--loops"]), ("lightning", [])]
)
def test_the_data_is_kept_and_the_work_of_the_device_is_not(tmp_path, stack, flags):
    folder = tmp_path / "job"
    assert train(folder, stack, "hard", "flip", "lasting", attach=flags) == train(
        tmp_path / "plain", stack, "hard"
    )

    steps = [Step(*json.loads(line)) for line in (folder / "steps").read_text().splitlines()]
    assert {step.rank: step.device for step in steps} == {0: "0", 1: "3", 2: "2"}
    ledger = read_ledger(Repository.open(DiskTier(str(folder / "run"))))
    hard, flip = ledger.spikes
    assert (hard.step, hard.outcome, hard.rank, hard.samples) == (20, "data", 2, (456, 479))
    assert (flip.step, flip.outcome) == (32, "hardware")
    assert [(one.step, one.ranks) for one in ledger.corruptions] == [(32, ()), (50, (1,))]
    assert unbroken.open(folder / "run").certify().certified


def test_a_flipped_weight_of_one_replica_is_named_and_undone_with_default_settings(tmp_path):
    command = ["torchrun", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=3"]
    command += [UNMODIFIED / "loops/gpt_loop.py", "result"]
    flip = {"at": "step.applied", "step": 5, "rank": 1, "generation": 0}
    flip |= {"action": "flip", "target": "weights"}
    env = {"UNBROKEN_LOSE_AT_MOST": None, "UNBROKEN_FAULTS": json.dumps([flip])}
    plain = Job(tmp_path / "plain", command).finish()
    job = Job(tmp_path / "job", command, attach=["--loops"], env=env).finish()
    assert results(job.folder) == results(plain.folder) != []
    certificate = unbroken.open(job.run).certify()
    assert [(one.kind, one.ranks) for one in certificate.corruptions] == [("state", (1,))]
    assert certificate.certified


def test_a_device_that_keeps_causing_spikes_gives_way_to_the_spare(tmp_path):
    folder = tmp_path / "job"
    assert train(folder, "fsdp2", "often", attach=["--loops"]) == train(tmp_path / "plain", "fsdp2")
    steps = [Step(*json.loads(line)) for line in (folder / "steps").read_text().splitlines()]
    assert {step.rank: step.device for step in steps} == {0: "0", 1: "3", 2: "2"}
