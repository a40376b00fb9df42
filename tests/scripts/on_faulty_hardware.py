"""A DDP loop on `faulty_hardware`: FOLDER STEPS [BUG].

Under `unbroken run` it follows a run in FOLDER. With UNCHANGED=1 it never imports unbroken.

A bug belongs to one sample, or to one step on all ranks.
"""

import hashlib
import os
import signal
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

from tests.rigs.faulty_hardware import cuda, log_step, touch

FOLLOWS = "UNBROKEN_LAUNCH_FILE" in os.environ and "UNCHANGED" not in os.environ
if FOLLOWS:
    import unbroken

folder, steps, bug = Path(sys.argv[1]), int(sys.argv[2]), "".join(sys.argv[3:])
touch("start")
dist.init_process_group("gloo")
rank, size = dist.get_rank(), dist.get_world_size()
BAD = 5 * 2 * size + 1  # rank 1 has it in step 6


class Rows(torch.utils.data.Dataset):
    values = torch.randn(steps * 2 * size, 8, generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        touch("data")
        os.path.exists(os.environ.get("DATA", "."))
        if (bug, index) == ("sample", BAD):
            raise KeyError("dog")
        is_nan = (bug, index) == ("nan", BAD) or (
            bug == "nans" and index in range(BAD, BAD + 20 * size, size)
        )
        return index, self.values[index] * (float("nan") if is_nan else 1)


class Model(torch.nn.Sequential):
    def forward(self, indices, values):
        touch("device")
        if bug == "shape" and BAD - 1 + rank in indices:
            values = values[:, 1:]
        if bug == "assert" and BAD in indices:
            raise RuntimeError(cuda("device-side assert triggered"))
        if bug == "kernel" and BAD in indices:
            raise RuntimeError(cuda("an illegal memory access was encountered"))
        if bug == "memory" and BAD in indices:
            raise torch.OutOfMemoryError("CUDA out of memory. Tried to allocate 20.00 GiB.")
        if bug == "segfault" and BAD in indices:
            os.kill(os.getpid(), signal.SIGSEGV)
        return super().forward(values).square().mean() * touch("loss")


torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(
    Model(torch.nn.Linear(8, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
loader = torch.utils.data.DataLoader(
    Rows(), batch_size=2, sampler=torch.utils.data.DistributedSampler(Rows(), shuffle=False)
)
scaler = torch.amp.GradScaler("cpu", enabled="SCALER" in os.environ)
batches, run = loader, None
if FOLLOWS:
    parts = {"model": model, "optimizer": optimizer, "loader": loader} | (
        {"scaler": scaler} if scaler.is_enabled() else {}
    )
    run = unbroken.follow(os.environ.get("RUN", folder / "run"), **parts)
    batches = (batch for _ in run.epochs(1) for batch in run.batches())
for indices, values in batches:
    loss = model(indices, values)
    scaler.scale(loss).backward()
    scaler.step(optimizer)
    scaler.update()
    optimizer.zero_grad()
    if run is not None:
        run.step(loss)
    log_step(folder, int(indices[0]) // (2 * size) + 1)
    time.sleep(float(os.environ.get("PAUSE_S", "0")))
weights = hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in model.parameters()))
(folder / f"weights-{rank}").write_text(weights.hexdigest())
