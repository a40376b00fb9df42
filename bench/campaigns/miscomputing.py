"""Measure what `verify` finds in an external loop, and what it and the default watch cost.

Prints JSON.

python -m bench.campaigns.miscomputing devices|cost

devices: A followed DDP loop of 3 CPU ranks with verify="10%". From a random step on, the kernel of
one operator damages one element of some results on one rank. The delay counts the steps until that
rank is named. In the controls, all ranks are nondeterministic instead.

cost: A followed Llama of 3.7 M parameters on one rank, with 2,048 tokens in a step. All times are
medians of the thread's CPU time. Checked and ordinary steps alternate. The watch is too cheap to
show in a step's time, so its own functions are timed.
"""

from __future__ import annotations

import json
import random
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path
from statistics import median
from typing import Any
from unittest import mock

import torch

import unbroken
from tests.rigs.forked_ranks import Jobs
from unbroken.training.own_loops import step_report
from unbroken.training.own_loops.gradient_norm import GradientNorm
from unbroken.training.own_loops.step_checks import StepChecks

ATTENTION = "_scaled_dot_product_flash_attention_for_cpu"
DEVICES = [
    *[("mm", "scale", 0.2), ("mm", "scale", 0.01), ("mm", "flip", 0.1), ("mm", "stuck", 1.0)],
    *[
        ("addmm", "scale", 0.05),
        ("addmm", "stuck", 1.0),
        ("bmm", "flip", 0.05),
        ("bmm", "scale", 0.02),
        ("bmm", "stuck", 0.5),
    ],
    *[
        ("convolution", "scale", 0.3),
        ("convolution_backward", "flip", 1.0),
        (ATTENTION, "scale", 0.2),
    ],
    *[
        (f"{ATTENTION}_backward", "flip", 0.5),
        ("_softmax", "scale", 0.1),
        ("_log_softmax_backward_data", "flip", 0.3),
    ],
    *[
        ("native_layer_norm", "stuck", 0.5),
        ("native_layer_norm_backward", "scale", 1.0),
        ("gelu", "flip", 0.2),
    ],
    *[("gelu_backward", "scale", 0.1), ("silu", "scale", 0.5)],
]
"""The operator, the damage, and the share of its calls that get it.

The model calls most operators once in a step.
"""

CONTROLS = [
    ("mm", "rounding", 1.0),
    ("mm", "rounding", 0.01),
    ("convolution_backward", "rounding", 0.2),
    ("mm", "rounding", 0.0),
]


def run_until_named(jobs: Jobs, fault: tuple[str, str, float], **given: Any) -> dict[str, Any]:
    """Restart a job until it names a rank or is finished."""
    given |= dict(zip(("operator", "damage", "rate"), fault, strict=True))
    with tempfile.TemporaryDirectory() as folder:
        for rollbacks in range(4):
            answer = jobs.run(
                Path(folder, "run"),
                3,
                verify="10%",
                **given | {"seed": given["seed"] + 1000 * rollbacks},
            )
            assert answer is not None, given
            result = json.loads(answer)
            last = result["last"]
            if last and last["ranks"]:
                is_undone = last["verified_step"] < given["onset"]
                return given | {
                    "named": last["ranks"],
                    "delay": last["step"] - given["onset"],
                    "is_undone": is_undone,
                }
            if result["is_finished"]:
                break
    return given | {"named": [], "rollbacks": rollbacks}


def devices() -> dict[str, Any]:
    """Run the faulty devices and the controls."""
    chance = random.Random(0)
    with closing(Jobs("miscomputing_ranks", "torch")) as jobs:
        faulty = [
            run_until_named(
                jobs, fault, ranks=[seed % 3], onset=chance.randrange(11, 31), steps=400, seed=seed
            )
            for seed, fault in enumerate(DEVICES)
        ]
        controls = [
            run_until_named(jobs, fault, ranks=[0, 1, 2], onset=1, steps=150, seed=seed)
            for seed, fault in enumerate(CONTROLS)
        ]
    named = [one for one in faulty if one["named"] == one["ranks"]]
    return {
        "named": len(named),
        "healthy_named": sum(bool(one["named"]) for one in [*faulty, *controls]) - len(named),
        "undone": sum(one["is_undone"] for one in named),
        "median_delay": median(one["delay"] for one in named),
        "longest_delay": max(one["delay"] for one in named),
        "jobs": [*faulty, *controls],
    }


def cost() -> dict[str, float]:
    """Time 12 steps with clipping and 12 without."""
    from transformers import LlamaConfig, LlamaForCausalLM

    model = LlamaForCausalLM(
        LlamaConfig(
            vocab_size=512,
            hidden_size=256,
            intermediate_size=768,
            num_hidden_layers=4,
            num_attention_heads=4,
        )
    )
    optimizer = torch.optim.AdamW(model.parameters())
    steps_s: list[float] = []
    watch_s: list[float] = []

    def timed(function: Any) -> Any:
        def call(*args: Any) -> Any:
            began_s = time.thread_time()
            result = function(*args)
            watch_s[-1] += time.thread_time() - began_s
            return result

        return call

    parts = [
        (StepChecks, "judge"),
        (step_report, "_read_alone"),
        *((GradientNorm, name) for name in ("_stepped", "_clipped", "take")),
    ]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as patches:
        for owner, name in parts:
            patches.enter_context(mock.patch.object(owner, name, timed(getattr(owner, name))))
        run = unbroken.follow(
            Path(folder, "run"),
            model=model,
            optimizer=optimizer,
            verify="50%",
            snapshot_every="off",
            lose_at_most="1h",
        )
        began_s = time.thread_time()
        for step in run.steps(24):
            watch_s.append(0.0)
            ids = torch.randint(512, (8, 256))
            loss = model(ids, labels=ids).loss
            loss.backward()
            if step >= 12:
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            optimizer.zero_grad()
            run.step(loss)
            steps_s.append(time.thread_time() - began_s)
            began_s = time.thread_time()
    step_s = median(steps_s[::2])
    return {
        "step_s": step_s,
        "verify_1_percent": (median(steps_s[1::2]) / step_s - 1) / 100,
        "watch_with_clipping": median(watch_s[12::2]) / step_s,
        "watch_without_clipping": median(watch_s[:12:2]) / step_s,
    }


if __name__ == "__main__":
    torch.set_num_threads(1)
    print(json.dumps({"devices": devices, "cost": cost}[sys.argv[1]](), indent=1))
