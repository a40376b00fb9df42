"""One small training under each stack that has an adapter.

ADAPTER_STACK selects it, and the jobs come from `forked_ranks`.

With arguments, `adapter_stacks.py FOLDER` trains once, as a command that knows nothing of unbroken.

The model uses only element-wise operations and sums of two numbers, so its bits are the same on
every CPU.
"""

import contextlib
import hashlib
import importlib
import json
import os
import pkgutil
import random
import runpy
import sys
import time
import warnings
from importlib import metadata
from pathlib import Path
from unittest.mock import MagicMock

import numpy as np
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from tests.rigs.device import DEVICE, init_process_group

STEPS, STEPS_PER_EPOCH, OWN_CHECKPOINT = 12, 4, 4
"""A step has two micro-batches of two samples on each rank.

With `saves`, a stack writes its own checkpoints: "once" ends it at OWN_CHECKPOINT, and
"regularly" does not.
"""

QUIET_SNAPSHOTS = range(5, 8)
"""With `quiet`, the first meeting among these steps takes the only automatic snapshot."""

UNMODIFIED = Path(__file__).with_name("unmodified")

on_forward = []


def before_forward(*_):
    for action in on_forward:
        action()


class Rows(torch.utils.data.Dataset):
    def __len__(self):
        return 4 * STEPS_PER_EPOCH * dist.get_world_size()

    def __getitem__(self, index):
        return {"x": torch.tensor([index, 7 - index]) / 64 + torch.randint(4, (2,)) / 8}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(2))
        self.register_buffer("epochs", torch.zeros(()))

    def begin_epoch(self):
        """A restart inside an epoch runs this again, and must undo it."""
        self.epochs += 1 + torch.randint(2, ()) * 0

    def forward(self, x):
        before_forward()
        noise = torch.randint(4, x.shape, device=x.device) + random.randrange(4) + self.epochs
        return {"loss": (self.weight * self.weight * x * noise).sum(0).sum() / 16}


def length(saves):
    return OWN_CHECKPOINT if saves == "once" else STEPS


def sgd(net):
    return torch.optim.SGD(net.parameters(), lr=0.125, momentum=0.5)


