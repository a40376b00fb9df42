"""A plain loop with 60 parameter tensors, for `launchers`. A sleep of 20 ms stands for the device.

It prints a line after each step, and once the function calls of a step. With the argument
"heartbeats", it reports each step to NVRx's monitor, as NVRx asks of a script.
"""

import cProfile
import os
import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader

COUNTED = range(100, 400)


def main(has_heartbeats):
    torch.manual_seed(0)
    model = nn.Sequential(*(nn.Linear(16, 16) for _ in range(30)))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    profile = cProfile.Profile()
    if has_heartbeats:
        from nvidia_resiliency_ext.fault_tolerance import RankMonitorClient

        monitor = RankMonitorClient()
        monitor.init_workload_monitoring()
    for step, batch in enumerate(DataLoader(torch.randn(100_000, 16), batch_size=8)):
        if step == COUNTED.start:
            profile.enable()
        elif step == COUNTED.stop:
            profile.disable()
            calls = sum(entry.callcount for entry in profile.getstats())
            os.write(1, b"calls %d\n" % (calls // len(COUNTED)))
        loss = (model(batch) - batch).square().mean()
        time.sleep(0.02)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        if has_heartbeats:
            monitor.send_heartbeat()
        os.write(1, b"stepped %d %d %f\n" % (step, os.getpid(), time.monotonic()))


if __name__ == "__main__":
    main("heartbeats" in sys.argv)
