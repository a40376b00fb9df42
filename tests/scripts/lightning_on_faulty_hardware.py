"""An ordinary Lightning script on `faulty_hardware`: FOLDER STEPS. It never imports unbroken."""

import hashlib
import os
import sys
import time
from pathlib import Path

import lightning
import torch

from tests.rigs.faulty_hardware import log_step, touch

folder, steps = Path(sys.argv[1]), int(sys.argv[2])


class Model(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(
            torch.nn.Linear(8, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1)
        )

    def training_step(self, batch, _):
        touch("data")
        time.sleep(float(os.environ.get("PAUSE_S", "0")))
        touch("device")
        return self.net(batch).square().mean()

    def on_train_batch_end(self, *_):
        log_step(folder, self.global_step)

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=0.01)


torch.manual_seed(0)
model, loader = Model(), torch.utils.data.DataLoader(torch.randn(60, 8), batch_size=2, shuffle=True)
quiet = dict.fromkeys(
    ("logger", "enable_progress_bar", "enable_checkpointing", "enable_model_summary"), False
)
lightning.Trainer(
    max_steps=steps,
    accelerator="cpu",
    devices=int(os.environ["WORLD_SIZE"]),
    strategy="ddp",
    **quiet,
).fit(model, loader)
weights = hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in model.parameters()))
(folder / f"weights-{os.environ['RANK']}").write_text(weights.hexdigest())
