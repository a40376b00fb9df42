"""An ordinary training on a device that computes wrongly: FOLDER STACK FAULT... It never imports
unbroken.

hard    The data of step 20 causes a spike on rank 2.
flip    In step 32, one product of the backward pass on device 1 has a huge element, once.
often   In steps 20, 35 and 50, the loss on device 1 is 50 times too high, once each.
lasting From step 43 on, device 1 changes an element in a fifth of its products.
"""

import hashlib
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist

from tests.rigs.faulty_hardware import log_step, own_place
from tests.rigs.faulty_kernels import faulty, huge, scale, sometimes

folder, stack, faults = Path(sys.argv[1]), sys.argv[2], sys.argv[3:]
STEPS = 54


def damage(result):
    step = int(os.environ.get("step".upper(), "0"))  # where no restart restores it
    if (
        "flip" in faults
        and step == 32
        and torch._C._current_graph_task_id() >= 0
        and not (folder / "struck").exists()
    ):
        (folder / "struck").touch()
        huge(result)
    if "lasting" in faults and step >= 43 and sometimes(0.2):
        scale(result)


class Net(torch.nn.Sequential):
    def __init__(self):
        super().__init__(
            torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Dropout(0.1), torch.nn.Linear(32, 4)
        )

    def forward(self, rows, step):
        os.environ["step".upper()] = str(step)
        log_step(folder, step)
        is_hard = "hard" in faults and step == 20 and dist.get_rank() == 2
        loss = (super().forward(rows[:, :8]) - rows[:, 8:] * (30 if is_hard else 1)).square().mean()
        is_due = "often" in faults and step in (20, 35, 50) and dist.get_rank() == 1
        if is_due and not (folder / f"struck-{step}").exists():
            (folder / f"struck-{step}").touch()
            return 50 * loss
        return loss


def with_lightning(rows):
    """It does not clip, so nothing computes the norm."""
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, batch, _):
            return self.net(batch, self.global_step + 1)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.01)

    model = Model()
    quiet = dict.fromkeys(
        ("logger", "enable_progress_bar", "enable_checkpointing", "enable_model_summary"), False
    )
    trainer = lightning.Trainer(
        max_steps=STEPS,
        accelerator="cpu",
        devices=int(os.environ["WORLD_SIZE"]),
        strategy="ddp",
        **quiet,
    )
    trainer.fit(model, torch.utils.data.DataLoader(rows, 8))
    return list(model.parameters())


def with_fsdp2(rows):
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    model = fully_shard(Net(), mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    loader = torch.utils.data.DataLoader(rows[dist.get_rank() :: 3], 8)
    for step, batch in enumerate(loader, 1):
        loss = model(batch, step)
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
    return [one.to_local() for one in model.parameters()]


def with_zero3(rows):
    import deepspeed

    from tests.rigs.deepspeed_on_cpus import adapt_deepspeed

    adapt_deepspeed()
    deepspeed.init_distributed("gloo")
    model = Net()
    zero = {"stage": 3, "reduce_bucket_size": 10_000, "stage3_param_persistence_threshold": 20}
    config = {
        "train_micro_batch_size_per_gpu": 8,
        "gradient_clipping": 1.0,
        "zero_optimization": zero,
    }
    engine, *_ = deepspeed.initialize(
        model=model, optimizer=torch.optim.AdamW(model.parameters(), lr=0.01), config=config
    )
    loader = torch.utils.data.DataLoader(rows[dist.get_rank() :: 3], 8)
    for step, batch in enumerate(loader, 1):
        loss = engine(batch, step)
        engine.backward(loss)
        engine.step()
    return [deepspeed.utils.safe_get_full_fp32_param(one) for one in model.parameters()]


torch.manual_seed(0)
with faulty("mm", damage, lambda: own_place()[1] == "1"):
    weights = {"lightning": with_lightning, "fsdp2": with_fsdp2, "zero3": with_zero3}[stack](
        torch.randn(STEPS * 24, 12)
    )
(folder / f"weights-{os.environ['RANK']}").write_text(
    hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in weights)).hexdigest()
)
dist.barrier()
dist.destroy_process_group()
