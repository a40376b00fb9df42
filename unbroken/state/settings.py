"""Tell a setting that was edited in the script from one that training has changed.

A run records the settings that its script started with. At a restart, a setting that differs from
that record was edited. One that differs only from the checkpoint was changed by a scheduler or by
the loop. A restore replaces both by the checkpoint's value, so the user is told of an edit, such as
a new `lr`, that has no effect.
"""

from __future__ import annotations

import dataclasses
import enum
import re
from argparse import Namespace
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
import torch

from unbroken.core.codec.digest import text_digest
from unbroken.state import structured
from unbroken.state.flatten import has_state

Settings = dict[str, str]
"""The repr of each value by label, such as {"scheduler: step_size": "8"}."""

_MAX_DEPTH = 6
_MAX_ITEMS = 256
_MAX_CHARS = 200
_DERIVED = frozenset(
    {"params", "param_names", "base_lrs", "_last_lr", "_step_count", "last_epoch", "optimizer"}
)
_SETTABLE = re.compile(r"(optimizer|scheduler)(?: '(\w+)')?(?:, group (\d+))?: ([\w.]+)")
_PLAIN_VALUE = re.compile(r"[-+\d.e, ()]+|True|False")

_MAX_CONFIG_DEPTH = 3
_CHOICE = re.compile(r"(?:loss_type|scheduler_type|^optim|rslora)$")
_NO_HYPERPARAMETER = re.compile(
    # Where and how fast it runs
    r"^_|^rank$|(?:local|global|node)_rank|world|node|gpu|device|proc|thread|worker|port$|time|"
    r"ddp|fsdp|parallel|deepspeed|dataloader|cache|compile|"
    # What it reports and saves
    r"eval|^val|test|save|^log(?!it)|print|verbos|report|profil|checkpoint|resume|generation|_id$|"
    # How long it runs, and what the restore or another check covers
    r"(?:max|num|total|train)\w*(?:step|epoch|iter)|^n?_?(?:step|epoch|iter)s?$|batch|accum|seed|"
    r"^init|^lr$|learning_rate|weight_decay|^adam_"
)


def settings_of(objects: Mapping[str, Any]) -> Settings:
    """Return the plain values in the state of each object.

    The keys of `objects` are labels for the user.
    """
    return {
        f"{label}: {name}": text
        for label, value in objects.items()
        for name, text in _leaves(value, "", 0)
    }


class Edit(NamedTuple):
    """A setting that was edited in the script, and then replaced by the checkpoint's value.

    Attributes:
        is_constant: Training does not change it, so the script has surely been edited.
    """

    name: str
    value: str
    restored: str
    is_constant: bool

    def __str__(self) -> str:
        name, value, restored, is_constant = self
        if is_constant:
            return f"{name}={value} in the script is not used, the checkpoint has {restored}"
        return (
            f"{name} resumes at the checkpoint's {restored}; the script initializes it to {value}"
        )


def edits(script: Settings, original: Settings, restored: Settings) -> list[Edit]:
    """Return the settings that were edited, and that a restore has overridden.

    `script` has the values of this start, `original` those of the run's first start, and `restored`
    those after the restore. An edited value differs from both others.
    """
    return [
        Edit(name, value, restored[name], original.get(name) == restored[name])
        for name, value in script.items()
        if name in restored and value not in (restored[name], original.get(name))
    ]


def branch_flags(wanted: Sequence[Edit], script: Settings) -> list[str]:
    """Return the flags of `unbroken branch` that apply these edits, as far as it can."""
    has_scheduler = any(name.startswith("scheduler") for name in script)
    flags: dict[str, str] = {}
    for edit in wanted:
        found = _SETTABLE.fullmatch(edit.name)
        if found is None or not _PLAIN_VALUE.fullmatch(edit.value):
            continue
        owner, key, group, option = found.groups()
        if option == "initial_lr" and not has_scheduler:  # an unsaved scheduler sets the rate
            continue
        if owner == "scheduler":
            name = "/".join(filter(None, ["/scheduler", key, *option.split(".")]))
        elif len({text for one, text in script.items() if one.endswith(f": {option}")}) == 1:
            name = option  # it is equal in all groups, so one flag sets them all
        else:
            name = ".".join(filter(None, [key, group or "0", option]))
        flags[name] = edit.value.replace(" ", "")
    return [word for name, value in flags.items() for word in ("--set", f"{name}={value}")]


def hyperparameters(trainer: Any, models: Iterable[Any]) -> Settings:
    """Return the numbers in the configurations of a trainer and its models, such as `lora_alpha`.

    A restore leaves them to the script. Those that only concern the hardware, the logs or the
    length of the training are left out, and so are the optimizer's.
    """
    holders = [getattr(trainer, name, None) for name in ("args", "config")]
    holders.append({"gradient_clip_val": getattr(trainer, "gradient_clip_val", None) or 0})
    for model in models:
        holders += [getattr(model, name, None) for name in ("config", "peft_config", "hparams")]
    return {name: text for holder in holders for name, text in _numbers(holder, "", 0)}


def _numbers(value: Any, path: str, depth: int) -> Iterator[tuple[str, str]]:
    if isinstance(value, enum.Enum):
        value = value.value
    if isinstance(value, bool | str):
        if _CHOICE.search(path):
            yield path, repr(value)
    elif isinstance(value, int | float):
        yield path, repr(value)
    elif depth < _MAX_CONFIG_DEPTH and (
        not depth or isinstance(value, Mapping | Namespace) or dataclasses.is_dataclass(value)
    ):
        children = value if isinstance(value, Mapping) else getattr(value, "__dict__", {})
        for key, child in islice(children.items(), _MAX_ITEMS):
            if isinstance(key, str) and not _NO_HYPERPARAMETER.search(key):
                name = path if key == "default" else f"{path}.{key}".lstrip(".")  # PEFT's adapter
                yield from _numbers(child, name, depth + 1)


def _leaves(value: Any, path: str, depth: int) -> Iterator[tuple[str, str]]:
    if isinstance(value, torch.Tensor | np.generic):
        if not value.ndim:
            yield path, repr(value.item())
    elif _is_plain(value):
        text = repr(sorted(value.elements()) if isinstance(value, Counter) else value)
        yield (
            path,
            text
            if len(text) <= _MAX_CHARS
            else f"{text[:_MAX_CHARS]}... ({text_digest(text)[:8]})",
        )
    elif depth < _MAX_DEPTH and not isinstance(value, torch.nn.Module):
        value = value.state_dict() if has_state(value) else structured.as_data(value)
        children = (
            value
            if isinstance(value, dict)
            else dict(enumerate(value))
            if isinstance(value, list | tuple)
            else {}
        )
        for key, child in list(children.items())[:_MAX_ITEMS]:
            if key not in _DERIVED and not (key == "lr" and "initial_lr" in children):
                yield from _leaves(child, f"{path}.{key}" if path else str(key), depth + 1)


def _is_plain(value: Any) -> bool:
    if isinstance(value, Counter):  # the milestones of MultiStepLR
        return value.total() <= _MAX_ITEMS and all(
            type(item) is int for item in (*value, *value.values())
        )
    items = value if isinstance(value, list | tuple) else [value]
    return all(isinstance(item, int | float | str | None) for item in items)
