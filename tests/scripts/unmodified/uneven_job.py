"""A plain DDP loop with steps of milliseconds, whose ranks end their epochs at different steps.

The first rank alone evaluates. SIGUSR2 makes a rank's next loss NaN.
"""

import os
import signal
import sys
import time
import zlib

import torch
from torch import nn


def main():
    signal.signal(signal.SIGUSR2, lambda *_: os.environ.update(POISON="nan"))
    torch.distributed.init_process_group("gloo")
    rank = torch.distributed.get_rank()
    torch.manual_seed(0)
    layers = [nn.Linear(8, 64), nn.Dropout(), nn.Linear(64, 8)]
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(rank)
    loader = torch.utils.data.DataLoader(torch.randn(8 * (37 + 6 * rank), 8), 8, shuffle=True)
    last_step, step = int(sys.argv[1]), 0
    while step < last_step:
        for rows in loader:
            os.write(1, b"step of %d as rank %d\n" % (os.getpid(), rank))
            time.sleep(float(os.environ.get("STEP_S", "0")))
            optimizer.zero_grad()
            loss = (model(rows) - rows).square().mean() * float(
                os.environ.pop("poison".upper(), "1")
            )
            loss.backward()
            optimizer.step()
            step += 1
            if rank == 0 and step % 29 == 0:
                with torch.no_grad():  # its dropout moves this rank's generator
                    model.module(rows)
            if step == last_step:
                break
    weights = b"".join(one.numpy().tobytes() for one in model.state_dict().values())
    os.write(1, b"weights %d %08x\n" % (rank, zlib.crc32(weights)))


main()
