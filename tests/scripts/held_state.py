"""Things that a script keeps beside its model, and the same small training under each trainer with
one of them.

A *keeper* has `begin(model)`, `loss(model, x)` and `stepped(model)`. The trainers' callbacks hold
it, and know nothing of unbroken. `python -m tests.scripts.held_state DRIVER KEEPER STEPS [RUN]`
trains on the launcher's ranks, and leaves a digest of each one's weights.
"""

import copy
import hashlib
import os
import random
import sys
import time
import warnings
from contextlib import suppress
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

import unbroken
from tests.rigs.noisy_loaders import EVERY_STEP, Failure, Plain, seed

STEPS, WIDTH = 8, 72  # a weight then counts as large
RANKS = int(os.environ.get("WORLD_SIZE", "1"))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.2), nn.Linear(WIDTH, WIDTH))

    def forward(self, x):
        return self.body(x)


class Keeper:
    def __init__(self, model):
        pass

    def begin(self, model):
        pass

    def loss(self, model, x):
        return model(x).square().mean()

    def stepped(self, model):
        pass

    def optimized(self):
        return []


class Tokens(Keeper):
    """Loads a shard of 4 MiB every four steps. Every other one differs between the ranks."""

    count = 0
    shard = None

    def loss(self, model, x):
        if self.count % 4 == 0:
            seed = self.count + self.count % 8 * int(os.environ.get("RANK", "0"))
            self.shard = torch.randint(9, (1 << 19,), generator=torch.Generator().manual_seed(seed))
        return (model(x) - self.shard[self.count]).square().mean()

    def stepped(self, model):
        self.count += 1


class Teacher(Keeper):
    """Never changes."""

    def __init__(self, model):
        self.teacher = Net().requires_grad_(False).eval()

    def loss(self, model, x):
        return (model(x) - self.teacher(x)).square().mean()


class Reference(Teacher):
    """Follows the model now and then, through `.data`."""

    count = 0

    def stepped(self, model):
        self.count += 1
        for ours, theirs in (
            zip(self.teacher.parameters(), model.parameters(), strict=True)
            if self.count % 3 == 0
            else ()
        ):
            ours.data.lerp_(theirs.data, 0.5)


class Average(Keeper):
    """Is created by a start-up hook, and replaces its tensors. `start` never changes after that."""

    def begin(self, model):
        self.start = [parameter.detach().clone() for parameter in model.parameters()]
        self.average, self.decay = dict(enumerate(copy.deepcopy(self.start))), 0.5

    def loss(self, model, x):
        weights = enumerate(model.parameters())
        return super().loss(model, x) + sum(
            ((p - self.average[i]) * (p - self.start[i])).sum() for i, p in weights
        )

    def stepped(self, model):
        self.decay = 1 - 0.9 * (1 - self.decay)
        self.average = {
            i: self.average[i].lerp(p.detach(), 1 - self.decay)
            for i, p in enumerate(model.parameters())
        }


class Anchor(Teacher):
    """Is built as a copy, and a start-up hook copies the model into it once more."""

    def __init__(self, model):
        self.teacher = copy.deepcopy(model).requires_grad_(False).eval()

    def begin(self, model):
        self.teacher.load_state_dict(model.state_dict())


class LateCopy(Keeper):
    teacher = None

    def loss(self, model, x):
        return (
            super().loss(model, x)
            if self.teacher is None
            else (model(x) - self.teacher(x)).square().mean()
        )

    def stepped(self, model):
        if self.teacher is None:
            self.teacher = copy.deepcopy(model).requires_grad_(False).eval()


class Classifier(Keeper):
    """A loss with parameters, which the trainer's optimizer has."""

    def __init__(self, model):
        self.head = nn.Linear(WIDTH, 3)

    def loss(self, model, x):
        return self.head(model(x)).logsumexp(-1).mean()

    def optimized(self):
        return list(self.head.parameters())


class ValueHead(Keeper):
    """Has an optimizer and a schedule of its own."""

    def __init__(self, model):
        self.head = nn.Linear(WIDTH, WIDTH)
        self.optimizer = torch.optim.AdamW(self.head.parameters(), lr=0.05)
        self.schedule = torch.optim.lr_scheduler.StepLR(self.optimizer, 3, 0.5)

    def loss(self, model, x):
        return (self.head(model(x)) - x).square().mean()

    def stepped(self, model):
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.schedule.step()


