"""Train 12 steps with Lightning or the Trainer, and log to every tracker.

Step 8 is killed once if the file `fault` exists.
"""

import os
import signal
import sys
import time
from pathlib import Path

import torch


def fail_once(step):
    if step == 7 and Path("fault").exists():
        Path("fault").unlink()
        time.sleep(1)  # the trackers write in the background
        os.kill(os.getpid(), signal.SIGKILL)


def with_lightning():
    import lightning
    from lightning.pytorch import loggers

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.save_hyperparameters({"started": time.time()})
            self.net = torch.nn.Linear(4, 1)

        def training_step(self, batch, _):
            fail_once(self.global_step)
            self.log("loss", loss := self.net(batch).square().mean())
            return loss

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.01)

    lightning.seed_everything(0)
    every = [
        loggers.CSVLogger("csv"),
        loggers.TensorBoardLogger("tensorboard"),
        loggers.WandbLogger(),
        loggers.MLFlowLogger("Default", tracking_uri=os.environ["MLFLOW_TRACKING_URI"]),
    ]
    trainer = lightning.Trainer(
        max_steps=12,
        accelerator="cpu",
        logger=every,
        log_every_n_steps=1,
        enable_progress_bar=False,
    )
    trainer.fit(Model(), torch.utils.data.DataLoader(torch.randn(20, 4), batch_size=4))


def with_trainer():
    import transformers

    class Model(torch.nn.Linear):
        def forward(self, x):
            fail_once(trainer.state.global_step)
            return {"loss": super().forward(x).square().mean()}

    torch.manual_seed(0)
    trackers = ["tensorboard", "wandb", "mlflow"]
    args = transformers.TrainingArguments(
        "tensorboard",
        max_steps=12,
        logging_steps=1,
        report_to=trackers,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(
        Model(4, 1), args, train_dataset=[{"x": x} for x in torch.randn(40, 4)]
    )
    trainer.train()


{"lightning": with_lightning, "trainer": with_trainer}[sys.argv[1]]()
