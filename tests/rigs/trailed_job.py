"""A loop in this process whose memory snapshots trail its steps, with buffers that the forward pass
writes, an EMA and a frozen layer.
"""

import contextlib
import threading
from types import SimpleNamespace

import torch
from torch import nn

import unbroken
from tests.rigs.journals import events
from tests.rigs.tiny_run import bits_of
from tests.rigs.waiting import wait_until
from unbroken.core.ports import arm

WIDTH, STEPS = 160, 7  # a weight is then copied in blocks


class Crash(Exception):
    pass


def build(device="cpu"):
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(WIDTH, WIDTH),
        nn.BatchNorm1d(WIDTH),
        nn.Dropout(),
        nn.Linear(WIDTH, WIDTH),
        nn.Linear(WIDTH, WIDTH),
    )
    model[4].requires_grad_(False)
    model.register_buffer("queue", torch.zeros(WIDTH, WIDTH))
    model.to(device)
    optimizer = torch.optim.AdamW(one for one in model.parameters() if one.requires_grad)
    extras = {"seen": 0, "average": torch.zeros(WIDTH, WIDTH, device=device)}
    return SimpleNamespace(
        model=model,
        optimizer=optimizer,
        extras=extras,
        weight=model[0].weight,
        device=device,
        run=None,
    )


def forward(job):
    job.extras["seen"] += 1
    job.model.queue[job.extras["seen"]] += 1
    (
        job.model(torch.randn(4, WIDTH).to(job.device))
        + job.model.queue.sum(0)
        + job.extras["average"][0]
    ).square().mean().backward()


def update(job):
    job.optimizer.step()
    job.optimizer.zero_grad()
    job.extras["average"].lerp_(job.weight.detach(), 0.5)


def plain(device="cpu"):
    job = build(device)
    for _ in range(STEPS):
        forward(job)
        update(job)
    return bits_of(job.model.cpu())


def train(directory, *, fail_in=0, before=None, after=None, device="cpu", **options):
    """Return the step that the run resumed from, and its final weights.

    Each copy begins only after the forward pass and `before`.
    """
    job, go = build(device), threading.Event()
    options = {"snapshot_every": "1 steps", "lose_at_most": "1h"} | options
    job.run = unbroken.follow(
        directory, model=job.model, optimizer=job.optimizer, extras=job.extras, **options
    )
    resumed, job.release = job.run.completed, go.set
    arm("trail.begin", lambda: go.wait(30))
    with contextlib.ExitStack() as stack, contextlib.suppress(Crash), contextlib.closing(job.run):
        stack.callback(arm, "trail.begin", None)
        for index in job.run.steps(STEPS):
            forward(job)
            if before:
                before(job, index + 1)
            go.set()
            update(job)
            if index + 1 == fail_in:
                raise Crash
            job.run.step(0.0)
            settle(job, index)
            go.clear()
            if after:
                after(job, index + 1)
    return resumed, bits_of(job.model.cpu())


def settle(job, step):
    """These steps are shorter than the agent's reply, and would skip snapshots for want of
    a slot.
    """
    snapshots, link = (
        job.run._loop.session.checkpointer.snapshots,
        job.run._loop.session.context.connections.link,
    )
    snapshots.settle()
    wait_until(lambda: link.poll() or snapshots.has_spare_slot(), f"the agent holds step {step}", 5)


def captured(directory):
    return [event.step for event in events(directory, "captured")]
