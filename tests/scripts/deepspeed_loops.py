"""DeepSpeed engines under `follow`, the Hugging Face Trainer, Accelerate and Lightning.

Serves `forked_ranks.Jobs`.

A job's `setup` is a string of words, such as "zero3 offload lora". Results are read with
DeepSpeed's own gathering functions.
"""

from __future__ import annotations

import gc
import json
import os
from pathlib import Path

import deepspeed
import torch
import torch.distributed as dist
from deepspeed.utils import safe_get_full_fp32_param, safe_get_full_optimizer_state
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler

import unbroken
from tests.rigs.deepspeed_on_cpus import adapt_deepspeed
from tests.rigs.forked_ranks import raise_in_step, serve
from unbroken.snapshot import slots
from unbroken.snapshot.capture import copying
from unbroken.training.own_loops.own_loop import content_digest

adapt_deepspeed()
deepspeed.get_accelerator().is_fp16_supported = lambda: True  # torch emulates it on any CPU

NUM, EPOCHS, ACCUMULATION = 42, 2, 2
"""Three ranks with two samples each have seven batches, so an epoch ends inside an update."""


def config_of(setup, batch):
    zero = {"stage": int(setup[0].removeprefix("zero"))}
    config = {
        "train_micro_batch_size_per_gpu": batch,
        "gradient_accumulation_steps": ACCUMULATION,
        "gradient_clipping": 1.0,
    }
    config |= {
        "zero_optimization": zero,
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
    }
    config["bf16"] = {"enabled": not {"fp32", "fp16"} & set(setup)}
    # Several sub-groups, which differ between world sizes, and both persistent and released
    # parameters.
    if zero["stage"] == 3:
        zero |= {"sub_group_size": 100, "stage3_param_persistence_threshold": 20}
    if zero["stage"]:
        zero |= {"reduce_bucket_size": 10_000, "allgather_bucket_size": 10_000}
    if "offload" in setup:
        zero["offload_optimizer"] = {"device": "cpu", "pin_memory": False}
        zero |= (
            {"offload_param": {"device": "cpu", "pin_memory": False}} if zero["stage"] == 3 else {}
        )
    if "round_robin" in setup:
        zero["round_robin_gradients"] = True
    if "fp32_accumulation" in setup:
        config["data_types"] = {"grad_accum_dtype": "fp32"}
    if "bf16_masters" in setup:
        config["bf16"] |= {"bf16_master_weights_and_grads": True, "bf16_optimizer_states": True}
    if "fp16" in setup:  # overflows at first, and again whenever the scale has grown
        config["fp16"] = {
            "enabled": True,
            "initial_scale_power": 17,
            "loss_scale_window": 2,
            "hysteresis": 1,
        }
    return config


class Net(nn.Module):
    """Has tied, frozen and one-element parameters, dropout and a buffer that differs
    between ranks.
    """

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embedding, self.frozen = nn.Embedding(NUM, 7), nn.Linear(7, 7).requires_grad_(False)
        self.body = nn.Sequential(nn.Linear(7, 13), nn.GELU(), nn.Dropout(0.2), nn.Linear(13, 7))
        self.head, self.scale = nn.Linear(7, NUM, bias=False), nn.Parameter(torch.ones(1))
        self.head.weight = self.embedding.weight
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

    def forward(self, ids):
        self.seen += ids.sum()
        logits = self.head(self.body(self.frozen(self.embedding(ids)))) * self.scale
        return nn.functional.cross_entropy(logits.float(), ids * 5 % NUM)


class Blockwise(torch.optim.Optimizer):
    """Keeps one scale for each block of a tensor, as 8-bit optimizers do.

    Adafactor is element-wise on DeepSpeed's flat masters.
    """

    @torch.no_grad()
    def step(self, closure=None):
        for group in self.param_groups:
            for parameter in (one for one in group["params"] if one.grad is not None):
                blocks = list(
                    zip(
                        parameter.view(-1).split(16), parameter.grad.view(-1).split(16), strict=True
                    )
                )
                scales = self.state[parameter].setdefault("scales", torch.ones(len(blocks)))
                for scale, (values, gradient) in zip(scales, blocks, strict=True):
                    values -= group["lr"] * gradient / scale.lerp_(gradient.norm(), 0.3)


def optimizer_of(setup, model):
    trained = [p for p in model.parameters() if p.requires_grad]
    groups = [{"params": trained[::2]}, {"params": trained[1::2], "weight_decay": 0.0}]
    # It reorders only groups that have more parameters than there are ranks.
    if "round_robin" in setup:
        groups = [{"params": trained}]
    if "cpu_adam" in setup:
        return deepspeed.ops.adam.DeepSpeedCPUAdam(groups, lr=0.01)
    if "blockwise" in setup:
        return Blockwise(groups, {"lr": 0.01})
    return (torch.optim.Adafactor if "adafactor" in setup else torch.optim.AdamW)(groups, lr=0.01)


