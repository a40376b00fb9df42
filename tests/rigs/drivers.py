"""One small training under each loop driver.

A test supplies `code(run, place, model)`, the rest of the loop.

The places are "step", after each step, and "epoch", after the last step of each epoch.
"""

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import unbroken

STEPS, EPOCHS = 3, 3
ROWS = torch.arange(STEPS * 4.0).sin().view(-1, 2)


class Stream(IterableDataset):
    def __iter__(self):
        return iter(TensorDataset(ROWS))


def _model_and_optimizer():
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 1))
    return model, torch.optim.AdamW(model.parameters(), lr=0.05)


def under_run(directory, code, **options):
    model, optimizer = _model_and_optimizer()
    data = unbroken.Batches(TensorDataset(ROWS), global_batch=2)
    run = unbroken.Run(directory, model=model, optimizer=optimizer, data=data, **options)
    for _ in run.epochs(EPOCHS):
        for batch in run:
            for micro in batch:
                micro.backward(model(micro.x).square().mean())
            run.step()
            code(run, "step", model)
        code(run, "epoch", model)
    return run


def under_follow(directory, code, dataset=None, **options):
    model, optimizer = _model_and_optimizer()
    loader = DataLoader(TensorDataset(ROWS) if dataset is None else dataset, 2)
    run = unbroken.follow(directory, model=model, optimizer=optimizer, loader=loader, **options)
    return _own_loop(run, model, optimizer, code)


def under_follow_with_a_stream(directory, code, **options):
    return under_follow(directory, code, Stream(), **options)


def under_accelerate(directory, code, **options):
    from accelerate import Accelerator

    from unbroken.integrations.accelerate import follow

    accelerator = Accelerator(cpu=True)
    model, optimizer, loader = accelerator.prepare(
        *_model_and_optimizer(), DataLoader(TensorDataset(ROWS), 2, shuffle=True)
    )
    run = follow(directory, accelerator, model=model, optimizer=optimizer, loader=loader, **options)
    return _own_loop(run, model, optimizer, code)


def _own_loop(run, model, optimizer, code):
    for _ in run.epochs(EPOCHS):
        torch.rand(1)
        for (x,) in run.batches():
            optimizer.zero_grad()
            loss = model(x).square().mean()
            loss.backward()
            optimizer.step()
            run.step(loss)
            code(run, "step", model)
        code(run, "epoch", model)
    return run


def under_jax(directory, code, **options):
    from jax import numpy as jnp

    from unbroken.integrations.jax import follow

    run, state = follow(directory, {"weight": jnp.ones(2)}, **options)
    with run:
        for step in run.steps(STEPS * EPOCHS):
            state = {"weight": state["weight"] * 0.9}
            run.step(state, state["weight"])
            code(run, "step", None)
            if (step + 1) % STEPS == 0:
                code(run, "epoch", None)
    return run
