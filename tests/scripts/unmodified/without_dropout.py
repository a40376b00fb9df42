"""One epoch of a job that is written for a fixed number of nodes:
`without_dropout.py zero3|lightning NODES`.

`used` gets the step, the world size and the samples of each batch that has a gradient. `loss` gets
the final loss on all rows.
"""

import json
import os
import sys
from pathlib import Path

import torch

NODES = int(sys.argv[2])
STEPS = 24
ROWS = list(range(STEPS * NODES * 4))


def collate(ids):
    tokens = torch.tensor(ids)[:, None] * torch.arange(1, 9) % len(ROWS)
    labels = tokens.remainder(4).masked_fill(torch.arange(8) > tokens[:, :1] % 7 + 1, -100)
    return {"input_ids": tokens, "labels": labels}


def watched(loss, step, batch):
    def note(gradient):
        if gradient:
            with open("used", "ab") as file:
                file.write(
                    json.dumps(
                        [step, int(os.environ["WORLD_SIZE"]), batch["input_ids"][:, 0].tolist()]
                    ).encode()
                    + b"\n"
                )

    loss.register_hook(note)
    return loss


def zero3():
    import deepspeed
    import transformers as hf

    from tests.rigs.deepspeed_on_cpus import adapt_deepspeed

    class Trainer(hf.Trainer):
        def compute_loss(self, model, inputs, **given):
            return watched(
                super().compute_loss(model, inputs, **given), self.state.global_step, inputs
            )

    adapt_deepspeed()
    deepspeed.init_distributed("gloo")
    config = dict.fromkeys(
        ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping"),
        "auto",
    )
    config["zero_optimization"] = {"stage": 3, "reduce_bucket_size": 10_000}
    options = {
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "num_train_epochs": 1,
        "learning_rate": 0.02,
    }
    args = hf.TrainingArguments(
        "out",
        save_strategy="no",
        report_to="none",
        use_cpu=True,
        optim="adamw_torch",
        deepspeed=config,
        **options,
    )
    sizes = {
        "hidden_size": 16,
        "intermediate_size": 32,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    trainer = Trainer(
        hf.LlamaForCausalLM(hf.LlamaConfig(vocab_size=len(ROWS), **sizes)), args, collate, ROWS
    )
    trainer.train()
    assert trainer.model_wrapped.zero_optimization_stage() == 3
    trainer.model.eval()
    with torch.no_grad():
        return trainer.model(**collate(ROWS)).loss


def lightning():
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = torch.nn.Sequential(
                torch.nn.Embedding(len(ROWS), 8), torch.nn.Linear(8, 4)
            )

        def forward(self, input_ids, labels):
            return torch.nn.functional.cross_entropy(self.layers(input_ids).transpose(1, 2), labels)

        def training_step(self, batch):
            return watched(self(**batch), self.global_step, batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.5)

    module = Module()
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = pl.Trainer(
        accelerator="cpu",
        strategy="ddp",
        devices=devices,
        num_nodes=NODES // devices,
        max_epochs=1,
        accumulate_grad_batches=2,
    )
    trainer.fit(module, torch.utils.data.DataLoader(ROWS, 2, shuffle=True, collate_fn=collate))
    return module(**collate(ROWS))


torch.manual_seed(0)
final = globals()[sys.argv[1]]().item()
if os.environ["RANK"] == "0":
    Path("loss").write_text(str(final))
torch.distributed.barrier()
