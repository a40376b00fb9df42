"""A plain loop, or the Trainer, that fills 95% of the simulated device."""

import os
import sys
import time

import torch
from torch import nn


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 128), nn.Tanh(), nn.Dropout(), nn.Linear(128, 64))

    def forward(self, rows):
        time.sleep(0.02)  # stands for the device's work
        os.write(1, b"step of %d\n" % os.getpid())
        return {"loss": (self.layers(rows) - rows).square().mean()}


def loop(model, data):
    optimizer = torch.optim.AdamW(model.parameters())
    for rows in torch.utils.data.DataLoader(data, 4, shuffle=True):
        loss = model(rows.to("standin"))["loss"]
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()


def trainer(model, data):
    from transformers import Trainer, TrainingArguments

    from tests.rigs.standin.trainers import use_standin

    use_standin()
    arguments = TrainingArguments(
        "out",
        per_device_train_batch_size=4,
        num_train_epochs=1,
        learning_rate=1e-3,
        optim="adamw_torch",
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        dataloader_pin_memory=False,
    )
    Trainer(model, arguments, train_dataset=[{"rows": row} for row in data]).train()


def main():
    torch.manual_seed(0)
    size_bytes = int(0.95 * torch.standin.mem_get_info()[1])
    _ballast = torch.empty(size_bytes, dtype=torch.uint8, device="standin").untyped_storage()
    train = trainer if sys.argv[1] == "trainer" else loop
    train(Model().to("standin"), torch.randn(4 * int(sys.argv[2]), 64))


main()
