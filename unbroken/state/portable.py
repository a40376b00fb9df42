"""Write the files of `unbroken export`: safetensors with a JSON sidecar, or one file for
`torch.load(weights_only=True)`.

    model.safetensors       weights under the names that `load_state_dict` expects; tied ones under
                            each name
    optimizer.safetensors   on request: "state.<parameter's number>.<name>"; other parts that hold
                            tensors likewise, a file each
    state.json              everything: plain values as JSON, others typed, a tensor as {"$tensor":
                            name, "file": file}

    {"model": ..., "optimizer": ..., ...}    in the torch file: state dicts as torch's own
                                             load_state_dict takes them

Optimizer parameters are numbered as in torch, and `optimizer_parameters` lists their names. Several
models or optimizers get one file each ("model.<key>.safetensors"). Both formats are built with the
whole state in memory.

A PEFT model gets no model.safetensors, in which `from_pretrained` would find none of its weights.
See `write_peft`.
"""

from __future__ import annotations

import base64
import codecs
import math
import os
import re
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec
import numpy as np
import torch

from unbroken.core.errors import MissingExtra
from unbroken.core.journal.records import StoredPiece
from unbroken.state import (
    generators,
    peft_adapters,
    per_rank,
    pointers,
    structured,
    tensors,
    wrappers,
)
from unbroken.state.rebuild import Pieces
from unbroken.state.select import assemble

_SAFE_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
NAMES = ("/naming", "/layout")
"""The pieces that record torch's names and numbering.

The second records only the parameters' registration order.
"""

OPTIMIZER_STATE = "/optimizer/state"
_OF_OPTIMIZERS = ("optimizer", "optimizer_parameters")

_MAX_EXACT = 1 << 53
_MAX_TORCH_INT_BITS = 255 * 8 - 1
"""`weights_only=True` rejects a file with a longer integer, so such a value is exported as a
hexadecimal string.
"""
SIDECAR = "state.json"
WEIGHTS = "model.safetensors"
PEFT_WEIGHTS = "peft_state_dict.safetensors"

_NO_ADAPTER = (
    f"no adapter can be derived from this checkpoint of a PEFT model, and {PEFT_WEIGHTS} is for "
    "load_state_dict. `unbroken leave` has the Trainer itself save the adapter"
)
_NO_BASE = (
    "this is an adapter, for PeftModel.from_pretrained. --format torch also writes the base "
    "model's weights"
)


def is_needed(stored: StoredPiece) -> bool:
    """Return True for the pieces that `state_dicts` uses: the shared state, `NAMES`, /peft and the
    first rank's /per_rank.
    """
    return (
        stored.rank is None and stored.piece.role == "restored"
    ) or stored.piece.pointer.endswith((*NAMES, per_rank.POINTER, peft_adapters.POINTER))


