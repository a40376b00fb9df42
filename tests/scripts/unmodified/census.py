"""Train a tiny model, and compare the functions of all loaded libraries with a plain process's.

    census.py loop|trainer|lightning FOLDER

The plain command writes `FOLDER/plain.json`. It needs `FOLDER/targets.json`, with the dotted names
that are declared. An attached job appends a line for each phase to `census` in its own folder.
"""

import functools
import inspect
import json
import os
import sys
from collections import defaultdict
from pathlib import Path
from types import FunctionType, MethodType, ModuleType

import sitecustomize
import torch
import torch._dynamo  # its import wraps some of torch's functions

LIBRARIES = {*sys.stdlib_module_names, "torch", "numpy", "transformers", "accelerate", "lightning"}
NUM_STEPS = 6
stack, folder = sys.argv[1], Path(sys.argv[2])
is_plain = "UNBROKEN_ATTACHMENT" not in os.environ


def origin(value):
    """Say where a callable's code is. `__module__` would be copied by `functools.wraps`."""
    if isinstance(value, MethodType | classmethod | staticmethod):
        return origin(value.__func__)
    if isinstance(value, functools.partial):
        return origin(value.func)
    if isinstance(value, FunctionType):
        return f"{value.__globals__.get('__name__')}:{value.__code__.co_name}"
    return f"{type(value).__module__}:{type(value).__name__}"


def is_code(value):
    kind = type(value)  # `isinstance` would load a lazy module
    return not issubclass(kind, type) and (callable(value) or hasattr(kind, "__get__"))


def functions():
    """Yield the name and the value of each function of the libraries' modules and classes."""
    for name, module in list(sys.modules.items()):
        if name.partition(".")[0] in LIBRARIES and issubclass(type(module), ModuleType):
            for key, value in list(vars(module).items()):
                if is_code(value):
                    yield f"{name}.{key}", value
                elif issubclass(type(value), type) and vars(value).get("__module__") == name:
                    members = vars(value).items()
                    yield from ((f"{name}.{key}.{k}", one) for k, one in members if is_code(one))


def declared_values():
    """Return the value of each declared target whose module is loaded, or None if it has none."""
    found = {}
    for target in json.loads((folder / "targets.json").read_text()):
        parts = target.split(".")
        loaded = [n for n in range(1, len(parts)) if ".".join(parts[:n]) in sys.modules]
        if loaded and parts[0] in LIBRARIES:
            owner = sys.modules[".".join(parts[: loaded[-1]])]
            for part in parts[loaded[-1] : -1]:
                owner = getattr(owner, part, None)
            if owner is not None:  # or only its package is loaded
                found[target] = inspect.getattr_static(owner, parts[-1], None)
    return found


plain = {"origins": defaultdict(set), "declared": set()}


def note_plain():
    declared = declared_values()
    identities = set(map(id, declared.values()))
    for name, value in [*functions(), *declared.items()]:
        plain["origins"][name].add(origin(value))
        if id(value) in identities:  # also a copy, as from `from os import stat`
            plain["declared"].add(name)
    (folder / "plain.json").write_text(json.dumps(plain, default=sorted))


@functools.cache
def read_plain():
    return json.loads((folder / "plain.json").read_text())


def compare():
    """Return the replaced functions that are declared, and those that are not."""
    origins, declared = read_plain()["origins"], declared_values()
    known = set(read_plain()["declared"])
    identities = set(map(id, declared.values()))

    def is_replaced(name, value):
        if name in origins:
            return origin(value) not in origins[name]
        return origin(value).startswith("unbroken.")

    return {
        "declared": [name for name, value in declared.items() if is_replaced(name, value)],
        "undeclared": [
            f"{name} = {origin(value)}"
            for name, value in functions()
            if is_replaced(name, value) and name not in known and id(value) not in identities
        ],
    }


def take_census(*, may_write=True):
    """A hot standby would wait at a write, so the set-up's line is written in the first step."""
    if os.environb.get(b"RANK", b"0") != b"0":
        return
    if is_plain:
        note_plain()
        return
    phase = sys.modules["unbroken.worker.job_files.current"].job_files().phase.value
    lines = vars(sys).setdefault("census", {})  # a restart would restore a variable of the script
    if phase not in lines:
        lines[phase] = json.dumps({"phase": phase, **compare()})
    for phase, line in lines.items():
        if line and may_write:
            sitecustomize.append("census", line)
            lines[phase] = ""


def in_step(number):
    if not is_plain or number == 2:
        take_census()


def new_loader():
    return torch.utils.data.DataLoader(torch.randn(2 * NUM_STEPS, 4), batch_size=2)


def train_loop():
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.AdamW(model.parameters())
    loader = new_loader()
    take_census(may_write=False)
    for step, batch in enumerate(loader, 1):
        sitecustomize.reach("step", step)
        loss = model(batch).square().mean()
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        in_step(step)


def train_with_trainer():
    import transformers as hf

    class Census(hf.TrainerCallback):
        def on_optimizer_step(self, args, state, control, **_):
            in_step(state.global_step + 1)

    trainer_class = hf.Trainer
    config = hf.GPT2Config(vocab_size=8, n_positions=4, n_embd=8, n_layer=1, n_head=1)
    model = hf.GPT2LMHeadModel(config)
    rows = [{"input_ids": [1, 2, 3], "labels": [1, 2, 3]}] * 64
    take_census(may_write=False)
    args = hf.TrainingArguments(
        "out", max_steps=NUM_STEPS, save_strategy="no", report_to=[], use_cpu=True
    )
    trainer_class(model, args, train_dataset=rows, callbacks=[Census()]).train()


def train_with_lightning():
    import lightning

    class Model(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch):
            in_step(self.global_step + 1)
            return self.layer(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    trainer = lightning.Trainer(max_epochs=1, logger=False, enable_checkpointing=False)
    take_census(may_write=False)
    trainer.fit(Model(), new_loader())


{"loop": train_loop, "trainer": train_with_trainer, "lightning": train_with_lightning}[stack]()
take_census()
