"""A Trainer script whose result depends on each broadcast of its start-up, because every rank has
another seed.

It trains once for each argument, which is "zero2" or "zero3", optionally with "+reader" or
"+pretrained". Rank 1 dies once in each training if DIES is set. Each rank appends its results to a
file.
"""

import copy
import hashlib
import json
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
import transformers

RANK = int(os.environ["RANK"])
STEPS = 5
PROBE = 6 * 28
"""Only the position embedding has this many elements."""

seen = {"sum": 0.0}
broadcasts, gathers = [], []


class Extended(transformers.GPT2LMHeadModel):
    """The files lack these weights, so they keep what rank 0 has drawn."""

    def __init__(self, config):
        import deepspeed

        super().__init__(config)
        self.given = torch.nn.Embedding.from_pretrained(torch.rand(9, 5))
        self.written = torch.nn.Linear(9, 5, bias=False).requires_grad_(False)
        with deepspeed.zero.GatheredParameters(self.written.weight, modifier_rank=0):
            self.written.weight.data.uniform_()

    def _init_weights(self, module):
        pass


class Distiller(transformers.Trainer):
    def compute_loss(self, model, inputs, **_):
        target = self.teacher.sum() + self.model.offset.sum() + seen["sum"]
        return model(**inputs).loss * (2 + target.sin())


class Reader(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        seen["sum"] = sum_of(model.lm_head.weight)


class Death(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        has_died = Path(f"{args.output_dir}.died")
        if (
            state.global_step == STEPS - 1
            and RANK == 1
            and "DIES" in os.environ
            and not has_died.exists()
        ):
            from tests.rigs.waiting import wait_until
            from unbroken.integrations.fast_start.weight_sync import will_restore
            from unbroken.worker.attach.trainings import nearest_training

            wait_until(lambda: will_restore(nearest_training().directory), "a checkpoint")
            has_died.touch()
            os.kill(os.getpid(), signal.SIGKILL)


def watch_broadcasts():
    one = dist.broadcast

    def broadcast(tensor, *args, **options):
        broadcasts.append(tensor.nbytes)
        return one(tensor, *args, **options)

    def all_gather_into_tensor(output_tensor, *args, **options):
        gathers.append(output_tensor.nbytes)
        return gather(output_tensor, *args, **options)

    gather, dist.all_gather_into_tensor = dist.all_gather_into_tensor, all_gather_into_tensor
    dist.broadcast = broadcast


def zero_config(layout):
    import deepspeed

    deepspeed.init_distributed("gloo")
    sizes = {
        "reduce_bucket_size": 10**5,
        "allgather_bucket_size": 10**5,
        "stage3_param_persistence_threshold": 100,
    }
    return {
        "train_micro_batch_size_per_gpu": "auto",
        "zero_optimization": {"stage": int(layout[-1]), **sizes},
    }


def values_of(parameter):
    if hasattr(parameter, "ds_tensor"):
        parameter.all_gather()
    return parameter.detach().numpy().tobytes()


def sum_of(parameter):
    import deepspeed

    with deepspeed.zero.GatheredParameters([parameter]):
        return parameter.sum().item()


def train(case):
    layout, _, variant = case.partition("+")
    torch.manual_seed(RANK)
    model = transformers.GPT2LMHeadModel(
        transformers.GPT2Config(n_layer=1, n_embd=28, n_head=2, n_positions=6, vocab_size=2501)
    )
    teacher = copy.deepcopy(model).lm_head.weight.detach()
    if variant == "pretrained":
        model.save_pretrained("base")
        transformers.GPT2LMHeadModel(
            transformers.GPT2Config(n_layer=1, n_embd=4, n_head=2, vocab_size=9)
        ).save_pretrained("other")
        dist.barrier()
    options = {
        "use_cpu": True,
        "ddp_backend": "gloo",
        "report_to": "none",
        "save_strategy": "no",
        "disable_tqdm": True,
    }
    arguments = transformers.TrainingArguments(
        case, max_steps=STEPS, deepspeed=zero_config(layout), **options
    )
    if variant == "pretrained":
        broadcasts.clear()
        gathers.clear()
        model = Extended.from_pretrained("base")
        with open(f"transfers-{RANK}", "ab") as file:  # a restart would cut a text log
            file.write(b"%d" % (broadcasts + gathers).count(4 * PROBE))
        reference = transformers.GPT2LMHeadModel.from_pretrained("other")
        seen["sum"] = sum_of(model.transformer.h[0].mlp.c_fc.weight)
    model.register_buffer("offset", torch.rand(3), persistent=False)
    model.lm_head.requires_grad_(False)
    model.transformer.h[0].attn.c_proj.requires_grad_(False)
    data = [{"input_ids": row, "labels": row} for row in torch.randint(2501, (256, 6))]

    trainer = Distiller(
        model,
        arguments,
        train_dataset=data,
        callbacks=[Death, Reader] if variant == "reader" else [Death],
    )
    trainer.teacher = teacher
    broadcasts.clear()
    trainer.train()
    digest = hashlib.sha256(b"".join(map(values_of, model.parameters()))).hexdigest()
    if variant == "pretrained":
        digest += str(sum_of(reference.transformer.wte.weight))
    with open(f"results-{RANK}", "ab") as file:
        file.write(json.dumps([case, digest, 4 * PROBE in broadcasts]).encode() + b"\n")


dist.init_process_group("gloo")
watch_broadcasts()
for argument in sys.argv[1:]:
    train(argument)