def state_dicts(
    pieces: Pieces, built: Mapping[str, torch.Tensor] | None = None, *, with_optimizer: bool = True
) -> tuple[dict[str, Any], list[str]]:
    """Convert stored pieces to state dicts with torch's names and numbering.

    Also return notes for the user on what was assumed or left out.

    Args:
        built: Tensors that exist already, by pointer. Their pieces need no bytes.
        with_optimizer: If False, the pieces may lack a run's `OPTIMIZER_STATE`. Pass the result
            through `without_optimizers` then.
    """
    restored = {pointer: found for pointer, found in pieces.items() if found[0].role == "restored"}
    whole = assemble(restored, built)
    if "/model/parameters/stage0" in pieces and "stages" in whole:
        note = "the optimizers of a pipeline are under 'stages', by parameter name"
        return whole | {"model": _pipeline_weights(pieces, whole)}, [note] if with_optimizer else []
    # Any other state than a run's, as from `Store` or DCP, keeps its own structure.
    if "/model/parameters" not in pieces or "/optimizer/groups" not in pieces:
        _restore_optimizer_keys(whole)
        return (
            whole
            if isinstance(whole, dict) and all(isinstance(key, str) for key in whole)
            else {"state": whole}
        ), []
    naming = msgspec.json.decode(bytes(pieces["/naming"][1])) if "/naming" in pieces else {}
    notes = (
        []
        if naming
        else [
            "written before names were recorded: buffers that state_dict leaves out are among the "
            "weights"
        ]
    )
    model, optimizer = whole.pop("model"), whole.pop("optimizer")
    if not with_optimizer:
        optimizer = {"groups": {}, "state": {}}
    notes += _left_out(model, optimizer)
    if (record := per_rank.read_record(pieces.values())) and record.trained:
        notes.append(
            f"each rank has trained state of its own, such as {record.trained[0]}: this is the "
            "first rank's"
        )
    several = _is_several(model["parameters"])
    _unflatten(
        model["parameters"] if several else {"": model["parameters"]},
        optimizer,
        naming.get("shapes", {}),
    )
    keys = list(optimizer["groups"]) if isinstance(optimizer["groups"], dict) else [""]
    order = {
        key: _order(
            pieces, optimizer["groups"][key] if key else optimizer["groups"], naming, key, notes
        )
        for key in keys
    }
    optimizers = {key: _optimizer(optimizer, key, order[key]) for key in keys}
    numbered = {key: [name for names in order[key] for name in names] for key in keys}
    weights = _weights(model, set(naming.get("transient_buffers", ())), several)
    parts = {
        "model": weights if several else weights[""],
        "optimizer": optimizers if keys != [""] else optimizers[""],
        "optimizer_parameters": numbered if keys != [""] else numbered[""],
        "modes": {"training": model["modes"], "frozen": model["frozen"]},
    }
    return parts | whole, notes


def without_optimizers(parts: Mapping[str, Any]) -> dict[str, Any]:
    """Leave the optimizers out of a state that has a model, also those of a pipeline's stages."""
    if "model" not in parts:
        return dict(parts)
    kept = {name: part for name, part in parts.items() if name not in _OF_OPTIMIZERS}
    if isinstance(stages := kept.get("stages"), dict):
        kept["stages"] = {
            label: without_optimizers(stage) if isinstance(stage, dict) else stage
            for label, stage in stages.items()
        }
    return kept


def _left_out(model: Mapping[str, Any], optimizer: Mapping[str, Any]) -> list[str]:
    """Return notes on state that only the ranks of the run itself can load."""
    notes = []
    if names := model.get("per_rank"):
        notes.append(
            f"{len(names)} quantized weights are left out, first {names[:3]}: their shards are "
            "saved per rank"
        )
    if any("per_rank" in other for other in optimizer.get("other", {}).values()):
        notes.append(
            "the optimizer's state is left out: its shards are quantized or factored, and saved "
            "per rank"
        )
    return notes


def _unflatten(
    models: Mapping[str, Any], optimizer: Mapping[str, Any], shapes: Mapping[str, list[int]]
) -> None:
    """Give the tensors that DeepSpeed has flattened the shapes of their parameters, in place.

    Tied ones stay one tensor.
    """
    done: dict[int, tuple[torch.Tensor, torch.Tensor]] = {}

    def shaped(value: Any, name: str) -> Any:
        if not (
            torch.is_tensor(value) and name in shapes and value.shape == (math.prod(shapes[name]),)
        ):
            return value
        return done.setdefault(id(value), (value, value.view(shapes[name])))[1]

    if not shapes:
        return
    for key, parameters in models.items():
        parameters.update(
            {
                name: shaped(value, f"{key}.{name}" if key else name)
                for name, value in parameters.items()
            }
        )
    states = (
        optimizer["state"].values()
        if isinstance(optimizer["groups"], dict)
        else [optimizer["state"]]
    )
    for state in states:
        for name, values in state.items():
            values.update(
                {key: shaped(value, name) for key, value in values.items() if key != "step"}
            )


