"""A Ray Train script with Lightning that clears its output folder, and allows one failure."""

import os
import shutil
import time
import zlib
from pathlib import Path

import ray
from ray.train import FailureConfig, RunConfig, ScalingConfig
from ray.train.torch import TorchTrainer

OUTPUT = Path("output").resolve()
HOLD = Path("hold").resolve()


def train():
    import lightning
    import torch
    from ray.train.lightning import RayDDPStrategy, RayLightningEnvironment

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.Sequential(torch.nn.Dropout(), torch.nn.Linear(8, 8))

        def training_step(self, rows, _):
            time.sleep(0.5)  # stands for a device
            if self.global_rank == 1:
                (OUTPUT / str(self.global_step)).write_text(str(os.getpid()))
                while (HOLD / str(self.global_step)).exists():
                    time.sleep(0.05)
            return (self.layers(rows) - rows).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    torch.manual_seed(0)
    model = Model()
    trainer = lightning.Trainer(
        max_epochs=3,
        strategy=RayDDPStrategy(),
        plugins=[RayLightningEnvironment()],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(model, torch.utils.data.DataLoader(torch.randn(40, 8), 4, shuffle=True))
    (OUTPUT / f"weights-{zlib.crc32(model.layers[1].weight.detach().numpy()):08x}").touch()


shutil.rmtree(OUTPUT, ignore_errors=True)
OUTPUT.mkdir()
if "RAY_ADDRESS" not in os.environ:
    ray.init(num_cpus=4, include_dashboard=False, object_store_memory=100_000_000)
TorchTrainer(
    train,
    scaling_config=ScalingConfig(num_workers=2),
    run_config=RunConfig(failure_config=FailureConfig(max_failures=1)),
).fit()
