"""Make a Hugging Face Trainer resumable with one callback.

    python examples/train_hf.py runs/hf
    unbroken run --nproc-per-node 2 examples/train_hf.py runs/hf

Check the result with `unbroken certify runs/hf`.
"""

import sys

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments, set_seed

from unbroken.integrations.huggingface import UnbrokenCallback


def sentences(num: int) -> list[dict]:
    """Sequences of 16 tokens that count upwards in steps of 1 to 4 from anywhere, modulo 61."""
    rng = torch.Generator().manual_seed(1)
    start, pace = (
        torch.randint(61, (num, 1), generator=rng),
        torch.randint(1, 5, (num, 1), generator=rng),
    )
    return [{"input_ids": ids, "labels": ids} for ids in (start + pace * torch.arange(16)) % 61]


set_seed(7)
model = GPT2LMHeadModel(GPT2Config(vocab_size=64, n_positions=16, n_embd=32, n_layer=2, n_head=2))
arguments = TrainingArguments(
    output_dir=f"{sys.argv[1]}-output",
    per_device_train_batch_size=4,
    gradient_accumulation_steps=2,
    num_train_epochs=3,
    learning_rate=3e-3,
    lr_scheduler_type="cosine",
    eval_strategy="epoch",
    logging_steps=10,
    save_strategy="no",  # optional: unbroken saves everything that a resume needs
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
    seed=7,
)
trainer = Trainer(
    model=model,
    args=arguments,
    train_dataset=sentences(100),
    eval_dataset=sentences(16),
    callbacks=[UnbrokenCallback(sys.argv[1], lose_at_most="5 steps")],
)
trainer.train()
