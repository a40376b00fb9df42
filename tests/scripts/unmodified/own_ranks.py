"""A job whose rank 1 fails once: own_ranks.py STARTER FAULT [CLEAN_UP].

STARTER names the way in which the script starts its ranks, or is "given" under torchrun.
"""

import os
import signal
import subprocess
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

STARTER, FAULT, CLEAN_UP = [*sys.argv[1:], ""][:3]
RANKS = int(os.environ["RANKS"])


def strike(rank, moment, step=6):
    if (rank, step) != (1, 6) or not FAULT.endswith(moment) or Path("struck").exists():
        return
    Path("struck").touch()
    if FAULT.startswith("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    raise KeyError("label")


def loop(rank, model, optimizer):
    for step in range(10):
        strike(rank, "step", step)
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()


def train(rank=None):
    rank = int(os.environ["RANK"]) if rank is None else rank
    dist.init_process_group("gloo", rank=rank, world_size=RANKS)
    strike(rank, "setup")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
    optimizer = torch.optim.SGD(model.parameters())
    try:
        loop(rank, model, optimizer)
    except KeyError:
        if CLEAN_UP != "except":
            raise
        dist.barrier()
    finally:
        if CLEAN_UP == "finally":
            dist.barrier()
    dist.destroy_process_group()


def train_with_fabric(fabric):
    model = torch.nn.Linear(2, 2)
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters()))
    loop(fabric.global_rank, model, optimizer)


if STARTER == "lightning":
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(2, 2)

        def training_step(self, batch):
            strike(self.global_rank, "step", self.global_step)
            return self.layer(batch).sum()

        def on_train_epoch_end(self):
            strike(self.global_rank, "epoch_end", self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())


def wait_for(codes, end_all):
    while not any(codes()) and None in codes():
        time.sleep(0.005)  # polls the exit codes
    code = int(any(codes()))
    end_all()
    sys.exit(code)


def main():
    if STARTER == "lightning":
        quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
        trainer = lightning.Trainer(
            accelerator="cpu", devices=RANKS, strategy="ddp", max_epochs=2, **quiet
        )
        trainer.fit(Module(), torch.utils.data.DataLoader(torch.ones(6 * RANKS, 2)))
    elif STARTER.startswith("fabric"):
        from lightning.fabric import Fabric

        strategy = STARTER.replace("fabric", "ddp")
        Fabric(accelerator="cpu", devices=RANKS, strategy=strategy).launch(train_with_fabric)
    elif "RANK" in os.environ:
        train()
    elif STARTER in ("spawn", "fork"):
        torch.multiprocessing.start_processes(train, nprocs=RANKS, start_method=STARTER)
    elif STARTER == "notebook":
        from accelerate import notebook_launcher

        notebook_launcher(train, num_processes=RANKS, use_port=os.environ["MASTER_PORT"])
    elif STARTER in ("process", "join"):
        ranks = [torch.multiprocessing.Process(target=train, args=(n,)) for n in range(RANKS)]
        for rank in ranks:
            rank.start()
        if STARTER == "join":
            for rank in ranks:
                rank.join()
            return
        wait_for(lambda: [one.exitcode for one in ranks], lambda: [one.kill() for one in ranks])
    else:
        ranks = [
            subprocess.Popen(
                [sys.executable, *sys.argv],
                env=os.environ | {"RANK": str(rank), "WORLD_SIZE": str(RANKS)},
            )
            for rank in range(RANKS)
        ]
        wait_for(lambda: [one.poll() for one in ranks], lambda: [one.kill() for one in ranks])


if __name__ == "__main__":
    main()
