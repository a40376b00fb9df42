"""Export the adapters of a PEFT model as `PeftModel.from_pretrained` reads them.

A snapshot has the weights under the names of `state_dict`. The recorded piece /peft adds the
adapters' configurations, so that an export needs neither the script nor peft.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
from msgspec import Struct
from torch import nn

from unbroken.state import names
from unbroken.state.rebuild import Pieces

POINTER = "/peft"

_OF_PEFT = re.compile(r"\.lora_A\.[^.]+\.weight$|(base_model\..*|prompt_encoder)\.default(\.|$)")
"""Recognizes the names of PEFT's weights in a checkpoint that lacks the piece /peft."""

_RENAMED_TYPES = frozenset(
    {"LORA", "IA3", "LOHA", "LOKR", "OFT", "HRA", "FOURIERFT"}
    | {"LN_TUNING", "PROMPT_TUNING", "PREFIX_TUNING"}
)
"""The PEFT methods whose adapter file only renames the model's tensors. Others compute new ones."""


class _Record(Struct, frozen=True, kw_only=True):
    """The recorded piece /peft.

    Attributes:
        prefix: What precedes the adapted model's own names in the state dict.
        configs: The content of each `adapter_config.json`, by adapter. The active one is first.
        embeddings: The modules whose size depends on `vocab_size`, without `prefix`.
    """

    prefix: str
    configs: dict[str, dict[str, Any]]
    vocab_size: int | None = None
    embeddings: list[str] = []


class Adapter(NamedTuple):
    """The content of one adapter's two files. `folder` is "" for the first adapter."""

    folder: str
    config: dict[str, Any]
    weights: dict[str, Any]


def record(models: Mapping[str, nn.Module]) -> str:
    """Return the piece /peft, or "" unless there is exactly one model with adapters."""
    modules = names.modules(models[""]) if "" in models else []
    # PEFT leaves its configurations on the adapted model. One that learns a prompt stays unchanged.
    holders = [(path, module, found) for path, module in modules if (found := _configs(module))]
    if not holders or any(configs is not holders[0][2] for *_, configs in holders):
        return ""
    path, holder, configs = holders[-1]
    prefix = f"{path}." if path else ""
    active = getattr(holders[0][1], "active_adapter", None)
    embeddings = [
        name.removeprefix(prefix)
        for name, module in modules
        if any(module is embedding for embedding in _embeddings(holder))
    ]
    recorded = _Record(
        prefix=prefix,
        configs={
            name: configs[name].to_dict()
            for name in sorted(configs, key=lambda name: name != active)
        },
        vocab_size=getattr(getattr(holder, "config", None), "vocab_size", None),
        embeddings=embeddings,
    )
    return json.dumps(msgspec.structs.asdict(recorded), default=_as_json)


def _configs(module: nn.Module) -> dict[str, Any]:
    """Return PEFT's configurations, or {}. A script may use the same attribute for other data."""
    configs = vars(module).get("peft_config", vars(module).get("_peft_config"))
    if isinstance(configs, dict) and all(hasattr(one, "peft_type") for one in configs.values()):
        return configs
    return {}


def _embeddings(model: Any) -> list[nn.Module]:
    with suppress(AttributeError, NotImplementedError):  # no language model
        return [model.get_input_embeddings(), model.get_output_embeddings()]
    return []


def _as_json(value: Any) -> Any:
    return sorted(value, key=str) if isinstance(value, set) else str(value)


def has_adapters(pieces: Pieces, weights: Any) -> bool:
    """Return True for a state dict in which PEFT has changed the names."""
    if POINTER in pieces:
        return True
    return isinstance(weights, Mapping) and any(_OF_PEFT.search(str(name)) for name in weights)