def gathered(engine):
    """Return the full parameters, and the full master and moments of the trained ones, by name."""
    found = {}
    # DeepSpeed's gathering functions overlook the order in the flat tensor.
    if getattr(engine.optimizer, "round_robin_gradients", False):
        engine.optimizer.bit16_groups = engine.optimizer.round_robin_bit16_groups
        engine.optimizer._link_all_hp_params()
    # DeepSpeed links the moments before the second group has any.
    if hasattr(engine.optimizer, "_hp_optimizer_states_linked"):
        engine.optimizer._hp_optimizer_states_linked = False
        engine.optimizer._lazy_init_hp_params_optimizer_state()
    for name, parameter in engine.module.named_parameters(remove_duplicate=False):
        with deepspeed.zero.GatheredParameters([parameter]):
            found[name] = {"value": parameter.detach().clone()}
        if parameter.requires_grad and engine.zero_optimization():
            found[name]["master"] = safe_get_full_fp32_param(parameter)
            if isinstance(
                engine.basic_optimizer, torch.optim.AdamW | deepspeed.ops.adam.DeepSpeedCPUAdam
            ):
                found[name] |= {
                    key: safe_get_full_optimizer_state(parameter, key)
                    for key in ("exp_avg", "exp_avg_sq")
                }
    return found


def result(engine, folder):
    """Describe each rank's final state.

    Rank 0 also writes the gathered tensors next to `folder`.
    """
    assert isinstance(engine, deepspeed.DeepSpeedEngine)
    whole = gathered(engine)
    digests = [content_digest([whole, list(engine.module.buffers())])] * dist.get_world_size()
    dist.all_gather_object(digests, digests[0])
    if dist.get_rank() == 0:
        from safetensors.torch import save_file

        save_file(
            {
                f"{key} {name}": one.contiguous()
                for name, of in whole.items()
                for key, one in of.items()
            },
            f"{folder}.gathered",
        )
    counters = {
        name: getattr(engine, name) for name in ("global_steps", "global_samples", "skipped_steps")
    }
    scale = getattr(engine.optimizer, "cur_scale", None)
    return json.dumps(
        {"bits": digests, "weights": content_digest(whole), "lr": engine.get_lr(), "scale": scale}
        | counters
    )


def with_follow(folder, setup, batch, options):
    deepspeed.init_distributed("gloo")
    model = Net()
    config = config_of(setup, batch) | {
        "scheduler": {"type": "WarmupLR", "params": {"warmup_num_steps": 9, "warmup_max_lr": 0.01}}
    }
    engine, *_ = deepspeed.initialize(
        model=model, optimizer=optimizer_of(setup, model), config=config
    )
    loader = DataLoader(range(NUM), batch, sampler=DistributedSampler(range(NUM)))
    torch.manual_seed(dist.get_rank())
    run = folder and unbroken.follow(folder, model=engine, loader=loader, **options)
    for epoch in run.epochs(0 if "idle" in setup else EPOCHS) if run else range(EPOCHS):
        loader.sampler.set_epoch(epoch)
        for ids in run.batches() if run else loader:
            engine.backward(loss := engine(ids))
            engine.step()
            if run:
                run.step(loss)
    return engine


def job(loops, folder, loop, setup, batch=2, kill_in=0, attempt=0, raise_in=0, **options):
    """Run one rank.

    A folder named "plain" trains without unbroken. The last rank dies before its snapshot of step
    `kill_in`.
    """
    faults = [
        {
            "at": "step.applied",
            "step": kill_in,
            "rank": int(os.environ["WORLD_SIZE"]) - 1,
            "generation": attempt,
        }
    ]
    os.environ |= {"UNBROKEN_FAULTS": json.dumps(faults if kill_in else [])}
    if raise_in:
        raise_in_step(raise_in, attempt)
    copying.LARGE_BYTES = slots.LARGE_BYTES = (
        64  # so that these small tensors take the paths of large ones
    )
    assert deepspeed.__version__.startswith("0.19.") == ("oldest" in setup)
    options = {"lose_at_most": "1 step"} | options
    try:
        engine = loops[loop](
            None if Path(folder).name == "plain" else folder, setup.split(), batch, options
        )
    except unbroken.Refused as error:
        return json.dumps({"refused": str(error)})
    return result(engine, folder)


def serve_loops(**loops):
    for name in ("unbroken.integrations.follow", "safetensors.torch"):  # once, not in every rank
        __import__(name)
    gc.freeze()  # DeepSpeed collects garbage, which would copy the whole heap in each forked rank
    serve(lambda folder, **given: job(loops, folder, **given))


if __name__ == "__main__":
    serve_loops(follow=with_follow)
