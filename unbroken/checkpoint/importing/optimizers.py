"""Match foreign optimizer state to a live optimizer: by parameter name if the source has names,
otherwise by order.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch

from unbroken.checkpoint.importing.deferred import refusal
from unbroken.checkpoint.importing.weights import peeled
from unbroken.state.tensors import name_of

_OF_THE_HOST = ("foreach", "fused", "capturable", "differentiable")
"""Options that only select an implementation. The live optimizer's values are kept."""

_MOMENTS = frozenset(
    {
        "exp_avg",
        "exp_avg_sq",
        "max_exp_avg_sq",
        "exp_inf",
        "momentum_buffer",
        "square_avg",
        "grad_avg",
        "acc_delta",
        "sum",
        "prev",
        "ax",
    }
)
"""What torch's optimizers keep for each element."""

_OWN_TEXT = frozenset({"params", "param_names"})
"""The keys of a parameter group that list its members, and so are no options."""


class Unfit(Exception):
    """The reasons why the state cannot be loaded, one per line."""

    def __init__(self, lines: list[str]) -> None:
        super().__init__("; ".join(lines))
        self.lines = lines


def fitted(
    optimizer: torch.optim.Optimizer,
    names: Mapping[int, str],
    saved: Mapping[str, Any],
    listed: Sequence[str],
    notes: list[str],
) -> dict[str, Any]:
    """Return a state dict for `optimizer.load_state_dict`, numbered like its parameters.

    Nothing is changed.

    `names` maps the `id` of each live parameter to its name, and `listed` has the source's names by
    index. Options that differ from the script's are added to `notes`. Raises Unfit with every
    mismatch.
    """
    groups, state = saved.get("param_groups"), saved.get("state", {})
    live = optimizer.param_groups
    if not isinstance(groups, list) or not all(
        isinstance(g, Mapping) and isinstance(g.get("params"), list | tuple) for g in groups
    ):
        raise Unfit(["its param_groups are not a list of groups with params"])
    if not isinstance(state, Mapping):
        raise Unfit(["its state is not a dict"])
    sizes = [len(group["params"]) for group in groups]
    live_sizes = [len(group["params"]) for group in live]
    if sizes != live_sizes:
        raise Unfit([f"groups of {sizes} parameters in the source, of {live_sizes} live"])
    wrong: list[str] = []
    order = _order(optimizer, names, groups, listed, wrong)
    numbers = {id(p): i for i, p in enumerate(p for group in live for p in group["params"])}
    out_state: dict[int, Any] = {}
    known = set()
    for label, parameter in order.items():
        key = label if label in state else str(label)
        known.add(key)
        if key in state:
            out_state[numbers[id(parameter)]] = _checked(
                state[key], parameter, names[id(parameter)], wrong
            )
    strays = [key for key in state if key not in known]
    wrong += [f"state for {key!r}, which is not a parameter of any group" for key in strays[:20]]
    is_builtin = type(optimizer).__module__.startswith("torch.")
    out_groups = [
        _options(number, group, kept, notes, wrong, is_builtin=is_builtin)
        for number, (group, kept) in enumerate(zip(live, groups, strict=True))
    ]
    if wrong:
        raise Unfit(wrong)
    for group, own in zip(out_groups, live, strict=True):
        group["params"] = [numbers[id(p)] for p in own["params"]]
    return {"state": out_state, "param_groups": out_groups}


def _order(
    optimizer: torch.optim.Optimizer,
    names: Mapping[int, str],
    groups: list[Any],
    listed: Sequence[str],
    wrong: list[str],
) -> dict[Any, torch.Tensor]:
    """Map the source's number or name of each parameter to the live parameter."""
    found: dict[Any, torch.Tensor] = {}
    for number, (group, saved) in enumerate(zip(optimizer.param_groups, groups, strict=True)):
        labels = list(saved["params"])
        if (
            not all(type(label) in (int, str) for label in labels)
            or len(set(labels)) != len(labels)
            or found.keys() & set(labels)
        ):
            wrong.append(f"group {number} has parameters without a number or name, or one twice")
            continue
        saved_names = _parameter_names(labels, saved, listed)
        if saved_names is None:
            found |= dict(zip(labels, group["params"], strict=True))
            continue
        live = {names[id(p)]: p for p in group["params"]}
        matched = _same_names(list(live), saved_names)
        if matched is None:
            gone, new = (
                sorted(set(saved_names) - set(live))[:20],
                sorted(set(live) - set(saved_names))[:20],
            )
            wrong.append(
                f"group {number} has {gone or 'no parameters'} in the source where the live one "
                f"has {new}"
            )
            continue
        found |= {
            label: live[matched[name]] for label, name in zip(labels, saved_names, strict=True)
        }
    return found