def _restore_optimizer_keys(value: Any) -> None:
    """Undo what DCP does to an optimizer's state dict: it turns parameter numbers into strings and
    drops an empty "state".
    """
    match value:
        case {"param_groups": [{"params": [first, *_]}, *_]} if isinstance(
            state := value.get("state", {}), dict
        ):
            is_numbered = isinstance(first, int)
            value["state"] = {
                int(key) if is_numbered and str(key).isdecimal() else key: one
                for key, one in state.items()
            }
        case dict() | list():
            children = value.values() if isinstance(value, dict) else value
            for child in children:
                _restore_optimizer_keys(child)


def _is_several(parameters: Mapping[str, Any]) -> bool:
    return any(isinstance(value, dict) for value in parameters.values())


def _weights(
    model: Mapping[str, Any], transient: set[str], several: bool
) -> dict[str, dict[str, Any]]:
    """Return each model's state_dict: its parameters, persistent buffers and extra state."""
    found: dict[str, dict[str, Any]] = {}
    keys = model["parameters"] if several else [""]
    for key in keys:
        start = f"{key}." if key else ""
        own, buffers = (
            model[what][key] if several else model[what] for what in ("parameters", "buffers")
        )
        found[key] = dict(own) | {
            name: value for name, value in buffers.items() if start + name not in transient
        }
        found[key] |= model.get("custom_state", {}).get(key, {})
        for name, value in model.get("extra_state", {}).items():
            if not several or name == key or name.startswith(start):
                inner = "" if name == key else name.removeprefix(start)
                found[key][f"{inner}._extra_state" if inner else "_extra_state"] = value
    return found


def _pipeline_weights(pieces: Pieces, whole: Mapping[str, Any]) -> dict[str, Any]:
    """Return the whole model's state dict if the stages kept its names, and else one state dict per
    stage.
    """
    model, transient = dict(whole["model"]), set()
    for label, stage in whole["stages"].items():
        for part in ("custom_state", "extra_state"):
            model[part] = model.get(part, {}) | stage["model"].get(part, {})
        if naming := pieces.get(f"/stages/{label}/naming"):
            transient.update(msgspec.json.decode(bytes(naming[1]))["transient_buffers"])
    stages = _weights(model, transient, several=True)
    merged = {name: value for weights in stages.values() for name, value in weights.items()}
    return merged if len(merged) == sum(map(len, stages.values())) else stages


def _order(
    pieces: Pieces,
    groups: list[dict[str, Any]],
    naming: Mapping[str, Any],
    key: str,
    notes: list[str],
) -> list[list[str]]:
    """Return each group's parameter names in the optimizer's order, or in the model's order if that
    was not recorded.
    """
    stored = [list(group["params"]) for group in groups]
    order: list[list[str]] = naming.get("optimizer_order", {}).get(key, [])
    if [sorted(names) for names in order] == stored:
        return order
    notes.append(
        f"optimizer {key}".strip()
        + ": the order of its parameters is not recorded, that of the model is assumed"
    )
    registered = {
        pointers.key(token): i
        for i, token in enumerate(msgspec.json.decode(bytes(pieces["/layout"][1])))
    }
    return [sorted(names, key=lambda name: registered[name]) for names in stored]


def _optimizer(stored: Mapping[str, Any], key: str, order: list[list[str]]) -> dict[str, Any]:
    """Return the state in the layout of `optimizer.state_dict()`, with numbered parameters and
    ordered groups.
    """
    groups, state = (stored[what][key] if key else stored[what] for what in ("groups", "state"))
    numbers = {name: i for i, name in enumerate(name for names in order for name in names)}
    other = stored.get("other", {}).get(key, {})
    # A wrapper usually passes its state dict on to the optimizer inside.
    for wrapped in other.get("wrapped", {}).values():
        state = state | {
            name: state.get(name, {}) | values
            for name, values in wrapped.get("state", {}).items()
            if name in numbers
        }
    out: dict[str, Any] = {
        "state": {numbers[name]: state[name] for name in sorted(state, key=numbers.__getitem__)}
    }
    out["param_groups"] = [
        group | {"params": [numbers[name] for name in names]}
        for group, names in zip(groups, order, strict=True)
    ]
    out["state"] |= other.get("shared", {})
    own: dict[str, Any] = other.get("own", {})
    return out | own


