"""Plain DDP loops whose ranks end with different state.

See `forked_ranks`. Each runs with `follow`, or with PyTorch alone.
"""

import faulthandler
import os

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import unbroken
from tests.rigs.forked_ranks import serve
from unbroken.training.own_loops.batch_digest import content_digest

EPOCHS = 3


class Plain:
    """Stands in for the run."""

    def __init__(self, _, loader, **__):
        self.epochs, self.batches, self.step = range, loader.__iter__, lambda loss: None


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def rows(num_batches):
    return TensorDataset(
        torch.randn(4 * num_batches, 6, generator=torch.Generator().manual_seed(dist.get_rank()))
    )


def network(**options):
    return DistributedDataParallel(
        nn.Sequential(nn.Linear(6, 9), nn.BatchNorm1d(9), nn.Dropout(0.1), nn.Linear(9, 6)),
        **options,
    )


def train_epoch(run, model, optimizer, seen):
    for (x,) in run.batches():
        optimizer.zero_grad()
        loss = (model(x) - x).square().mean()
        loss.backward()
        optimizer.step()
        run.step(loss)
        # So that each step's buffers count, not only the last one's.
        seen += sum(buffer.sum() for buffer in model.buffers())


def statistics(open_run):
    """Two wrappers that differ in `broadcast_buffers`.

    After each epoch, one is averaged and the model is evaluated through DDP.
    """
    model = nn.Sequential(network(), network(broadcast_buffers=False))
    run, optimizer, seen = open_run(model, DataLoader(rows(4), 4))
    for epoch in run.epochs(EPOCHS):
        model.train()
        train_epoch(run, model, optimizer, seen)
        for buffer in (model[0].module[1].running_mean, model[0].module[1].running_var) * (
            epoch != 1
        ):
            dist.all_reduce(buffer)
            buffer /= dist.get_world_size()
        with torch.no_grad():
            seen += model(torch.randn(4, 6)).sum()
    return model, optimizer, seen


def uneven(open_run, dataset=lambda rows: rows, **options):
    """The ranks have 3, 6 and 4 batches."""
    model = network()
    run, optimizer, seen = open_run(model, DataLoader(dataset(rows((3, 6, 4)[dist.get_rank()])), 4))
    for _ in run.epochs(EPOCHS):
        try:
            with model.join(**options):
                train_epoch(run, model, optimizer, seen)
        except RuntimeError as error:
            if "exhausted" not in str(error):
                raise
        optimizer.param_groups[0]["lr"] /= 2
    return model, optimizer, seen


def uneven_streams(open_run):
    return uneven(open_run, Stream)


def uneven_until_the_first_ends(open_run):
    return uneven(open_run, throw_on_early_termination=True)


def uneven_across_epochs(open_run):
    model = network()
    run, optimizer, seen = open_run(model, DataLoader(rows((3, 5, 4)[dist.get_rank()]), 4))
    with model.join():
        for _ in run.epochs(EPOCHS):
            train_epoch(run, model, optimizer, seen)
    return model, optimizer, seen


def train(folder, loop, followed=True):
    def open_run(model, loader):
        optimizer, seen = torch.optim.AdamW(model.parameters(), lr=0.02), torch.zeros(())
        given = {
            "model": model,
            "optimizer": optimizer,
            "loader": loader,
            "rank_extras": {"seen": seen},
            "lose_at_most": "2 steps",
        }
        return (unbroken.follow if followed else Plain)(folder, **given), optimizer, seen

    # Ranks that wait for each other show where.
    faulthandler.dump_traceback_later(float(os.environ.get("HANG_S", "120")), exit=True)
    dist.init_process_group("gloo")
    torch.manual_seed(dist.get_rank())
    model, optimizer, seen = globals()[loop](open_run)
    digests = [None] * dist.get_world_size()
    dist.all_gather_object(
        digests, content_digest([model.state_dict(), optimizer.state_dict()["state"], seen])
    )
    return " ".join(digests)


if __name__ == "__main__":
    serve(train)
