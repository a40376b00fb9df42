"""Refusals of the recovery policies, and the arithmetic of the approximate compensations."""

import copy
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

import unbroken
from unbroken.cluster.flags import command
from unbroken.core.errors import Refused
from unbroken.core.options.policy_options import PolicyOptions
from unbroken.core.order.deal import Deal, Report, approximate_deal, donors, shadow_deal, survivors

POINTS = TensorDataset(torch.linspace(-1, 1, 64).view(16, 4))


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--policy async", "needs at least 2 workers"),
        ("--policy shadow --shadows 3 --nproc-per-node 3", "needs at least 4 workers"),
        ("--policy async --shadows 1 --nproc-per-node 3", "needs --policy shadow"),
        ("--compensate reweight --nproc-per-node 3", "needs --policy async or shadow"),
        ("--policy async --survivors restart --nproc-per-node 3", "remove --survivors restart"),
        ("--policy async --preload= --nproc-per-node 3", "needs the fork server"),
    ],
)
def test_the_launcher_refuses_what_cannot_work(tmp_path, flags, message):
    with pytest.raises(command.UsageError, match=message):
        command.parse([*flags.split(), __file__], str(tmp_path))


@pytest.mark.parametrize(
    ("variables", "options", "message"),
    [
        ({}, {"reduce": "ring"}, "remove that option"),
        ({}, {"data": DataLoader(POINTS, batch_size=4), "units": 1}, "use unbroken.Batches"),
        ({"UNBROKEN_COMPENSATE": "extrapolate"}, {}, "needs an optimizer with momentum"),
        ({"UNBROKEN_POLICY": "shadow"}, {"verify": "2%"}, "remove verify="),
    ],
)
def test_run_refuses_what_cannot_work(tmp_path, monkeypatch, variables, options, message):
    for name, value in ({"UNBROKEN_POLICY": "async"} | variables).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(
        "unbroken.training.connections.launcher_link",
        lambda: SimpleNamespace(is_connected=True),
    )
    model = torch.nn.Linear(4, 1)
    given = {"data": unbroken.Batches(POINTS, global_batch=4)} | options
    with pytest.raises(Refused, match=message):
        unbroken.Run(
            tmp_path / "run",
            model=model,
            optimizer=torch.optim.SGD(model.parameters(), lr=0.1),
            **given,
        )
    assert not (tmp_path / "run").exists()


def test_shadows_take_turns_so_that_every_primary_is_checked():
    mirrored = [
        units for step in (1, 2) for units in shadow_deal(step, 8, 6, primaries=4).mirrored.values()
    ]
    assert sorted(unit for units in mirrored for unit in units) == list(range(8))


def test_a_sharded_shadow_mirrors_a_whole_replica():
    assert [shadow_deal(step, 7, 6, primaries=4, replica_size=2).mirrored for step in (1, 2)] == [
        {4: range(4, 7, 2), 5: range(5, 7, 2)},
        {4: range(0, 4, 2), 5: range(1, 4, 2)},
    ]
    assert shadow_deal(1, 1, 6, primaries=4, replica_size=2).mirrored == {4: range(1)}


def test_sharded_survivors_drop_the_lost_units_unless_the_step_was_applied():
    reports = [Report(4, (0, 2)), Report(4, (1, 3)), Report(4, (6,)), Report(4, (7,))]
    assert approximate_deal(reports, 8, 2) == Deal(
        ((0, 2, 4, 5), (1, 3), (6,), (7,)), dropped=(4, 5)
    )
    assert approximate_deal([Report(5, (0, 2)), *reports[1:]], 8, 2) is None


def test_a_shard_comes_from_the_same_shard_of_a_complete_replica():
    assert survivors(6, {3}, replica_size=2) == [0, 1, 4, 5]
    assert donors([Report(step) for step in (7, 6, -1, -1, 6, 7)], replica_size=2) == {
        1: 5,
        2: 0,
        3: 5,
        4: 0,
    }


@pytest.mark.parametrize("compensation", ["reweight", "extrapolate"])
def test_an_approximated_step_matches_plain_pytorch(tmp_path, compensation):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1)
    plain = copy.deepcopy(model)
    optimizer, plain_optimizer = (
        torch.optim.SGD(one.parameters(), lr=0.1, momentum=0.5) for one in (model, plain)
    )
    data = unbroken.Batches(POINTS, global_batch=8, shuffle=False)
    run = unbroken.Run(
        tmp_path / "run", model=model, optimizer=optimizer, data=data, units=4, total_steps=2
    )
    run._policy.options = PolicyOptions(compensate=compensation)
    run._policy.deal = lambda step, regular: (
        Deal(regular.units, dropped=(3,)) if step == 2 else regular
    )
    for batch in run:
        for micro in batch:
            micro.backward(model(micro.x).square().mean())
        run.step()
    for points in (POINTS[:8][0], POINTS[8:14][0]):
        plain_optimizer.zero_grad()
        plain(points).square().mean().backward()
        for parameter, state in (
            plain_optimizer.state.items() if compensation == "extrapolate" else ()
        ):
            parameter.grad = 0.75 * parameter.grad + 0.25 * 0.5 * state["momentum_buffer"]
        plain_optimizer.step()
    torch.testing.assert_close(model.state_dict(), plain.state_dict())
