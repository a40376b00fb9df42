"""TRL's trainers over a tiny Llama with a LoRA of peft, kept by the callback:
`python -m tests.scripts.trl_run FOLDER`.
"""

from __future__ import annotations

import json
import os
import random
import sys
from pathlib import Path
from typing import Any

os.environ |= {"HF_HUB_OFFLINE": "1", "TRANSFORMERS_VERBOSITY": "error"}

from datasets import Dataset, disable_progress_bars
from peft import LoraConfig
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast, Trainer, set_seed
from trl import DPOConfig, DPOTrainer, GRPOConfig, GRPOTrainer, SFTConfig, SFTTrainer

from tests.rigs.struck import POINTS
from unbroken.integrations.huggingface import UnbrokenCallback

WORDS = ["<pad>", "<eos>", *"abcdefghijklmnopqrstuvwxyz"]
NUM = 24
STEPS = {"sft": 4, "dpo": 4, "grpo": 8}


def sentence(start: int, num: int) -> str:
    """This many letters, in steps that depend on the first."""
    return " ".join(WORDS[2 + (start + k * (start % 3 + 1)) % 26] for k in range(num))


def tokenizer() -> PreTrainedTokenizerFast:
    """A letter is a token."""
    letters = Tokenizer(
        models.WordLevel({word: i for i, word in enumerate(WORDS)}, unk_token="<pad>")
    )
    letters.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return PreTrainedTokenizerFast(tokenizer_object=letters, pad_token="<pad>", eos_token="<eos>")


def vowels(completions: list[str], **_: Any) -> list[float]:
    """A reward."""
    return [
        sum(map(completion.count, "aeiou")) - 0.1 * len(completion) for completion in completions
    ]


def make(kind: str, output: Path, callback: UnbrokenCallback) -> Trainer:
    """The script that somebody has: nothing in it knows of unbroken but the callback."""
    set_seed(7)
    size = {
        "hidden_size": 16,
        "intermediate_size": 32,
        "num_hidden_layers": 1,
        "num_attention_heads": 2,
    }
    common: dict[str, Any] = {
        "model": LlamaForCausalLM(
            LlamaConfig(
                vocab_size=len(WORDS),
                max_position_embeddings=32,
                pad_token_id=0,
                eos_token_id=1,
                **size,
            )
        ),
        "processing_class": tokenizer(),
        "peft_config": LoraConfig(
            r=4, target_modules=["q_proj", "v_proj"], lora_dropout=0.1, task_type="CAUSAL_LM"
        ),
        "callbacks": [callback],
    }
    arguments: dict[str, Any] = {
        "output_dir": str(output),
        "per_device_train_batch_size": 3,
        "gradient_accumulation_steps": 2,
        "max_steps": STEPS[kind],
        "learning_rate": 1e-2,
        "logging_steps": 3,
        "save_strategy": "no",
        "report_to": "none",
        "use_cpu": True,
        "bf16": False,
        "seed": 7,
        "disable_tqdm": True,
    }
    if kind == "sft":
        rows = {"text": [sentence(i, 6 + i % 5) for i in range(NUM)]}
        return SFTTrainer(
            train_dataset=Dataset.from_dict(rows),
            args=SFTConfig(max_length=16, **arguments),
            **common,
        )
    rows = {"prompt": [sentence(i, 4) for i in range(NUM)]}
    if kind == "dpo":
        rows |= {
            "chosen": [f" {sentence(i + 4, 4)}" for i in range(NUM)],
            "rejected": [f" {sentence(i + 9, 5)}" for i in range(NUM)],
        }
        return DPOTrainer(
            train_dataset=Dataset.from_dict(rows),
            args=DPOConfig(max_length=16, **arguments),
            **common,
        )
    # completions are made once for four steps
    generation = {
        "max_completion_length": 6,
        "num_generations": 3,
        "steps_per_generation": 4,
        "num_iterations": 2,
    }
    return GRPOTrainer(
        train_dataset=Dataset.from_dict(rows),
        reward_funcs=vowels,
        args=GRPOConfig(**generation, **arguments),
        **common,
    )


def main(folder: Path) -> None:
    """Each kind of trainer twice: killed once, at a place of its own, and left alone."""
    disable_progress_bars()
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    for kind, steps in STEPS.items():
        chance = random.Random(kind)
        fault = {
            "at": chance.choice(POINTS),
            "step": chance.randrange(2, steps + 1),
            "rank": chance.randrange(ranks),
            "action": "kill",
        }
        for name, faults in (("hit", [fault | {"generation": 0}]), ("whole", [])):
            os.environ["UNBROKEN_FAULTS"] = json.dumps(faults)
            directory = folder / kind / name
            trainer = make(
                kind,
                directory.with_suffix(".output"),
                UnbrokenCallback(directory, lose_at_most="1 steps"),
            )
            trainer.train()
            if trainer.args.process_index == 0:
                directory.with_suffix(".json").write_text(json.dumps(trainer.state.log_history))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