def write_torch(parts: Mapping[str, Any], path: str) -> None:
    """Write one file that `torch.load(path, weights_only=True)` can read.

    Raises OSError on failure.
    """
    with open(path, "xb") as file:
        # The one place where torch's own format is written. It pickles, but nothing here is more
        # than a tensor, a dict, a list, a tuple or a number, text or bytes, so that a reader needs
        # no code from the file; and we never read it.
        try:
            torch.save(_plain(dict(parts)), file)  # noqa: TID251
        except RuntimeError as error:
            # A full disk, of which torch only says that a position was unexpected.
            if isinstance(error.__context__, OSError):
                raise error.__context__ from None
            raise
        file.flush()
        os.fsync(file.fileno())


def write_safetensors(
    parts: Mapping[str, Any], folder: str, source: Mapping[str, Any], weights_file: str = WEIGHTS
) -> list[str]:
    """Write files into the empty `folder` and return their names.

    `source` is recorded in the sidecar file. Raises OSError on failure.
    """
    files: dict[str, dict[str, torch.Tensor]] = {}
    state = {}
    if _is_module_state(parts):
        found = _Split(weights_file)
        state = {name: found.typed(value, [name]) for name, value in parts.items()}
        files[weights_file] = found.tensors
    else:
        for name, value, usual_file in _by_file(parts):
            file = weights_file if usual_file == WEIGHTS else usual_file
            found = _Split(file)
            state[name] = found.typed(value, [])
            if found.tensors:
                files[file] = found.tensors
    sidecar = os.path.join(folder, SIDECAR)
    _write_json({"format": "unbroken.export/1", "source": dict(source), "state": state}, sidecar)
    mode = os.stat(sidecar).st_mode & 0o777
    for file, values in files.items():
        path = os.path.join(folder, file)
        _save_safetensors(values, path)
        os.chmod(path, mode)  # the library makes files that only we may read
    return [*files, SIDECAR]


def is_of_peft(pieces: Pieces, parts: Mapping[str, Any]) -> bool:
    """Return True if `write_peft` must take the place of `write_safetensors`."""
    return peft_adapters.has_adapters(pieces, parts.get("model", parts))


def write_peft(
    pieces: Pieces,
    parts: Mapping[str, Any],
    folder: str,
    source: Mapping[str, Any],
    notes: list[str],
) -> list[str]:
    """Like `write_safetensors`, with the adapters in PEFT's own files. Adds to `notes`.

    The whole state dict is written too if it has weights that exist nowhere else.
    """
    weights = parts.get("model", parts)
    adapters = peft_adapters.adapters(pieces, weights, parts.get("modes", {}).get("frozen", ()))
    if not adapters:
        notes.append(_NO_ADAPTER)
    elif peft_adapters.is_complete(pieces, weights):
        notes.append(_NO_BASE)
        parts = {name: part for name, part in parts.items() if name != "model"}
    others = write_safetensors(parts, folder, {**source, "notes": notes}, PEFT_WEIGHTS)
    mode = os.stat(os.path.join(folder, SIDECAR)).st_mode & 0o777

    files = []
    for adapter in adapters:
        os.makedirs(os.path.join(folder, adapter.folder), exist_ok=True)
        weights_file = os.path.join(adapter.folder, "adapter_model.safetensors")
        config_file = os.path.join(adapter.folder, "adapter_config.json")
        # The format has no tied tensors.
        separate = {name: value.clone() for name, value in adapter.weights.items()}
        _save_safetensors(separate, os.path.join(folder, weights_file))
        os.chmod(os.path.join(folder, weights_file), mode)
        _write_json(adapter.config, os.path.join(folder, config_file))
        files += [weights_file, config_file]
    return files + others


