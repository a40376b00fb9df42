"""A plain training loop with the settings that people change between launches.

`python tuned.py [--pool N] ...` writes `model-SEED.txt`. Before each step, it obeys and removes the
file `kill-SEED-STEP`, fails if there is `fail-SEED-STEP`, and waits while there is `hold-SEED-STEP`
or, in its set-up, `hold-set-up-SEED`. It uses libc for these, which unbroken does not see.
"""

import argparse
import ctypes
import multiprocessing
import os
import signal
import time
from pathlib import Path

import torch

libc = ctypes.CDLL(None)


def hold(name):
    libc.rename(f"hold-{name}".encode(), f"held-{name}".encode())
    while libc.access(f"held-{name}".encode(), 0) == 0:
        time.sleep(0.02)


def obey(name):
    if libc.unlink(f"kill-{name}".encode()) == 0:
        os.kill(os.getpid(), signal.SIGKILL)
    assert libc.access(f"fail-{name}".encode(), 0) != 0
    hold(name)


def train(seed, args):
    rank = int(os.environ.get("RANK", "0"))
    hold(f"set-up-{seed}")
    torch.manual_seed(seed)
    model = net = torch.nn.Linear(4, 1)
    if "RANK" in os.environ:
        torch.distributed.init_process_group("gloo")
        net = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=args.lr, momentum=0.9)
    scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5 ** (step // 4))
    noise = float(os.environ.get("NOISE", "1"))
    for step in range(args.steps):
        if rank == 0:
            obey(f"{seed}-{step}")
        loss = (net(torch.randn(8, 4) + rank) - noise * torch.randn(8, 1)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        scheduler.step()
    if rank == 0:
        Path(f"model-{seed}.txt").write_text(str([one.tolist() for one in model.parameters()]))
    if "RANK" in os.environ:
        torch.distributed.barrier()
        del net  # if DDP outlives the group, it may wait for Gloo's threads while they need the GIL
        torch.distributed.destroy_process_group()


def worker(_, args):
    train(args.seed, args)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--lr", type=float, default=0.01)
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--pool", choices=["fork", "spawn", "forkserver"])
    parser.add_argument("--child", choices=["fork", "spawn", "forkserver"])
    parser.add_argument("--settings", type=Path, help="a file that only the parent reads")
    args = parser.parse_args()
    args.notes = args.settings and args.settings.read_text()
    if args.child:
        os.environ["STARTED"] = time.ctime()
        print("Started", os.environ["STARTED"])
        torch.multiprocessing.start_processes(worker, (args,), start_method=args.child)
    elif args.pool:
        with multiprocessing.get_context(args.pool).Pool(2) as pool:
            pool.starmap(train, [(1, args), (2, args)], chunksize=1)
    else:
        train(args.seed, args)
