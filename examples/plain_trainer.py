"""A Hugging Face Trainer script that does not import unbroken.

It trains a tiny GPT-2 on synthetic data, and downloads nothing.

    python examples/plain_trainer.py out/plain [STEPS]
    unbroken run --attach runs/first -- python examples/plain_trainer.py out/first

Both commands write the same model.safetensors, even if the second one's worker is killed.
"""

import os
import sys

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

set_seed(7)
# Each sequence has 16 tokens, which count upwards in steps of 1 to 4, modulo 61.
start, stride = torch.randint(61, (1024, 1)), torch.randint(1, 5, (1024, 1))
dataset = [{"input_ids": ids, "labels": ids} for ids in (start + stride * torch.arange(16)) % 61]
model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=2, n_head=2))
arguments = TrainingArguments(
    output_dir=sys.argv[1],
    max_steps=int(sys.argv[2]) if sys.argv[2:] else 4000,
    learning_rate=3e-3,
    logging_steps=200,
    report_to="none",
    use_cpu=True,
)
trainer = Trainer(model=model, args=arguments, train_dataset=dataset)
print(f"Training in process {os.getpid()}", flush=True)
trainer.train()
trainer.save_model()