def _write_json(value: Any, path: str) -> None:
    with open(path, "xb") as file:
        file.write(msgspec.json.format(msgspec.json.encode(value), indent=1))
        file.flush()
        os.fsync(file.fileno())


def _is_module_state(parts: Mapping[str, Any]) -> bool:
    """Return whether the checkpoint is one module's state dict, as after
    `store.save(step, model)`.
    """
    weights = {name: value for name, value in parts.items() if not name.endswith("_extra_state")}
    return all(map(torch.is_tensor, weights.values())) and any(
        "." in name or name == "weight" for name in weights
    )


def _save_safetensors(values: dict[str, torch.Tensor], path: str) -> None:
    try:
        from safetensors import SafetensorError
        from safetensors.torch import save_file
    except ImportError as error:
        raise MissingExtra("safetensors", "safetensors") from error
    try:
        save_file(values, path, metadata={"format": "pt"})
    except SafetensorError as error:
        raise OSError(str(error)) from error
    with open(path, "rb+") as file:
        os.fsync(file.fileno())


def _by_file(parts: Mapping[str, Any]) -> Iterator[tuple[str, Any, str]]:
    """Each part with the name of its file; several models or optimizers have a file each."""
    pairs: list[tuple[str, Any]] = []
    for name, value in parts.items():
        if (
            name in ("model", "optimizer")
            and isinstance(value, dict)
            and value
            and all(_is_part(name, v) for v in value.values())
        ):
            pairs += [(f"{name}.{key}", one) for key, one in value.items()]
        else:
            pairs.append((name, value))
    taken: set[str] = {SIDECAR}
    for number, (name, value) in enumerate(pairs):
        file = f"{name}.safetensors" if _SAFE_NAME.fullmatch(name) else f"part-{number}.safetensors"
        file = file if file.lower() not in taken else f"part-{number}.safetensors"
        taken.add(file.lower())
        yield name, value, file


def _is_part(name: str, value: Any) -> bool:
    return isinstance(value, dict) and (name == "model" or "param_groups" in value)


class _Split:
    """One part, split into its distinct tensors by dotted name and the rest as JSON."""

    def __init__(self, file: str) -> None:
        self.tensors: dict[str, torch.Tensor] = {}
        self._file = file
        self._seen: set[int] = set()

    def typed(self, value: Any, path: list[str]) -> Any:
        """Convert a value to JSON. Types that JSON lacks become {"$type": ..., ...}."""
        value = structured.as_data(value)
        if isinstance(value, torch.Tensor):
            return self._tensor(value, path)
        if isinstance(value, np.ndarray) and value.dtype.name in tensors.DTYPES:
            return self._tensor(torch.from_numpy(value), path) | {
                "$type": f"np.array:{value.dtype.name}"
            }
        if type(value) in generators.KINDS:
            kind = generators.KINDS[type(value)]
            return {"$type": kind.name, "state": self.typed(kind.take(value), path)}
        if isinstance(value, dict):
            return self._dict(value, path)
        if isinstance(value, torch.Size):
            return _typed_scalar(value)
        if isinstance(value, list | tuple | deque | set | frozenset):
            items = [self.typed(one, [*path, str(i)]) for i, one in enumerate(value)]
            if type(value) is list:
                return items
            return {"$type": f"py:{type(value).__name__}", "items": items} | (
                {"maxlen": value.maxlen} if isinstance(value, deque) else {}
            )
        return _typed_scalar(value)

    def _tensor(self, value: torch.Tensor, path: list[str]) -> dict[str, Any]:
        name = ".".join(path).encode(errors="backslashreplace").decode() or "value"
        while name in self.tensors or name == "__metadata__":  # reserved by the format
            name += "_"
        # safetensors has no complex128.
        stored = torch.view_as_real(value) if value.dtype is torch.complex128 else value
        # store tied weights under both names, so that each can be loaded alone
        self.tensors[name] = (
            stored.clone() if id(value) in self._seen or stored is not value else stored
        )
        self._seen.add(id(value))
        told: dict[str, Any] = {"$tensor": name, "file": self._file}
        return told | ({"dtype": "complex128"} if stored is not value else {})

    def _dict(self, value: Mapping[Any, Any], path: list[str]) -> Any:
        pairs = [(key, self.typed(one, [*path, str(key)])) for key, one in value.items()]
        if type(value) is dict and all(
            isinstance(_typed_scalar(key), str) and not key.startswith("$") for key in value
        ):
            return dict(pairs)
        return {
            "$type": f"py:{type(value).__name__}",
            "items": [[_typed_scalar(key), one] for key, one in pairs],
        }