def _parameter_names(
    labels: list[Any], saved: Mapping[str, Any], listed: Sequence[str]
) -> list[str] | None:
    """Names of a group's parameters, where the source has any."""
    named = saved.get("param_names")
    if (
        isinstance(named, list)
        and len(named) == len(labels)
        and all(isinstance(name, str) for name in named)
    ):
        return named
    if labels and all(isinstance(label, str) and not label.isdecimal() for label in labels):
        return labels
    if listed and all(type(label) is int and 0 <= label < len(listed) for label in labels):
        return [listed[label] for label in labels]
    return None


def _same_names(live: list[str], told: list[str]) -> dict[str, str] | None:
    """Map stored names to live names, stripping wrapper prefixes if that makes all match.

    Returns None if they do not match.
    """
    for mine, _ in peeled({name: name for name in live}):
        for other, _ in peeled({name: name for name in told}):
            if mine.keys() == other.keys() and len(mine) == len(live) == len(told):
                return {other[short]: name for short, name in mine.items()}
    return None


def _checked(values: Any, parameter: torch.Tensor, name: str, wrong: list[str]) -> Any:
    """Check one parameter's state without knowing its optimizer: moments have the parameter's
    shape, and a step is a number.

    Any other tensor of the parameter's rank must have its shape, or size 1 in factored dimensions.
    """
    if not isinstance(values, Mapping) or not all(isinstance(key, str) for key in values):
        wrong.append(f"{name}: its state is not a dict")
        return {}
    for key, value in values.items():
        if not _is_fit(key, value, parameter):
            what = (
                f"{name_of(value.dtype)}{list(value.shape)}"
                if torch.is_tensor(value)
                else f"{str(value)[:40]!r}"
            )
            wrong.append(
                f"{name}: {key} is {what} in the source, the parameter {list(parameter.shape)}"
            )
    return dict(values)


def _is_fit(key: str, value: Any, parameter: torch.Tensor) -> bool:
    if key == "step":
        return _is_number(value)
    if torch.is_tensor(value):
        if refusal(value) is not None:
            return False
        if torch.nn.parameter.is_lazy(parameter):
            return True
        if key in _MOMENTS:
            return value.shape == parameter.shape and (
                value.is_floating_point() or value.is_complex()
            )
        return value.dim() != parameter.dim() or all(
            have in (1, want) for have, want in zip(value.shape, parameter.shape, strict=True)
        )
    return key not in _MOMENTS or (value is None and key == "momentum_buffer")


def _options(
    number: int,
    live: Mapping[str, Any],
    saved: Mapping[str, Any],
    notes: list[str],
    wrong: list[str],
    *,
    is_builtin: bool,
) -> dict[str, Any]:
    """Return the options of the live group `number`, with the source's values.

    Implementation flags such as `fused` stay unchanged. Mismatches are added to `wrong`.
    `is_builtin` means that the optimizer is one of torch's.
    """
    out = {key: value for key, value in live.items() if key not in _OWN_TEXT}
    for key, value in saved.items():
        # Import a scheduler's entry only if a live scheduler uses it. Otherwise a restarted process
        # would lack it and fail to resume.
        if key in _OWN_TEXT or key in _OF_THE_HOST or (key == "initial_lr" and key not in live):
            continue
        if (
            key not in live
            and _is_number(value)
            and live.keys() - _OWN_TEXT <= saved.keys()
            and not is_builtin
        ):
            out[key] = value  # added by the optimizer as it ran, such as a step count
        elif key not in live:
            wrong.append(
                f"group {number} has an option {str(key)[:60]!r}, which the live optimizer does "
                "not know: another class?"
            )
        elif not _alike(live[key], value):
            wrong.append(
                f"group {number}: {key} is {str(value)[:60]!r} in the source, {live[key]!r} live: "
                "the types differ"
            )
        else:
            if repr(live[key]) != repr(value):
                notes.append(
                    f"optimizer, group {number}: {key}={live[key]!r} in the script is not used, "
                    f"the source has {value!r}"
                )
            out[key] = value
    return out


def _alike(live: Any, value: Any) -> bool:
    """Return True if both are numbers (or one-element tensors), both are flags, or both are equally
    long lists of matching kinds.
    """
    if isinstance(live, list | tuple) or isinstance(value, list | tuple):
        both = (
            isinstance(live, list | tuple)
            and isinstance(value, list | tuple)
            and len(live) == len(value)
        )
        return both and all(map(_alike, live, value))
    if live is None or isinstance(live, bool) or isinstance(value, bool):
        return live is None or type(live) is type(value)
    return (_is_number(live) and _is_number(value)) or type(live) is type(value) is str


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) or (torch.is_tensor(value) and value.numel() == 1)