class Queue(Keeper):
    """Is written in the forward pass, from this rank's own batches."""

    def __init__(self, model):
        self.keys, self.center, self.counts = [], None, np.zeros(4)
        self.dice, self.noise = random.Random(1), torch.Generator().manual_seed(2)

    def loss(self, model, x):
        out = model(x + torch.randn(WIDTH, generator=self.noise))
        self.counts[self.dice.randrange(4)] += 1
        self.center = (
            out.detach().mean(0)
            if self.center is None
            else self.center.lerp(out.detach().mean(0), 0.1)
        )
        self.keys = [*self.keys[-2:], out.detach()[0]]
        return (out - self.center - sum(self.keys) / self.counts.max()).square().mean()


class LateAverage(Keeper):
    """Is created during training, and is no copy of the model."""

    def loss(self, model, x):
        return (
            (model(x) - self.average(x).detach()).square().mean()
            if hasattr(self, "average")
            else super().loss(model, x)
        )

    def stepped(self, model):
        if not hasattr(self, "average"):
            self.average = torch.optim.swa_utils.AveragedModel(model)
        self.average.update_parameters(model)


class LateOptimizer(Keeper):
    """Cannot be saved: a restart has no way to construct the optimizer."""

    def stepped(self, model):
        if not hasattr(self, "probe"):
            weight = torch.zeros(2, requires_grad=True)
            self.probe = weight, torch.optim.Adam([weight])
        self.probe[0].grad = torch.ones(2)
        self.probe[1].step()


class Several(Keeper):
    """For kills from outside.

    Each forward pass lists the worker, and waits as if a device were computing.
    """

    kinds = Reference, Average, Queue

    def __init__(self, model):
        self.keepers, self.step = [kind(model) for kind in self.kinds], 0

    def optimized(self):
        return [parameter for keeper in self.keepers for parameter in keeper.optimized()]

    def begin(self, model):
        for keeper in self.keepers:
            keeper.begin(model)

    def loss(self, model, x):
        with open(f"worker-{os.environ['RANK']}", "ab") as file:  # a restart would cut a text log
            file.write(f"{os.getpid()} {self.step + 1}\n".encode())
        out = model(x)
        time.sleep(float(os.environ.get("FORWARD_S", "0")))
        return sum(keeper.loss(Computed(model, out), x) for keeper in self.keepers)

    def stepped(self, model):
        self.step += 1
        for keeper in self.keepers:
            keeper.stepped(model)


class Heads(Several):
    """No wrapper reduces their gradients, so each rank trains its own."""

    kinds = Classifier, ValueHead


class TokenShards(Several):
    kinds = (Tokens,)


def sharded_net():
    from torch.distributed.fsdp import fully_shard

    return fully_shard(Net(), reshard_after_forward=True)


class ShardedTeacher(Teacher):
    """Follows an average that a start-up hook creates."""

    def __init__(self, model):
        self.teacher = sharded_net().requires_grad_(False).eval()

    def begin(self, model):
        self.average = [parameter.detach().clone() for parameter in model.parameters()]

    def stepped(self, model):
        for ours, average, theirs in zip(
            self.teacher.parameters(), self.average, model.parameters(), strict=True
        ):
            ours.data.lerp_(average.lerp_(theirs.data, 0.5), 0.5)


class Sharded(Several):
    """For Accelerate alone."""

    kinds = (ShardedTeacher,)


class Computed:
    """A model whose forward pass has run."""

    def __init__(self, model, out):
        self.parameters, self.out = model.parameters, out

    def __call__(self, x):
        return self.out


SAVED = (Teacher, Reference, Average, Anchor, LateCopy, Classifier, ValueHead, Queue, LateAverage)


def rows(data_seed=0, num=32 * RANKS):
    return [
        {"x": x}
        for x in torch.randn(num, WIDTH, generator=torch.Generator().manual_seed(data_seed))
    ]


def build(kind, make_model):
    seed()
    model = make_model()
    keeper = kind(model)
    return model, keeper, torch.optim.AdamW([*model.parameters(), *keeper.optimized()], lr=0.01)


def weights(model):
    local = (
        parameter.to_local() if hasattr(parameter, "to_local") else parameter
        for parameter in model.parameters()
    )
    return b"".join(parameter.detach().numpy().tobytes() for parameter in local)


def fail(*args, **options):
    """Call a driver with `fails_after`."""
    with warnings.catch_warnings(), suppress(Failure):
        warnings.simplefilter("ignore", unbroken.SaveWarning)
        args[0](*args[1:], **options)
        raise AssertionError("the script did not fail")