def _typed_scalar(value: Any) -> Any:
    if (
        value is None
        or isinstance(value, bool)
        or (isinstance(value, int) and abs(value) < _MAX_EXACT)
    ):
        return value
    if type(value) is str and not any("\ud800" <= char <= "\udfff" for char in value):
        return value
    if isinstance(value, float) and type(value) is float and math.isfinite(value):
        return value
    kinds: dict[type, Callable[[Any], Any]] = {
        int: str,
        float: float.hex,
        complex: lambda v: [v.real.hex(), v.imag.hex()],
        str: lambda v: base64.b64encode(v.encode("utf-8", "surrogatepass")).decode(),
        bytes: lambda v: base64.b64encode(v).decode(),
        bytearray: lambda v: base64.b64encode(v).decode(),
        tuple: lambda v: [_typed_scalar(one) for one in v],
    }
    if type(value) in kinds:
        return {"$type": f"py:{type(value).__name__}", "value": kinds[type(value)](value)}
    named = tensors.encode(value)
    if named is not None:
        return {"$type": named[0], "value": named[1].decode()}
    array = np.asarray(value)
    kind = "np.array" if isinstance(value, np.ndarray) else "np"
    raw = base64.b64encode(array.tobytes()).decode()
    return {"$type": f"{kind}:{array.dtype.str}", "shape": list(array.shape), "value": raw}


class _EmptyBytes:
    """Loads as b"".

    Python writes that value as a call to `bytes`, which `weights_only=True` rejects.
    """

    def __reduce__(self) -> tuple[Any, ...]:
        return codecs.encode, ("", "latin1")


def _plain(value: Any) -> Any:
    """Convert a value to types that `weights_only=True` accepts. Tied tensors stay tied."""
    if wrappers.is_wrapper(value) or not isinstance(value, torch.Tensor):
        value = structured.as_data(value)
    if isinstance(value, torch.Tensor):
        return value
    if isinstance(value, np.ndarray):
        if value.dtype.name in tensors.DTYPES:
            return torch.from_numpy(value)
        return _plain((value.astype(str) if value.dtype.kind in "mM" else value).tolist())
    if isinstance(value, np.generic):
        return (
            str(value)
            if value.dtype.kind in "mM" or isinstance(value.item(), np.generic)
            else _plain(value.item())
        )
    if type(value) in generators.KINDS:
        return _plain(generators.KINDS[type(value)].take(value))
    if isinstance(value, dict):
        plain = {_plain(key): _plain(one) for key, one in value.items()}
        return Counter(plain) if isinstance(value, Counter) else plain
    if isinstance(value, tuple):  # a torch.Size, too
        return tuple(_plain(one) for one in value)
    if isinstance(value, list | deque):
        return [_plain(one) for one in value]
    if isinstance(value, set | frozenset):
        return sorted((_plain(one) for one in value), key=repr)
    if isinstance(value, bytes | bytearray):
        return bytes(value) or _EmptyBytes()
    if isinstance(value, int) and value.bit_length() > _MAX_TORCH_INT_BITS:
        return hex(value)
    return (
        str(value).removeprefix("torch.")
        if isinstance(value, torch.dtype | torch.device)
        else value
    )
