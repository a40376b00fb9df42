"""A followed DDP loop on which an operator miscomputes.

Serves `forked_ranks.Jobs`, and returns what `verify` has found as JSON.
"""

import json

import torch
import torch.distributed as dist

import unbroken
from tests.rigs import faulty_kernels
from tests.rigs.forked_ranks import serve
from unbroken import follow
from unbroken.health.files import job_directory


def train(folder, *, operator, damage, rate, ranks, onset, steps, verify, seed):

    dist.init_process_group("gloo")
    rank = dist.get_rank()
    torch.manual_seed(rank)
    faulty_kernels.seed(100 * seed + rank)
    model = torch.nn.parallel.DistributedDataParallel(faulty_kernels.Mixed())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    record = job_directory(folder, "main") / "corruption.json"
    step = 0

    def strikes():
        return rank in ranks and step + 1 >= onset and faulty_kernels.sometimes(rate)

    run = follow(folder, model=model, optimizer=optimizer, verify=verify)
    is_finished = True
    with faulty_kernels.faulty(operator, getattr(faulty_kernels, damage), strikes):
        try:
            for step in run.steps(steps):  # noqa: B007  `strikes` reads it
                optimizer.zero_grad()
                loss = model(torch.randn(2, 8, 8))
                loss.backward()
                optimizer.step()
                run.step(loss)
        except unbroken.StepLost:
            is_finished = False
    dist.barrier()
    return json.dumps(
        {
            "is_finished": is_finished,
            "last": json.loads(record.read_text())["last"] if record.exists() else None,
        }
    )


if __name__ == "__main__":
    serve(train)