def hugging_face(
    directory,
    kind,
    fails_after=None,
    *,
    callbacks=(),
    data=None,
    make_model=Net,
    steps=STEPS,
    **options,
):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from unbroken.integrations.huggingface import UnbrokenCallback

    class Keeps(TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            self.keeper.begin(model)

        def on_step_end(self, args, state, control, **_):
            self.keeper.stepped(model)

    class Own(Trainer):
        def compute_loss(self, wrapped, inputs, **_):
            if self.state.global_step == fails_after:
                raise Failure
            return keeps.keeper.loss(wrapped, inputs["x"])

    keeps = Keeps()
    model, keeps.keeper, optimizer = build(kind, make_model)
    quiet = {
        "report_to": "none",
        "use_cpu": True,
        "disable_tqdm": True,
        "save_strategy": "no",
        "lr_scheduler_type": "constant",
    }
    quiet |= {"ddp_backend": "gloo"} if RANKS > 1 else {}
    args = TrainingArguments(
        os.environ.get("TMPDIR", "/tmp"), max_steps=steps, per_device_train_batch_size=6, **quiet
    )
    ours = [] if directory is None else [UnbrokenCallback(directory, **EVERY_STEP | options)]
    Own(
        model,
        args,
        train_dataset=data or rows(),
        callbacks=[*ours, keeps, *callbacks],
        optimizers=(optimizer, None),
    ).train()
    return weights(model)


def lightning(
    directory,
    kind,
    fails_after=None,
    *,
    callbacks=(),
    data=None,
    make_model=Net,
    steps=STEPS,
    **options,
):
    import lightning.pytorch as pl

    from unbroken.integrations.lightning import UnbrokenCallback

    class Module(pl.LightningModule):
        def on_train_start(self):
            self.keeper.begin(self.net)

        def training_step(self, batch, _):
            if self.global_step == fails_after:
                raise Failure
            return self.keeper.loss(self.net, batch["x"])

        def on_train_batch_end(self, *_):
            self.keeper.stepped(self.net)

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.net, module.keeper, optimizer = build(kind, make_model)
    ours = [] if directory is None else [UnbrokenCallback(directory, **EVERY_STEP | options)]
    quiet = {
        "logger": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
        "enable_checkpointing": False,
    }
    quiet |= {"devices": RANKS, "strategy": "ddp"} if RANKS > 1 else {}
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module="lightning|torch")
        pl.Trainer(accelerator="cpu", max_steps=steps, callbacks=[*ours, *callbacks], **quiet).fit(
            module, DataLoader(data or rows(), 6, shuffle=True)
        )
    return weights(module.net)


def accelerate(
    directory, kind, fails_after=None, *, data=None, make_model=Net, steps=STEPS, **options
):
    from accelerate import Accelerator

    from unbroken.integrations.accelerate import follow

    accelerator = Accelerator(cpu=True)
    net, keeper, optimizer = build(kind, sharded_net if kind is Sharded else make_model)
    model = net if kind is Sharded else accelerator.prepare(net)
    optimizer, loader = accelerator.prepare(optimizer, DataLoader(data or rows(), 8, shuffle=True))
    accelerator.register_for_checkpointing(Registered(keeper))
    parts = {"model": model, "optimizer": optimizer, "loader": loader}
    run = (
        Plain(loader)
        if directory is None
        else follow(directory, accelerator, **parts, **EVERY_STEP | options)
    )
    keeper.begin(net)
    for _ in run.epochs(steps // 4):
        for batch in run.batches():
            if run.completed == fails_after:
                raise Failure
            loss = keeper.loss(model, batch["x"])
            accelerator.backward(loss)
            optimizer.step()
            optimizer.zero_grad()
            keeper.stepped(net)
            run.step(loss)
    return weights(net)


class Registered:
    def __init__(self, keeper):
        self.keeper = keeper

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        pass


DRIVERS = (hugging_face, lightning, accelerate)


def main(driver, keeper, steps, directory=None):
    options = {} if directory is None else {"lose_at_most": None}
    result = globals()[driver](directory, globals()[keeper], steps=int(steps), **options)
    Path(f"result-{os.environ['RANK']}").write_text(hashlib.sha256(result).hexdigest())
    if RANKS > 1:
        torch.distributed.barrier()


if __name__ == "__main__":
    main(*sys.argv[1:])
