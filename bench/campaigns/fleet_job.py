"""An ordinary Trainer script on simulated hardware: FOLDER MODEL STEPS. It never imports unbroken.

MODEL is "zero3" for a tiny GPT-2 under DeepSpeed, a width for one without it, or the name of a
pretrained model, which is fine-tuned on FOLDER/text. The job also stops at the step that
FOLDER/stop names. PAUSE_S simulates the time that an accelerator needs for a step. With SAVE_STEPS,
it evaluates and saves that often. An evaluation takes EVAL_BYTES of memory for a moment.
"""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import transformers as hf

from tests.rigs.faulty_hardware import log_step, touch

folder, name, steps = Path(sys.argv[1]), sys.argv[2], int(sys.argv[3])
pause_s = float(os.environ.get("PAUSE_S", "0"))
save_steps = int(os.environ.get("SAVE_STEPS", "0"))
touch("start")


class Tokens(torch.utils.data.Dataset):
    ids = torch.randint(64, (4096, 8), generator=torch.Generator().manual_seed(0))

    def __len__(self):
        return len(self.ids)

    def __getitem__(self, index):
        touch("data")
        return {"input_ids": self.ids[index], "labels": self.ids[index]}


class HeldOut(Tokens):
    def __len__(self):
        return 6

    def __getitem__(self, index):
        touch("eval")
        if index == 0 and "EVAL_BYTES" in os.environ:
            results = b"x" * int(os.environ["EVAL_BYTES"])
            time.sleep(0.5)
            del results
        return super().__getitem__(index)


class Text(torch.utils.data.Dataset):
    """Reads each sample from the file, as a data set that is too large for memory does."""

    def __init__(self):
        self.tokenizer = hf.AutoTokenizer.from_pretrained(name)

    def __len__(self):
        return 64

    def __getitem__(self, index):
        text = (folder / "text").read_text()[400 * index : 400 * (index + 1)]
        ids = self.tokenizer(
            text, max_length=64, truncation=True, padding="max_length", return_tensors="pt"
        ).input_ids[0]
        return {"input_ids": ids, "labels": ids}


class Watch(hf.TrainerCallback):
    def on_pre_optimizer_step(self, *_, **__):
        touch("device")

    def on_step_end(self, args, state, control, optimizer, **_):
        touch("device")
        if (factor := touch("state")) != 1:
            next(iter(optimizer.state.values()))["exp_avg"].mul_(factor)
        log_step(folder, state.global_step)
        if (folder / "stop").exists() and state.global_step >= int((folder / "stop").read_text()):
            control.should_training_stop = True


def compute(seconds):
    time.sleep(seconds)
    touch("device")


def on_device(module, inputs, output):
    if not module.training:
        return output
    compute(pause_s / 6)
    output.register_hook(lambda gradient: compute(pause_s / 3))
    return output * touch("loss")


config = None
if name == "zero3":
    import deepspeed

    from tests.rigs.deepspeed_on_cpus import adapt_deepspeed

    adapt_deepspeed()
    deepspeed.init_distributed("gloo")
    automatic = [
        "train_micro_batch_size_per_gpu",
        "train_batch_size",
        "gradient_accumulation_steps",
        "gradient_clipping",
    ]
    config = dict.fromkeys(automatic, "auto") | {
        "zero_optimization": {"stage": 3, "reduce_bucket_size": 100_000}
    }
args = hf.TrainingArguments(
    folder / "shared" / "out",
    learning_rate=5e-5,
    per_device_train_batch_size=2,
    max_steps=steps,
    lr_scheduler_type="constant",
    save_strategy="steps" if save_steps else "no",
    eval_strategy="steps" if save_steps else "no",
    save_steps=save_steps,
    eval_steps=save_steps,
    save_total_limit=2,
    report_to="none",
    use_cpu=True,
    deepspeed=config,
    ddp_backend="gloo",
    ddp_find_unused_parameters=False,
    disable_tqdm=True,
)
torch.manual_seed(0)
if name == "zero3" or name.isdecimal():
    width = 32 if name == "zero3" else int(name)
    model = hf.GPT2LMHeadModel(
        hf.GPT2Config(
            vocab_size=64,
            n_positions=8,
            n_embd=width,
            n_layer=1,
            n_head=2,
            bos_token_id=0,
            eos_token_id=0,
        )
    )
    data, layers = Tokens(), [model.transformer.drop, model.transformer.ln_f]
else:
    model = hf.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
    data, layers = Text(), [model.get_input_embeddings()]
for layer in layers:
    layer.register_forward_hook(on_device)
hf.Trainer(model, args, train_dataset=data, eval_dataset=HeldOut(), callbacks=[Watch()]).train()

weights = hashlib.sha256()
for parameter in model.parameters():
    weights.update(getattr(parameter, "ds_tensor", parameter).detach().numpy().tobytes())
(folder / f"weights-{os.environ['RANK']}").write_text(weights.hexdigest())