def halving(optimizer):
    return torch.optim.lr_scheduler.LambdaLR(optimizer, lambda step: 0.5 ** (step // 5))


def hugging_face(folder, saves, loads):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Hooks(TrainerCallback):
        def on_epoch_begin(self, *_, **__):
            net.begin_epoch()

        def on_step_end(self, args, state, control, **_):
            control.should_training_stop |= saves == "once" and state.global_step == OWN_CHECKPOINT

    net = Net()
    optimizer = sgd(net)
    options = {
        "per_device_train_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "max_grad_norm": 0,
        "logging_steps": 1,
    }
    options |= {
        "save_strategy": "steps" if saves else "no",
        "save_steps": OWN_CHECKPOINT,
        "num_train_epochs": STEPS // STEPS_PER_EPOCH,
    }
    options |= {"use_cpu": True, "ddp_backend": "gloo"} if DEVICE == "cpu" else {}
    args = TrainingArguments(str(folder / "out"), report_to="none", disable_tqdm=True, **options)
    torch.serialization.register_package(
        0, lambda _: None, lambda storage, place: storage if place.startswith("cpu:") else None
    )
    Trainer(
        net,
        args,
        train_dataset=Rows(),
        optimizers=(optimizer, halving(optimizer)),
        callbacks=[Hooks()],
    ).train(loads or None)
    return net


def lightning(folder, saves, loads):
    import lightning.pytorch as pl

    class Module(pl.LightningModule):
        def on_train_epoch_start(self):
            self.net.begin_epoch()

        def training_step(self, batch):
            self.log("learning_rate", self.optimizers().param_groups[0]["lr"])
            return self.net(**batch)

        def configure_optimizers(self):
            optimizer = sgd(self)
            return [optimizer], [{"scheduler": halving(optimizer), "interval": "step"}]

    module = Module()
    module.net = Net()
    options = dict.fromkeys(
        ("enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False
    )
    options |= {
        "devices": dist.get_world_size(),
        "strategy": "ddp",
        "accumulate_grad_batches": 2,
        "log_every_n_steps": 1,
    }
    epochs = length(saves) // STEPS_PER_EPOCH
    trainer = pl.Trainer(
        accelerator=DEVICE, max_epochs=epochs, logger=pl.loggers.CSVLogger(folder), **options
    )
    trainer.fit(
        module,
        DataLoader(Rows(), 2, shuffle=True),
        ckpt_path=folder / "own.ckpt" if loads else None,
    )
    if saves:
        trainer.save_checkpoint(folder / "own.ckpt")
    return module.net


def accelerate(folder, saves, loads):
    """Such a loop opens its run itself, and has no checkpoints of its own to resume."""
    from accelerate import Accelerator

    from unbroken.integrations.accelerate import follow

    accelerator = Accelerator(cpu=DEVICE == "cpu", gradient_accumulation_steps=2)
    net = Net()
    optimizer = sgd(net)
    model, optimizer, loader = accelerator.prepare(
        net, optimizer, DataLoader(Rows(), 2, shuffle=True)
    )
    run = None
    if "UNBROKEN_ATTACHMENT" in os.environ:
        options = {"start_from": str(folder / "weights.pt")} if loads else {}
        run = follow(
            folder / "run", accelerator, model=model, optimizer=optimizer, loader=loader, **options
        )
    for _ in (run.epochs if run else range)(STEPS // STEPS_PER_EPOCH):
        net.begin_epoch()
        for batch in run.batches() if run else loader:
            with accelerator.accumulate(model):
                loss = model(**batch)["loss"]
                accelerator.backward(loss)
                optimizer.step()
                optimizer.zero_grad()
            if run and run.step(loss):
                run.log(learning_rate=0.125)
    if saves:
        torch.save(net.state_dict(), folder / "weights.pt")
    return net


def plain_parts(folder, saves, loads):
    """Return the objects of a loop without a stack. It has no checkpoints of its own to resume."""
    np.random.seed(0)  # a step's digest under `--loops` includes this generator
    net = Net().to(DEVICE)
    if saves:
        torch.save(net.state_dict(), folder / "weights.pt")
    if loads:
        os.environ["UNBROKEN_START_FROM"] = str(folder / "weights.pt")
    optimizer = sgd(net)
    loader = DataLoader(Rows(), 2, sampler=torch.utils.data.DistributedSampler(Rows()))
    return nn.parallel.DistributedDataParallel(net), optimizer, halving(optimizer), loader


def loops(folder, saves, loads):
    model, *others = plain_parts(folder, saves, loads)
    importlib.import_module("tests.scripts.unmodified.loops.accumulating").fit(
        model, *others, STEPS // STEPS_PER_EPOCH
    )
    return model.module


def follow(folder, saves, loads):
    """The port of the loop above."""
    if "UNBROKEN_ATTACHMENT" not in os.environ:
        return loops(folder, saves, loads)
    import unbroken

    model, optimizer, scheduler, loader = plain_parts(folder, saves, loads)
    run = unbroken.follow(
        folder / "run", model=model, optimizer=optimizer, scheduler=scheduler, loader=loader
    )
    for _ in run.epochs(STEPS // STEPS_PER_EPOCH):
        model.module.begin_epoch()
        for batch in run.batches():
            loss = model(batch["x"].to(DEVICE))["loss"]
            loss.backward()
            if run.batch_index % 2:
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if run.step(loss):
                run.log(learning_rate=0.125)
    return model.module


def megatron(folder, saves, loads):
    """As for torchtitan, ZERO_WEIGHTS makes the bits the same on every CPU."""
    import megatron.training
    from megatron.core.models.gpt import GPTModel

    from tests.stacks.recipes import MEGATRON_FLAGS

    flags = (
        MEGATRON_FLAGS if saves or loads else MEGATRON_FLAGS.replace("--save out --load out", "")
    )
    flags += (
        f" --hidden-size 16 --global-batch-size {2 * dist.get_world_size()} --train-iters {STEPS} "
        "--eval-iters 0"
    )
    flags += f" --exit-interval {OWN_CHECKPOINT}" if saves == "once" else ""
    flags += " --init-method-std 0" if os.environ.get("ZERO_WEIGHTS") else ""
    # Without Apex, Megatron 0.21 cannot save its optimizer under torch 2.16.
    flags += " --distributed-backend nccl --no-save-optim" if DEVICE == "cuda" else ""
    sys.argv[1:] = flags.split()
    os.chdir(folder)
    nets, build = [], GPTModel.__init__

    def build_and_watch(net, *args, **kwargs):
        build(net, *args, **kwargs)
        net.register_forward_pre_hook(before_forward)
        nets.append(net)

    GPTModel.__init__ = build_and_watch
    # It was imported before the hooks.
    megatron.training.pretrain = megatron.training.training.pretrain
    with contextlib.suppress(*[SystemExit] * (saves == "once")):
        runpy.run_path(str(UNMODIFIED / "pretrain_tokens.py"), run_name="__main__")
    return nn.ParameterList(nets[0].parameters())


def mmengine(folder, saves, loads, by_epoch=True):
    from mmengine.hooks import Hook
    from mmengine.model import BaseModel, MMDistributedDataParallel
    from mmengine.optim import OptimWrapper
    from mmengine.runner import Runner

    class Model(BaseModel):
        def forward(self, x, mode):
            return {"part_loss": self.net(x)["loss"]}

    class Hooks(Hook):
        def before_train_epoch(self, runner):
            model.net.begin_epoch()

    os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"  # for mmengine's own checkpoint
    model = Model()
    model.net = Net()
    steps = length(saves)
    sampler = {"type": "DefaultSampler" if by_epoch else "InfiniteSampler", "shuffle": True}
    Runner(
        MMDistributedDataParallel(model.to(DEVICE)),
        str(folder / "out"),
        train_dataloader={
            "dataset": Rows(),
            "batch_size": 2,
            "sampler": sampler,
            "collate_fn": {"type": "default_collate"},
        },
        train_cfg={"by_epoch": by_epoch}
        | ({"max_epochs": steps // STEPS_PER_EPOCH} if by_epoch else {"max_iters": 2 * steps}),
        optim_wrapper=OptimWrapper(sgd(model), accumulative_counts=2),
        param_scheduler={"type": "StepLR", "step_size": 10, "gamma": 0.5, "by_epoch": False},
        default_hooks={
            "checkpoint": {
                "type": "CheckpointHook",
                "interval": (1 if by_epoch else 8) if saves == "regularly" else -1,
                "by_epoch": by_epoch,
                "save_last": bool(saves),
            }
        },
        custom_hooks=[Hooks(), {"type": "EMAHook", "momentum": 0.5}],
        randomness={"seed": 0},
        launcher="pytorch",
        resume=loads,
        log_level="ERROR",
    ).train()
    return model.net


def mmengine_iterations(folder, saves, loads):
    return mmengine(folder, saves, loads, by_epoch=False)


def torchtitan(folder, saves, loads):
    from titan_engine_on_cpu import TOKENS, tiny

    os.environ["TITAN_INPUTS"] = str(titan_inputs(folder.with_name(f"inputs-{dist.get_rank()}")))
    config = tiny()
    config.dump_folder = str(folder / "out")
    config.training.num_tokens_per_train_step = 2 * TOKENS * dist.get_world_size()
    config.training.steps = length(saves)
    if not (saves or loads):
        config.checkpointer = None
    trainer = config.build()

    def averages():
        return filter(torch.is_tensor, trainer.engine.optim.ema.state_dict().values())

    if "ZERO_WEIGHTS" in os.environ:
        torch._foreach_zero_([*averages()])
    net = train_titan(trainer, *trainer.engine.model_parts)
    # They count as weights, so that the tests compare them too.
    for number, average in enumerate(averages()):
        net.register_buffer(f"average_{number}", average)
    trainer.close()
    return net


def torchtitan_0_3(folder, saves, loads):
    from titan_on_cpu import tiny

    config = tiny()
    config.dump_folder = str(folder / "out")
    config.hf_assets_path = config.dataloader.dataset_path = str(
        titan_inputs(folder.with_name(f"inputs-{dist.get_rank()}"))
    )
    config.training.global_batch_size = 4 * dist.get_world_size()
    config.training.steps = length(saves)
    config.checkpoint.enable, config.checkpoint.last_save_model_only = bool(saves or loads), False
    trainer = config.build()
    return train_titan(trainer, *trainer.model_parts)


def train_titan(trainer, net):
    """A Llama's bits depend on the CPU, unless its weights are zero. ZERO_WEIGHTS makes them so."""
    if os.environ.get("ZERO_WEIGHTS"):
        for parameter in net.parameters():
            nn.init.zeros_(parameter)
    net.register_forward_pre_hook(before_forward)
    sys.modules["torchtitan.trainer"].time = type(
        "time", (), {"perf_counter": time.perf_counter, "sleep": lambda _: None}
    )
    trainer.train()
    return net


def titan_inputs(folder):
    from tokenizers import Tokenizer, models, pre_tokenizers

    folder.mkdir(parents=True, exist_ok=True)
    words = ["<s>", "</s>", *map(str, range(50))]
    tokenizer = Tokenizer(
        models.WordLevel({word: number for number, word in enumerate(words)}, "0")
    )
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(
        json.dumps({"bos_token": "<s>", "eos_token": "</s>"})
    )
    texts = (" ".join(str(n * k % 50) for k in range(9)) for n in range(400))
    (folder / "train.jsonl").write_text(
        "".join(json.dumps({"text": text}) + "\n" for text in texts)
    )
    return folder


def attach_to(directory):
    """Do what `unbroken run --attach` does for a worker."""
    from unbroken.core.launch.attachment import ATTACHMENT, Attachment
    from unbroken.worker.attach import import_hooks, plugins

    os.environ[ATTACHMENT] = Attachment(
        directory=str(directory),
        is_rank=True,
        is_loop_expected=True,
        loops=os.environ["ADAPTER_STACK"] == "loops",
    ).encoded()
    plugins.export_plugins()
    import_hooks.install()


def wait_for_a_kill(folder, first):
    """Show this process from its `first` forward pass on. Two steps later, wait."""

    def count():
        # A restart would restore a variable, or one of the environment whose name stands here.
        passes = int(os.environ.get("passes".upper(), "0")) + 1
        os.environ["passes".upper()] = str(passes)
        if passes == first:
            (folder / "pid.new").write_text(str(os.getpid()))
            (folder / "pid.new").rename(folder / "pid")
        if passes >= first:
            time.sleep(0.01 if passes < first + 4 else 120)

    on_forward.append(count)


def make_steps_quiet():
    """Let the ranks meet at every third step. Passes take the place of the clock, which would need
    hundreds of steps for that.
    """
    import pytest

    from tests.rigs.short_steps import meet_every
    from unbroken.training.rescue.budget import Budget
    from unbroken.training.snapshots.memory_schedule import MemorySchedule

    def count():
        os.environ["quiet_passes".upper()] = str(int(os.environ["quiet_passes".upper()]) + 1)

    def can_afford(*_, **__):
        step = int(os.environ["quiet_passes".upper()]) // 2
        return step in QUIET_SNAPSHOTS and os.environ.setdefault(
            "snapshot".upper(), str(step)
        ) == str(step)

    os.environ |= {"UNBROKEN_LOSE_AT_MOST": "1h", "quiet_passes".upper(): "0"}
    on_forward.append(count)
    patches = pytest.MonkeyPatch()
    meet_every(patches, len(QUIET_SNAPSHOTS))
    patches.setattr(MemorySchedule, "can_afford", can_afford)
    # Even the shortest trial of the step records would take half of the training.
    Budget.are_steps_short = property(lambda _: True, lambda *_: None)


def digest_of(net):
    tensors = [
        tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
        for tensor in net.state_dict().values()
    ]
    return hashlib.sha256(b"".join(one.cpu().numpy().tobytes() for one in tensors)).hexdigest()


def train(
    folder,
    *,
    attached=False,
    saves=False,
    loads=False,
    quiet=False,
    victim=None,
    first=0,
    version=None,
    without=None,
    env=None,
):
    """Return the digest of the final weights, the warnings and the refusal, as JSON."""
    folder = Path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    os.environ |= {"UNBROKEN_LOSE_AT_MOST": "1 steps"} | (env or {})
    init_process_group()
    torch.manual_seed(0)
    random.seed(0)
    if quiet:
        make_steps_quiet()
    if victim == dist.get_rank():
        wait_for_a_kill(folder, first)
    if version:
        real = metadata.version
        metadata.version = lambda package: version[1] if package == version[0] else real(package)
    if without:
        delattr(pkgutil.resolve_name(without[0]), without[1])
    if attached:
        attach_to(folder / "run")
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        try:
            net = globals()[os.environ["ADAPTER_STACK"]](folder, saves, loads)
        except Exception as error:
            if not any(kind.__name__ == "Refused" for kind in type(error).__mro__):
                raise
            return json.dumps({"refusal": str(error)})
    digest = digest_of(net)
    dist.barrier()
    return json.dumps({"weights": digest, "warnings": [str(warning.message) for warning in caught]})


def adapt_to_device(stack):
    """Let the stacks that know only GPUs run without one."""
    if stack == "megatron":
        os.environ |= {"TORCH_COMPILE_DISABLE": "1", "CUDA_DEVICE_MAX_CONNECTIONS": "1"}
        if DEVICE == "cpu":
            importlib.import_module("tests.scripts.unmodified.cuda_on_cpu").install(torch)
    if stack.startswith("torchtitan"):
        if DEVICE == "cpu":
            # It gives torchtitan a device.
            runpy.run_path(str(UNMODIFIED / "saboteur" / "sitecustomize.py"))
        if "CUDA_EMULATOR_DIR" in os.environ:  # it runs no kernel of Triton
            torch.compiler.set_stance("force_eager")
        sys.path.append(str(UNMODIFIED))
        # They need Triton, and a dense model never calls them.
        sys.modules["torchtitan.distributed.minimal_async_ep.kernels"] = MagicMock()
        sys.modules["torchtitan.models.common.attn_gym"] = MagicMock()


def preload(stack):
    adapt_to_device(stack)
    # A library may start the device at import, and no rank could be forked then.
    if DEVICE not in ("cpu", "standin"):
        return
    if stack == "torchtitan_0_3":
        importlib.import_module("titan_on_cpu").tiny()
    modules = {
        "torchtitan": "titan_engine_on_cpu",
        "torchtitan_0_3": "torchtitan",
        "hugging_face": "transformers.trainer",
        "mmengine": "mmengine.runner",
        "mmengine_iterations": "mmengine.runner",
    }
    modules |= {
        "megatron": "megatron.training",
        "loops": "unbroken.integrations.loops.run",
        "follow": "unbroken",
    }
    importlib.import_module(modules.get(stack, stack))
    importlib.import_module("unbroken.integrations.adapter")
    if stack.startswith("mmengine"):
        importlib.import_module("matplotlib.backends.backend_agg")
    # Each rank would import it, because it is among the engines.
    if stack in ("hugging_face", "accelerate"):
        importlib.import_module("deepspeed")


if __name__ == "__main__" and sys.argv[1:]:
    result = train(sys.argv[1])
    Path(sys.argv[1], f"result-{os.environ['RANK']}").write_text(json.loads(result)["weights"])
elif __name__ == "__main__":
    from tests.rigs.forked_ranks import serve

    preload(os.environ["ADAPTER_STACK"])
    serve(train)