def adapters(pieces: Pieces, weights: Mapping[str, Any], frozen: Collection[str]) -> list[Adapter]:
    """Return the adapters of a state dict, or none if they cannot be derived from it."""
    found = _read(pieces)
    if found is None or not all(map(_is_renamed, found.configs.values())):
        return []
    # `frozen` has only one name of a tied weight.
    frozen_ids = {id(weights[name]) for name in frozen if name in weights}
    inside = {
        name.removeprefix(found.prefix): (
            value,
            id(value) not in frozen_ids and _is_learned(name, pieces),
        )
        for name, value in weights.items()
        if name.startswith(found.prefix)
    }
    is_resized = found.vocab_size != _vocab_size(_source(found))
    return [
        Adapter(
            name.replace("/", "_") if number else "",
            config | {"inference_mode": True},
            _weights_of(name, found, inside, is_resized=is_resized),
        )
        for number, (name, config) in enumerate(found.configs.items())
    ]


def is_complete(pieces: Pieces, weights: Mapping[str, Any]) -> bool:
    """Return True if the adapters and the base model that they name hold all weights."""
    found = _read(pieces)
    return (
        found is not None
        and bool(_source(found))
        and all(name.startswith(found.prefix) for name in weights)
    )


def _source(found: _Record) -> str:
    """Return the base model's name, or "". An adapter that was added later does not have it."""
    sources = (config.get("base_model_name_or_path") for config in found.configs.values())
    return next(filter(None, sources), "")


def _read(pieces: Pieces) -> _Record | None:
    return (
        msgspec.json.decode(bytes(pieces[POINTER][1]), type=_Record) if POINTER in pieces else None
    )


def _is_renamed(config: Mapping[str, Any]) -> bool:
    return config.get("peft_type") in _RENAMED_TYPES and not config.get("prefix_projection")


def _is_learned(name: str, pieces: Pieces) -> bool:
    is_parameter = f"/model/parameters/{name}" in pieces
    return is_parameter or name.endswith((".running_mean", ".running_var"))


def _weights_of(
    adapter: str, found: _Record, weights: Mapping[str, tuple[Any, bool]], *, is_resized: bool
) -> dict[str, Any]:
    """Return an adapter's own tensors, and those of the base model that may differ from its source.

    Args:
        weights: Each tensor of the adapted model, and whether it is trained.
    """
    config = found.configs[adapter]
    # The set-up may have edited a frozen embedding. Like PEFT, export it if its size differs from
    # the base model's (`is_resized`), or if an adapter wraps it.
    inside = "." if is_resized else ".base_layer."
    embeddings = tuple(name + inside for name in found.embeddings)
    start = "" if "num_virtual_tokens" in config else "base_model.model."
    chosen = {}
    for name, (value, is_trained) in weights.items():
        # An adapter's tensors have its name near their end, as in "q.lora_A.default.weight".
        owners = found.configs.keys() & name.split(".")[-3:] or _copied_for(name)
        if adapter in owners:
            chosen[_stored_name(start + name, adapter)] = value
        elif not owners and (is_trained or name.startswith(embeddings)):
            chosen[start + name] = value
    return chosen


def _copied_for(name: str) -> set[str]:
    """Return the adapter for which a module of any depth is copied, if this tensor is in one."""
    return set(re.findall(r"\.modules_to_save\.([^.]+)\.", name))


def _stored_name(name: str, adapter: str) -> str:
    if name == f"prompt_encoder.{adapter}.embedding.weight":
        return "prompt_embeddings"
    name = name.replace(f".lora_magnitude_vector.{adapter}.weight", ".lora_magnitude_vector")
    return re.sub(rf"(\.modules_to_save)?\.{re.escape(adapter)}(?=\.|$)", "", name, count=1)


def _vocab_size(source: str) -> int | None:
    """Return the vocabulary size of a base model in a folder or the hub's cache, or None."""
    with suppress(ImportError, OSError, ValueError, TypeError):
        path = Path(source, "config.json")
        if source and not path.exists():
            from huggingface_hub import try_to_load_from_cache

            path = Path(try_to_load_from_cache(source, "config.json"))  # type: ignore[arg-type]
        size: int | None = json.loads(path.read_bytes()).get("vocab_size")
        return size
    return None
