"""A Trainer script that knows nothing of unbroken:
`trainer_script.py OUTPUT_DIR [NUMBER_OF_TRAININGS]`.
"""

import argparse

import torch
from transformers import Trainer, TrainingArguments, set_seed


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(
            torch.nn.Linear(4, 16), torch.nn.Dropout(0.2), torch.nn.Linear(16, 1)
        )

    def forward(self, x, labels):
        return {"loss": (self.layers(x) - labels).square().mean()}


parser = argparse.ArgumentParser()
parser.add_argument("output_dir")
parser.add_argument("trainings", type=int, nargs="?", default=1)
parser.add_argument("--accumulation", type=int, default=1)
parser.add_argument("--steps", type=int, default=12)
parser.add_argument("--eval-steps", type=int, default=5)
parser.add_argument("--eval-batch", type=int, default=8)
parser.add_argument("--deepspeed")
parser.add_argument("--local_rank", "--local-rank", type=int)
given = parser.parse_args()

set_seed(0)
data = [{"x": x, "labels": x.sum(0, keepdim=True).sin()} for x in torch.randn(48, 4)]
model = Model()
for number in range(given.trainings):
    args = TrainingArguments(
        f"{given.output_dir}/{number}",
        max_steps=given.steps,
        per_device_train_batch_size=2,
        per_device_eval_batch_size=given.eval_batch,
        gradient_accumulation_steps=given.accumulation,
        learning_rate=1e-2,
        eval_strategy="steps",
        eval_steps=given.eval_steps,
        save_steps=4,
        use_cpu=True,
        disable_tqdm=True,
        report_to="none",
        deepspeed=given.deepspeed,
    )
    trainer = Trainer(model, args, train_dataset=data, eval_dataset=data[:8])
    trainer.train()
trainer.save_model(given.output_dir)
