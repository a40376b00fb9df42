"""Fine-tune distilgpt2 on a text file, on one node or several.

Needs the `hf` extra, and downloads 350 MB.

Run this on each of two nodes that share `runs/`, with the first node's address as the endpoint, or
in two terminals:

    unbroken run --nnodes 2 --nproc-per-node 2 --rdzv-backend c10d --rdzv-endpoint localhost:29400 \
        examples/finetune_gpt2.py runs/gpt2 book.txt

Kill a worker, or kill a whole node and start it again. The result has the bits of one uninterrupted
process:

    python examples/finetune_gpt2.py runs/reference book.txt
    unbroken certify runs/gpt2 --against runs/reference
"""

import argparse
import os
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, get_linear_schedule_with_warmup

import unbroken

parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
)
parser.add_argument("directory", help="the run folder")
parser.add_argument("text", type=Path, help="a UTF-8 text file")
parser.add_argument("--model", default="distilbert/distilgpt2", help="a model name or folder")
parser.add_argument("--steps", type=int, default=40)
parser.add_argument(
    "--batch",
    type=int,
    default=4,
    help="sequences per step, and the largest useful number of ranks",
)
parser.add_argument("--context", type=int, default=64, help="tokens per sequence")
parser.add_argument("--lose-at-most", default="5 steps")
args = parser.parse_args()
if not args.text.is_file():
    parser.error(f"{args.text} is not a file")

tokenizer = AutoTokenizer.from_pretrained(args.model)
tokens = torch.tensor(
    tokenizer(args.text.read_text(encoding="utf-8-sig", errors="replace"), verbose=False)[
        "input_ids"
    ]
)
if len(tokens) < args.batch * args.context:
    parser.error(
        f"{args.text} has {len(tokens)} tokens, and one step needs {args.batch * args.context}: "
        "use a longer text"
    )
sequences = tokens.unfold(0, args.context, args.context)

device = torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")
if device.type != "cpu":
    torch.accelerator.set_device_index(int(os.environ.get("LOCAL_RANK", "0")))
model = AutoModelForCausalLM.from_pretrained(args.model).to(device).train()
optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5)
scheduler = get_linear_schedule_with_warmup(optimizer, args.steps // 10, args.steps)

run = unbroken.Run(
    args.directory,
    model=model,
    optimizer=optimizer,
    scheduler=scheduler,
    data=unbroken.Batches(sequences, global_batch=args.batch, seed=0),
    units=args.batch,
    total_steps=args.steps,
    lose_at_most=args.lose_at_most,
)
is_main = os.environ.get("RANK", "0") == "0"
for batch in run:
    for micro in batch:
        ids = micro.data.to(device)
        micro.backward(model(ids, labels=ids).loss)
    if run.step(clip_grad_norm=1.0) and is_main:
        print(f"step {run.completed} loss {run.loss:.4f}", flush=True)

if is_main:
    prompt = sequences[:1, :8].to(device)
    sample = model.eval().generate(
        prompt,
        attention_mask=torch.ones_like(prompt),
        max_new_tokens=24,
        pad_token_id=tokenizer.eos_token_id,
    )
    print(f"sample: {tokenizer.decode(sample[0])!r}")
