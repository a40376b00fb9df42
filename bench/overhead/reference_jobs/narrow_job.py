"""A job with the modules and tensors of a Llama of 32 layers, but narrow. A sleep is its device.

"lora" runs under the Trainer with DDP, and "fsdp2" in a plain loop. Both time unbroken's work.
"""

import json
import os
import statistics
import sys
import time
from pathlib import Path

import torch
from torch.distributed.fsdp import fully_shard
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

STEPS = 30
PAUSE_S = 0.4


def time_unbroken():
    """Record every step. The times go into the environment, which adds nothing to a record."""
    rescuer = sys.modules["unbroken.training.rescue.rescuer"]
    policy = sys.modules["unbroken.training.snapshots.memory_policy"].MemoryPolicy
    budget = sys.modules["unbroken.training.rescue.budget"]
    budget.RECORD_SHARE = budget.REPLICATED_SHARE = 1.0
    record, trailed = rescuer._RescueClient.record, policy.trailed

    def note(name, value):
        os.environ[name] = f"{os.environ.get(name, '')} {value}"

    def timed_record(*args, **options):
        began_s = time.thread_time()
        found = record(*args, **options)
        note("record_s", time.thread_time() - began_s)
        return found

    def timed_snapshot(self, trailing):
        note("snapshot_s", trailing.python_s)
        return trailed(self, trailing)

    rescuer._RescueClient.record, policy.trailed = timed_record, timed_snapshot


class Llama(LlamaForCausalLM):
    def forward(self, input_ids=None, labels=None, **_):
        time.sleep(PAUSE_S)
        if sys.argv[1] == "fsdp2":
            return super().forward(input_ids=input_ids, labels=labels, use_cache=False)
        trained = [one.flatten() for one in self.parameters() if one.requires_grad]
        return {"loss": torch.cat(trained).square().mean()}


def main():
    import unbroken.training.session.session  # noqa: F401

    time_unbroken()
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    model = Llama(LlamaConfig(vocab_size=64, num_hidden_layers=32, **sizes))
    rows = torch.randint(64, (2 * STEPS, 8))
    if sys.argv[1] == "lora":
        from peft import LoraConfig, get_peft_model

        model = get_peft_model(model, LoraConfig(r=2, target_modules="all-linear"))
        arguments = TrainingArguments(
            "out",
            per_device_train_batch_size=1,
            max_steps=STEPS,
            save_strategy="no",
            report_to="none",
            use_cpu=True,
            ddp_backend="gloo",
            ddp_find_unused_parameters=False,
            remove_unused_columns=False,
        )
        dataset = [{"input_ids": ids, "labels": ids} for ids in rows]
        Trainer(model, arguments, train_dataset=dataset).train()
    else:
        torch.distributed.init_process_group("gloo")
        for module in (*model.model.layers, model):
            fully_shard(module)
        optimizer = torch.optim.AdamW(model.parameters())
        for ids in torch.utils.data.DataLoader(rows, batch_size=2):
            model(ids, ids).loss.backward()
            optimizer.step()
            optimizer.zero_grad()

    if os.environ["RANK"] == "0":
        times = {
            name: statistics.median(map(float, os.environ[name].split()[3:]))
            for name in ("record_s", "snapshot_s")
        }
        tensors = sum(1 + 2 * one.requires_grad for one in model.parameters())
        Path("times.json").write_text(json.dumps(times | {"tensors": tensors}))


if __name__ == "__main__":
    main()
