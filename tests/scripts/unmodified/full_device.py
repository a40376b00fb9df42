"""DDP on the simulated device, more than half of which it takes: `full_device.py STEPS`."""

import hashlib
import os
import sys
import time

import torch
import torch.distributed as dist
from torch import nn


def main():
    rank = int(os.environ["RANK"])
    torch.accelerator.set_device_index(rank)
    device = torch.device("standin", rank)
    torch.ones(1, device=device)
    dist.init_process_group("standin_gloo")
    os.write(1, b"start on devices %s\n" % os.environb.get(b"CUDA_VISIBLE_DEVICES", b"all"))
    size_bytes = int(0.55 * torch.standin.mem_get_info()[1])
    _ballast = torch.empty(size_bytes, dtype=torch.uint8, device=device).untyped_storage()
    torch.manual_seed(0)
    layers = nn.Sequential(nn.Linear(64, 128), nn.Dropout(), nn.Linear(128, 64)).to(device)
    model = nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters())
    torch.manual_seed(1 + rank)
    for rows in torch.utils.data.DataLoader(torch.randn(int(sys.argv[1]), 64), shuffle=True):
        model(rows.to(device)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        os.write(1, b"step of rank %d in %d\n" % (rank, os.getpid()))
        time.sleep(0.2)  # stands for the device's work
    weights = torch.cat([one.detach().cpu().flatten() for one in layers.parameters()])
    os.write(1, b"weights %s\n" % hashlib.sha256(weights.numpy()).hexdigest().encode())


main()
