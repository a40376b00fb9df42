"""Fine-tune distilgpt2 with LoRA under the Hugging Face Trainer, as docs/getting-started.md does.

The script does not import unbroken. It needs the `hf` extra and peft, and downloads 350 MB.

    python examples/lora_trainer.py out/plain
    unbroken run --attach runs/first -- python examples/lora_trainer.py out/first

Both commands write the same adapter, even if the second one's worker is killed.
"""

import argparse
import os

from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

parser = argparse.ArgumentParser(
    description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
)
parser.add_argument("output", help="the folder for the adapter")
parser.add_argument("--model", default="distilbert/distilgpt2", help="a GPT-2 model or its folder")
parser.add_argument("--steps", type=int, default=60)
parser.add_argument("--lr", type=float, default=2e-4)
parser.add_argument("--resume", help="a checkpoint of the Trainer")
args = parser.parse_args()

set_seed(7)
tokenizer = AutoTokenizer.from_pretrained(args.model)
# All sentences have the same number of tokens, so a batch needs no padding.
sentences = [f"{a} plus {b} is {a + b}" for a in range(10, 30) for b in range(10, 30)]
dataset = [{"input_ids": ids, "labels": ids} for ids in tokenizer(sentences)["input_ids"]]

lora = LoraConfig(task_type="CAUSAL_LM", r=8, lora_dropout=0.05, fan_in_fan_out=True)
model = get_peft_model(AutoModelForCausalLM.from_pretrained(args.model), lora)
arguments = TrainingArguments(
    output_dir=args.output,
    max_steps=args.steps,
    learning_rate=args.lr,
    per_device_train_batch_size=2,
    report_to="none",
    use_cpu=True,
)
trainer = Trainer(model=model, args=arguments, train_dataset=dataset)
print(f"Training in process {os.getpid()}", flush=True)
trainer.train(resume_from_checkpoint=args.resume)
trainer.save_model()
