"""A followed job that fails in the middle of a step."""

import contextlib

import torch
from torch import nn

import unbroken
from tests.rigs.journals import journal
from tests.rigs.tiny_run import end_agent

FAILS_IN = 4


class Crash(Exception):
    pass


def crash(_):
    raise Crash


def train(directory, *, fails="", fails_in=FAILS_IN, scale=1.0, accumulate=1, steps=9, **options):
    """Train until step `fails_in` `fails` in the last "forward" or "backward" pass.

    No snapshot has `scale`, which changes the loss.
    """
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 4), nn.Dropout())
    optimizer = torch.optim.AdamW(model.parameters())
    loader = torch.utils.data.DataLoader(torch.randn(4 * steps * accumulate, 4), 4)
    options.setdefault("snapshot_every", "off")
    run = unbroken.follow(directory, model=model, optimizer=optimizer, loader=loader, **options)
    with contextlib.suppress(Crash), contextlib.closing(run):
        if fails == "start":
            raise Crash
        for _ in run.epochs(1):
            for batch in run.batches():
                number = run.batch_index + 1
                output = model(batch)
                if fails and number == fails_in * accumulate:
                    output.register_hook(crash) if fails == "backward" else crash(None)
                loss = scale * output.square().mean()
                loss.backward()
                loss.detach().mul_(2)
                if number % accumulate == 0:
                    optimizer.step()
                    optimizer.zero_grad()
                run.step(loss)


def events(directory, name):
    end_agent(directory)
    return [(one["step"], one["facts"]) for one in journal(directory) if one.get("name") == name]
