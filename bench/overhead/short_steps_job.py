"""Three unchanged jobs with short steps: `short_steps_job.py NAME STEPS`.

Each prints the time after every step. A sleep stands for the device.
"""

import os
import sys
import time

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset


def stepped():
    os.write(1, b"stepped %f\n" % time.monotonic())


class ReadyImages(Dataset):
    """Batches of 77 MB, as a loader's workers would deliver them."""

    def __init__(self, steps):
        self.steps = steps
        self.batches = [(torch.rand(128, 3, 224, 224), torch.randint(8, (128,))) for _ in range(2)]

    def __len__(self):
        return self.steps

    def __getitem__(self, index):
        return self.batches[index % 2]


def images(steps):
    """A plain loop with as many tensors as ResNet-50."""
    model = nn.Sequential()
    for _ in range(53):
        model.extend([nn.Linear(8, 8, bias=False), nn.BatchNorm1d(8)])
    optimizer = torch.optim.SGD(model.parameters(), 1e-4, momentum=0.9)
    for pixels, labels in DataLoader(ReadyImages(steps), batch_size=None):
        loss = nn.functional.cross_entropy(model(pixels[:, 0, 0, :8]), labels)
        time.sleep(0.1)
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        stepped()


def lightning(steps):
    from lightning import LightningModule, Trainer

    class Model(LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = nn.Sequential(*(nn.Linear(16, 16) for _ in range(30)))

        def training_step(self, batch, _):
            time.sleep(0.02)
            stepped()
            return (self.layers(batch) - batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), fused=True)

    trainer = Trainer(
        max_steps=steps, logger=False, enable_checkpointing=False, enable_progress_bar=False
    )
    trainer.fit(Model(), DataLoader(torch.randn(100_000, 16), batch_size=32))


def lora(steps):
    """The Trainer with 32 narrow layers. Python bounds its steps, as on a fast GPU."""
    import peft
    import transformers

    class Marks(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            stepped()

    config = transformers.LlamaConfig(
        vocab_size=256,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=32,
        num_attention_heads=2,
    )
    adapters = peft.LoraConfig(r=4, target_modules="all-linear", task_type="CAUSAL_LM")
    model = peft.get_peft_model(transformers.LlamaForCausalLM(config), adapters)
    rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(256, (4096, 8))]
    arguments = transformers.TrainingArguments(
        "out",
        per_device_train_batch_size=1,
        max_steps=steps,
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        disable_tqdm=True,
    )
    transformers.Trainer(model, arguments, train_dataset=rows, callbacks=[Marks()]).train()


if __name__ == "__main__":
    torch.manual_seed(0)
    {"images": images, "lightning": lightning, "lora": lora}[sys.argv[1]](int(sys.argv[2]))
