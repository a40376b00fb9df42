"""A Hugging Face Trainer that fine-tunes a small Llama with ZeRO 3 or QLoRA.

It saves nothing, and has no code to resume.
"""

from __future__ import annotations

import importlib
import os
from collections import defaultdict
from typing import Any

import torch

from unbroken.cli.demo.model import VOCABULARY
from unbroken.cli.selftest.workload import Workload, report_step, report_weights, set_up, slow_down

transformers: Any = importlib.import_module("transformers")


class StepReporter(transformers.TrainerCallback):  # type: ignore[misc]
    """Prints a line after each step."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        report_step(state.global_step, args.device)


def write_pretrained(workload: Workload) -> None:
    """Write the random weights that stand for a downloaded model. Only the first launch does so."""
    if torch.distributed.get_rank() == 0 and not os.path.exists(workload.pretrained):
        sizes = {
            "hidden_size": workload.width,
            "intermediate_size": 3 * workload.width,
            "num_hidden_layers": workload.depth,
        }
        config = transformers.LlamaConfig(
            vocab_size=VOCABULARY, num_attention_heads=8, attention_dropout=0.1, **sizes
        )
        transformers.LlamaForCausalLM(config).save_pretrained(workload.pretrained)
    torch.distributed.barrier()


def zero3_config(device: torch.device) -> dict[str, Any]:
    """Return DeepSpeed's configuration."""
    if device.type == "cpu":
        deepspeed = importlib.import_module("deepspeed")
        # It would compile a collective otherwise.
        deepspeed.ops.__compatible_ops__ = defaultdict(bool)
        deepspeed.init_distributed("gloo")
    automatic = (
        "train_batch_size",
        "train_micro_batch_size_per_gpu",
        "gradient_accumulation_steps",
        "gradient_clipping",
    )
    return dict.fromkeys(automatic, "auto") | {
        "zero_optimization": {"stage": 3, "reduce_bucket_size": 10**7}
    }


def load_model(workload: Workload, device: torch.device) -> Any:
    """Load the model, in 4 bits and with adapters for the job "qlora"."""
    if workload.job != "qlora":
        return transformers.LlamaForCausalLM.from_pretrained(workload.pretrained)
    peft = importlib.import_module("peft")
    quantization = transformers.BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    base = transformers.LlamaForCausalLM.from_pretrained(
        workload.pretrained, quantization_config=quantization, device_map={"": device}
    )
    return peft.get_peft_model(base, peft.LoraConfig(task_type="CAUSAL_LM", lora_dropout=0.1))


def main() -> None:
    """Train one epoch."""
    workload, device = set_up()
    backend = torch.distributed.get_default_backend_for_device(device)
    torch.distributed.init_process_group(backend)
    write_pretrained(workload)
    arguments = transformers.TrainingArguments(
        "output",
        max_steps=workload.steps,
        per_device_train_batch_size=workload.batch,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
        use_cpu=device.type == "cpu",
        ddp_backend=backend if device.type == "cpu" else None,
        ddp_find_unused_parameters=False,
        deepspeed=zero3_config(device) if workload.job == "zero3" else None,
    )
    transformers.set_seed(0)
    tokens = torch.randint(
        VOCABULARY, (workload.steps * workload.batch * arguments.world_size, workload.context)
    )
    dataset = [{"input_ids": row, "labels": row} for row in tokens]
    model = load_model(workload, device)
    slow_down(model, workload)
    transformers.Trainer(
        model, arguments, train_dataset=dataset, callbacks=[StepReporter()]
    ).train()
    report_weights(model)
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
