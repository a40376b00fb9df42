"""A plain DDP loop with steps of milliseconds."""

import os
import sys
import time
import zlib

import torch
from torch import nn


def main():
    torch.distributed.init_process_group("gloo")
    rank = torch.distributed.get_rank()
    torch.manual_seed(0)
    layers = [nn.Linear(8, 1024), nn.Dropout(), nn.Linear(1024, 8), nn.BatchNorm1d(8)]
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(rank)
    data = torch.randn(8 * int(sys.argv[1]), 8)
    for rows in torch.utils.data.DataLoader(data, 8, shuffle=True):
        if rank == 1:
            os.write(1, b"step of %d\n" % os.getpid())
        # The first step of a process is slow, as it is on a device.
        time.sleep(0.005 if "warm".upper() in os.environ else 2)
        os.environ["warm".upper()] = "1"
        optimizer.zero_grad()
        loss = (model(rows) - rows).square().mean()
        loss.backward()
        optimizer.step()
    weights = b"".join(one.numpy().tobytes() for one in model.state_dict().values())
    os.write(1, b"weights %d %08x\n" % (rank, zlib.crc32(weights)))


main()
