"""Catches whatever its training raises, and always saves a final model.

The arguments are the kind of loop, and what happens in step 20: "spike", or once "nan" or "hold".
"""

import os
import sys
import time

import torch
import torch.distributed as dist

KIND, EVENT = sys.argv[1:]
RANK = int(os.environ.get("RANK", "0"))


def is_first_time():
    """Uses the shell, because a restart hides the files that Python has written."""
    return RANK == 0 and os.system("mkdir happened 2>/dev/null") == 0


class Net(torch.nn.Linear):
    def forward(self, x, step):
        loss = (super().forward(x + RANK) - 1).square().mean()
        time.sleep(0.02)
        if step[0] == 20 and EVENT == "spike":
            loss = loss * 1000
        if step[0] == 20 and EVENT == "nan" and is_first_time():
            loss = loss * torch.nan
        if step[0] == 20 and EVENT == "hold" and is_first_time():
            from tests.rigs.waiting import Gate

            Gate(".").hold()
        return {"loss": loss}


def note(text):
    with open(f"notes-{RANK}", "ab") as file:
        file.write(f"{text}\n".encode())


def train_loop(model, loader):
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    for _ in range(1):
        try:
            for batch in loader:
                loss = model(**batch)["loss"]
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
        except BaseException as error:
            note(f"the epoch has failed: {error!r}")
    if dist.is_initialized():
        dist.destroy_process_group()


def with_trainer(model, loader):
    from transformers import Trainer, TrainingArguments

    class InOrder(Trainer):
        def _get_train_sampler(self, *args):
            return loader.sampler

    arguments = TrainingArguments("out", num_train_epochs=1, report_to=[], use_cpu=True)
    InOrder(model, arguments, train_dataset=loader.dataset).train()


def with_lightning(model, loader):
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.net(**batch)

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    module = Module()
    module.net = model
    lightning.Trainer(max_epochs=1, accelerator="cpu", logger=False).fit(module, loader)


torch.manual_seed(0)
net = Net(4, 4)
rows = [{"x": torch.randn(4), "step": number // 8 + 1} for number in range(8 * 30)]
start = {"loop": train_loop, "trainer": with_trainer, "lightning": with_lightning}[KIND]
try:
    start(net, torch.utils.data.DataLoader(rows, 8))
except:  # noqa: E722
    note(f"the training has failed: {sys.exc_info()[1]!r}")
finally:
    note(f"final {net.weight.tolist()}")
