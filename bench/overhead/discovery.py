"""What the search for a script's further state costs at each step.

    python -m bench.overhead.discovery --parameters 1000 4000        one result per model and size

The figure is the median CPU time of 50 scans, in each of which a callback has a new count and a new
best loss. "own" consists of the script's classes, "llama" of a library's, "lora" adds peft's layers
to that, and "teacher" is "llama" with a constant copy.
"""

from __future__ import annotations

import argparse
import copy
import json
import statistics
import time
from types import SimpleNamespace

import peft
import torch
import transformers
from torch import nn

from unbroken.core.ports import SystemClock
from unbroken.state.parts import Parts
from unbroken.training.own_loops.held.held_state import HeldState
from unbroken.training.own_loops.held.roots import Roots


class Layer(nn.Linear):
    def __init__(self) -> None:
        super().__init__(4, 4, bias=False)
        self.scale = 0.5


def build(name: str, num_parameters: int) -> nn.Module:
    if name == "own":
        return nn.Sequential(*(Layer() for _ in range(num_parameters)))
    per_layer = 23 if name == "lora" else 9
    sizes = {"vocab_size": 8, "hidden_size": 64, "intermediate_size": 64, "num_attention_heads": 2}
    config = transformers.AutoConfig.for_model(
        "llama", num_hidden_layers=round(num_parameters / per_layer), **sizes
    )
    model: nn.Module = transformers.LlamaForCausalLM(config)
    return (
        peft.LoraModel(model, peft.LoraConfig(target_modules="all-linear"), "default")
        if name == "lora"
        else model
    )


def measure(name: str, num_parameters: int) -> dict[str, object]:
    model = build(name, num_parameters)
    callback = SimpleNamespace(
        steps=0, best=1.0, teacher=copy.deepcopy(model) if name == "teacher" else None
    )
    parts = Parts(models={"": model}, optimizers={"": torch.optim.SGD(model.parameters())})
    began_s = time.thread_time()
    held = HeldState(
        parts, lambda: Roots({"Callback": callback}), torch.device("cpu"), SystemClock()
    )
    held.begin()
    start_s = time.thread_time() - began_s
    scans = []
    for _ in range(50):
        callback.steps += 1
        callback.best /= 2
        began_s = time.thread_time()
        held.scan({})
        held.record()
        scans.append(time.thread_time() - began_s)
    scan_ms = round(1000 * statistics.median(scans), 2)
    return {
        "model": name,
        "parameters": len(list(model.parameters())),
        "scan_ms": scan_ms,
        "start_s": round(start_s, 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--parameters", type=int, nargs="+", default=[1000, 4000])
    sizes = parser.parse_args().parameters
    print(
        json.dumps(
            [measure(name, size) for size in sizes for name in ("own", "llama", "lora", "teacher")],
            indent=1,
        )
    )


if __name__ == "__main__":
    main()
