"""Epochs under `Run`, against a plain DataLoader loop."""

import itertools

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader

import unbroken
from tests.scripts.plain_loops import Killed, bits
from unbroken.core.order.ledger import describe, parse
from unbroken.core.order.units import SampleOrder

DATA = torch.arange(40.0).view(10, 4).sin()


def parts():
    torch.manual_seed(0)
    model = nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    return {
        "model": model,
        "optimizer": optimizer,
        "scheduler": torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5),
    }


def plain(num, drop_last):
    model, optimizer, scheduler = parts().values()
    for _ in range(num):
        optimizer.param_groups[0]["weight_decay"] *= 2
        for x in DataLoader(DATA, 4, drop_last=drop_last):
            optimizer.zero_grad()
            model(x).square().mean().backward()
            optimizer.step()
        scheduler.step()
    return bits(model)


def train(directory, num, drop_last, interval, kill_at=0):
    given, points = parts(), itertools.count(1)
    data = unbroken.Batches(DATA, global_batch=4, shuffle=False, drop_last=drop_last)
    run = unbroken.Run(
        directory, **given, data=data, scheduler_interval=interval, lose_at_most="1 step"
    )
    for epoch in run.epochs(num):
        given["optimizer"].param_groups[0]["weight_decay"] *= 2
        for batch in run:
            for micro in batch:
                micro.backward(run.model(micro.data).square().mean())
            run.step()
            assert run.epoch == epoch
            if next(points) == kill_at:
                raise Killed
        if interval == "manual":
            given["scheduler"].step()
        run.log(epoch=epoch)
        if next(points) == kill_at:
            raise Killed
    return bits(run.model)


@pytest.mark.long
@pytest.mark.parametrize(
    ("drop_last", "interval"), [(True, "epoch"), (False, "epoch"), (False, "manual")]
)
def test_interrupted_and_extended_epochs_equal_plain_pytorch(directory, drop_last, interval):
    for kill_at in (2, 3, 2, 3):
        with pytest.raises(Killed):
            train(directory, 4, drop_last, interval, kill_at)
    for num in (4, 4, 5):
        assert train(directory, num, drop_last, interval) == plain(num, drop_last)
    certificate = unbroken.open(directory).certify()
    assert (certificate.grade, certificate.samples_exactly_once) == ("sequence", True)


def test_more_epochs_extend_a_finished_run_and_a_per_step_steplr_is_warned_of(directory, capsys):
    seen = []
    for num in (3, 4, 6):
        run = unbroken.Run(
            directory, **parts(), data=unbroken.Batches(DATA, global_batch=4, epochs=num)
        )
        for batch in run:
            for micro in batch:
                seen += list(micro.ids)
                micro.backward(run.model(micro.data).square().mean())
            run.step()
        assert sorted(seen) == sorted(list(range(10)) * num)
        assert unbroken.open(directory).certify().samples_exactly_once
    assert "StepLR looks like a schedule in epochs" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("drop_last", "golden"),
    [
        (True, [(0, 4), (4, 8), (10, 14), (14, 18)]),
        (False, [(0, 4), (4, 8), (8, 10), (10, 14), (14, 18), (18, 20)]),
    ],
)
def test_order_version_3_is_frozen(drop_last, golden):
    stored = {
        "kind": "batches",
        "global_batch": 4,
        "seed": 0,
        "shuffle": True,
        "epochs": 2,
        "num_samples": 10,
        "drop_last": drop_last,
        "order": 3,
    }
    assert describe("batches", SampleOrder(10, 4, 1, epochs=2, drop_last=drop_last)) == stored
    order = parse({"data": stored, "units": 1})
    assert [order.positions(step + 1, 0) for step in range(order.num_steps)] == [
        range(*pair) for pair in golden
    ]


def test_the_collective_timeout_reaches_the_process_group(directory):
    with unbroken.Run(
        directory, **parts(), data=unbroken.Batches(DATA, global_batch=4), collective_timeout="2h"
    ) as run:
        assert run._session.exchange.timeout_s == 7200


def test_the_start_of_a_resumed_epoch_draws_the_same_numbers(directory):
    drawn = []
    for total_steps in (1, 6):
        run = unbroken.Run(
            directory,
            **parts(),
            data=unbroken.Batches(DATA, global_batch=4, drop_last=False),
            total_steps=total_steps,
        )
        for _ in run.epochs():
            drawn.append(torch.rand(()).item())
            for batch in run:
                for micro in batch:
                    micro.backward(run.model(micro.data).sum())
                run.step()
    assert drawn[0] == drawn[1] != drawn[2]
