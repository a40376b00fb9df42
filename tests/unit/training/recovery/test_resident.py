"""A restore into the tensors that a process already has."""

from types import SimpleNamespace

import pytest
import torch
from msgspec.structs import replace

import unbroken
from unbroken.core.ports import SystemClock
from unbroken.core.protocol.messages import Plan
from unbroken.state import tensors
from unbroken.state.parts import Parts
from unbroken.state.rng import RngState
from unbroken.state.training_state import TrainingState
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier
from unbroken.training.recovery.rank_reader import RankReader
from unbroken.training.recovery.resident import Resident
from unbroken.training.recovery.sources import InMemory
from unbroken.training.session import standby
from unbroken.worker.standby.parking import Rules

CPU = torch.device("cpu")
LARGE_BYTES = 96 * 96 * 4


def build():
    model = torch.nn.Sequential(
        torch.nn.Linear(96, 96).requires_grad_(False), torch.nn.Linear(96, 96)
    )
    return model, torch.optim.AdamW(model[1].parameters())


def values(model, optimizer):
    return model.state_dict(), optimizer.state_dict()["state"]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder, (model, optimizer) = tmp_path_factory.mktemp("resident"), build()
    data = unbroken.Batches(torch.utils.data.TensorDataset(torch.randn(8, 96)), global_batch=4)
    run = unbroken.Run(
        folder, model=model, optimizer=optimizer, data=data, total_steps=2, lose_at_most="1 step"
    )
    for batch in run:
        for micro in batch:
            micro.backward(model(micro.x).square().mean())
        run.step()
        run.save(milestone=True, wait=True)
    tier = DiskTier(str(folder))
    return (
        tier,
        {commit.step: commit for commit in Repository.open(tier).visible()},
        values(model, optimizer),
    )


class Process:
    def __init__(self, trained):
        self.tier, self.commits, _ = trained
        self.model, self.optimizer = build()
        self.stack = TrainingState(
            Parts(models={"": self.model}, optimizers={"": self.optimizer}), RngState(0, CPU)
        )
        last = self.commits[2]
        plan = Plan(run_id="", generation=1, step=2, source="disk")
        self.plan = replace(
            plan, stored_generation=last.generation, stored_world_size=1, state_root=last.state_root
        )

    def restore(self, resident):
        loaded = resident.read(RankReader(None, self.tier, 0, 1), self.plan, InMemory())
        return resident.restore(self.stack, self.plan, loaded), loaded.bytes_from


@pytest.mark.parametrize(
    ("step", "is_cancelled", "held"), [(2, False, 4), (2, True, 1), (1, False, 0)]
)
def test_a_standby_reads_only_what_it_does_not_hold(trained, step, is_cancelled, held):
    process = Process(trained)
    resident = Resident.of(process.stack)
    resident.follow(process.tier, process.commits[step], CPU, lambda: is_cancelled)
    kept, bytes_from = process.restore(resident)
    assert (
        kept
        and bytes_from["standby"] == held * LARGE_BYTES
        and bytes_from["storage"] // LARGE_BYTES == 4 - held
    )
    torch.testing.assert_close(values(process.model, process.optimizer), trained[2], rtol=0, atol=0)


def test_a_standby_keeps_its_frozen_tensors_if_a_drain_commits_just_before_the_promotion(
    trained, monkeypatch
):
    process, commits, promoted = (
        Process(trained),
        iter([trained[1][0], trained[1][2]]),
        iter([False, True]),
    )
    monkeypatch.setattr(standby, "_newest", lambda *_: next(commits))
    monkeypatch.setattr(standby, "tier_at", lambda _: process.tier)
    monkeypatch.setattr(standby, "prefault_heap", lambda *_: None)
    parking = SimpleNamespace(
        rules=Rules(log=""),
        is_promoted=SimpleNamespace(wait=lambda _: next(promoted), is_set=bool),
        report=print,
    )
    resident = standby.follow_until_promoted(
        parking, "", "main", process.stack, device=CPU, clock=SystemClock()
    )
    assert process.restore(resident)[1]["standby"] == LARGE_BYTES
    torch.testing.assert_close(values(process.model, process.optimizer), trained[2], rtol=0, atol=0)


def test_a_survivor_at_the_step_is_only_verified(trained):
    process = Process(trained)
    process.restore(Resident.of(process.stack))
    live = [process.model[1].weight, process.optimizer.state[process.model[1].weight]["exp_avg"]]
    before = [(tensor.data_ptr(), tensor._version) for tensor in live]
    assert len(process.restore(Resident.of(process.stack, step=2))[0]) == 4
    live[1] = process.optimizer.state[live[0]]["exp_avg"]
    assert [(tensor.data_ptr(), tensor._version) for tensor in live] == before
    tensors.host_bytes(live[1])[0] ^= 1
    assert process.restore(Resident.of(process.stack, step=2))[0] is None
