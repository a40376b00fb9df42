"""Runs examples/train_deepspeed.py: gives a digest of all masters and moments, or what came of more
saves and loads after it.
"""

from __future__ import annotations

import contextlib
import copy
import gc
import hashlib
import json
import runpy
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import deepspeed
import torch
from deepspeed.moe.layer import MoE
from deepspeed.moe.utils import split_params_into_different_moe_groups_for_optimizer
from deepspeed.utils import safe_get_full_fp32_param, safe_get_full_optimizer_state
from torch import nn
from torch.distributed.checkpoint.api import CheckpointException

from tests.rigs.deepspeed_on_cpus import adapt_deepspeed
from tests.rigs.forked_ranks import ROOT, serve
from unbroken.core.errors import Refused
from unbroken.integrations.deepspeed import checkpoints as integration
from unbroken.integrations.deepspeed import load_checkpoint, save_checkpoint

adapt_deepspeed()
SCRIPT = runpy.run_path(str(ROOT / "examples" / "train_deepspeed.py"))
SUB_GROUP_SIZE = 170  # makes other sub-groups on 2, 3 and 4 ranks


def digest(engine: deepspeed.DeepSpeedEngine) -> str:
    """Of the whole optimizer, put together from all ranks."""
    found = hashlib.sha256()
    # DeepSpeed 0.16 links loaded moments only at the next step.
    if hasattr(engine.optimizer, "_lazy_init_hp_params_optimizer_state"):
        engine.optimizer._lazy_init_hp_params_optimizer_state()
    for param in engine.module.parameters():
        whole = [
            safe_get_full_fp32_param(param),
            *(safe_get_full_optimizer_state(param, name) for name in ("exp_avg", "exp_avg_sq")),
        ]
        for tensor in whole:
            found.update(tensor.detach().contiguous().numpy().tobytes())
    return found.hexdigest()


def error_of(call: Callable[..., Any], *args: Any, **options: Any) -> str:
    try:
        call(*args, **options)
    except CheckpointException as error:
        return str(next(iter(error.failures.values()))[0])
    except Refused as error:
        return str(error)
    return ""


def save_more(engine: deepspeed.DeepSpeedEngine, folder: str) -> dict[str, Any]:
    """The last step once more, with a tag that is a number and a name that is a path; then one step
    more.
    """
    outside, save = Path(folder, "..", "outside.pt").resolve(), integration.save
    with patch.object(
        integration, "save", lambda states, **options: save({**states, str(outside): {}}, **options)
    ):
        save_checkpoint(engine, folder, 5, client_state={"rank": engine.global_rank})
    path, client_state = load_checkpoint(engine, folder, tag=None)
    ranks = [None] * engine.world_size
    torch.distributed.all_gather_object(ranks, client_state["rank"])
    engine.global_steps += 1
    pickled = error_of(
        save_checkpoint, engine, folder, client_state={"tokenizer": {"inner": object()}}
    )
    save_checkpoint(engine, folder)
    by_tag = error_of(load_checkpoint, engine, folder, tag="global_step12")
    return {
        "tag": Path(path).name,
        "ranks": ranks,
        "made": outside.exists(),
        "pickled": pickled,
        "by_tag": by_tag,
    }


class Experts(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.experts, self.out = MoE(8, nn.Linear(8, 8), num_experts=2), nn.Linear(8, 1)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        return self.out(self.experts(x)[0])


def with_experts(folder: str, stage: int) -> str:
    """Two engines of different values: the second loads what the first has saved, and saves it
    elsewhere.
    """
    for name in ("first", "second"):
        model = Experts()
        params = split_params_into_different_moe_groups_for_optimizer(
            {"params": list(model.parameters()), "name": "all"}
        )
        config = SCRIPT["CONFIG"] | {
            "zero_optimization": {"stage": stage},
            "bf16": {"enabled": stage > 0},
        }
        config = copy.deepcopy(config)  # DeepSpeed 0.16 removes `torch_adam` from it
        engine, *_ = deepspeed.initialize(model=model, model_parameters=params, config=config)
        engine.backward(
            engine(torch.randn(8, 8, dtype=model.out.weight.dtype)).float().square().mean()
        )
        engine.step()
        if name == "second":
            load_checkpoint(engine, f"{folder}/first")
        save_checkpoint(engine, f"{folder}/{name}")
    return "saved"


def reordered(folder: str, stage: int) -> str:
    """Save two layers, then load them into an engine that registers them in the other order."""
    config = SCRIPT["CONFIG"] | {"zero_optimization": {"stage": stage}}
    models = [nn.ModuleDict({name: nn.Linear(8, 8) for name in names}) for names in ("ab", "ba")]
    first, second = (
        deepspeed.initialize(model=model, model_parameters=model.parameters(), config=config)[0]
        for model in models
    )
    save_checkpoint(first, folder)
    load_checkpoint(first, folder)
    return error_of(load_checkpoint, second, folder)


def train(folder: str, stage: int, then: str = "", memory: bool = False) -> str:
    if then == "reordered":
        return reordered(folder, stage)
    if then == "experts":
        return with_experts(folder, stage)
    zero = {"stage": stage} | ({"sub_group_size": SUB_GROUP_SIZE} if stage == 3 else {})
    engine = SCRIPT["main"](folder, SCRIPT["CONFIG"] | {"zero_optimization": zero}, memory)
    return json.dumps(save_more(engine, folder)) if then == "save more" else digest(engine)


with contextlib.suppress(ImportError):  # newer versions would import it in each rank
    import deepspeed.runtime.zero.muon.muon_optimizer
gc.freeze()  # DeepSpeed collects garbage, which would copy the whole heap in each forked rank
serve(train)
