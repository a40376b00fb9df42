"""Convert a foreign checkpoint to a new Store folder with one checkpoint, preserving the types of
keys and values.
"""

from __future__ import annotations

from typing import Any

import torch

from unbroken.checkpoint.importing.files import short_name
from unbroken.checkpoint.importing.folder import Imported, new_folder, write_folder
from unbroken.checkpoint.importing.foreign import open_source
from unbroken.checkpoint.importing.parts import Parts, understand
from unbroken.core.errors import Refused
from unbroken.core.ports import Clock, Nonces
from unbroken.state import tensors
from unbroken.state.tree import flatten, view
from unbroken.store.repository import Part

_MAX_DEPTH = 60


def import_into(
    source: str, directory: str, step: int | None, *, clock: Clock, nonces: Nonces
) -> Imported:
    """Read a foreign checkpoint, and atomically create `directory` from it.

    `step` selects a checkpoint if the source has several, or numbers one that records no step
    (default 0).

    Raises the errors of `open_source`, Refused if `directory` exists and is not an empty folder,
    and ValueError if its parent is missing.
    """
    directory = new_folder(directory)
    foreign = open_source(source, step)
    parts, not_stored = understand(foreign), list[str]()
    state = _storable(foreign.state, "state", not_stored, 0)
    if state is _NOTHING:
        raise Refused(
            f"{foreign.path}: holds nothing that can be stored: {'; '.join(not_stored[:3])}"
        )
    items = flatten(state)
    at = foreign.step if foreign.step is not None else step or 0
    origin = {
        "source": short_name(foreign.path),
        "format": foreign.format,
        "step": foreign.step,
        "root": foreign.root,
    }
    root = write_folder(
        directory,
        at,
        [Part(item.piece, view(item)) for item in items],
        origin,
        clock=clock,
        nonces=nonces,
    )
    return Imported(
        path=directory,
        source=foreign.path,
        format=foreign.format,
        step=at,
        root=root,
        num_tensors=sum(isinstance(item.data, torch.Tensor) for item in items),
        size_bytes=sum(item.nbytes for item in items),
        taken=_taken(parts),
        left_over=parts.left_over,
        not_stored=not_stored,
        notes=parts.notes,
    )


_NOTHING = object()


def _storable(value: Any, path: str, gone: list[str], depth: int) -> Any:
    """Remove the values that a Store cannot save, and list them in `gone`.

    A dict loses the entry; a list is dropped entirely.
    """
    if isinstance(value, torch.Tensor):
        reason = tensors.refusal(value)
        return value if reason is None else _without(path, reason, gone)
    if depth > _MAX_DEPTH:
        return _without(path, f"more than {_MAX_DEPTH} deep", gone)
    if isinstance(value, dict):
        kept = {
            key: found
            for key, one in value.items()
            if (found := _storable(one, f"{path}[{key!r}]", gone, depth + 1)) is not _NOTHING
        }
        if len(kept) == len(value) and all(kept[key] is value[key] for key in value):
            return value
        out = type(value)()
        out.update(kept)
        return out
    if type(value) in (list, tuple):
        found = [_storable(one, f"{path}[{i}]", gone, depth + 1) for i, one in enumerate(value)]
        return _NOTHING if any(one is _NOTHING for one in found) else type(value)(found)
    try:
        flatten(value)
    except TypeError as error:
        return _without(path, str(error), gone)
    return value


def _without(path: str, reason: str, gone: list[str]) -> Any:
    gone.append(f"{path}: {reason}")
    return _NOTHING


def _taken(parts: Parts) -> list[str]:
    found = [f"weights ({len(parts.model)} tensors)"] if parts.model else []
    found += [f"optimizer {key} state".replace("  ", " ") for key in parts.optimizers]
    found += [f"scheduler {key}".strip() for key in parts.schedulers]
    found += ["loss scaler"] if parts.scaler is not None else []
    return found + [f"{name} {value}" for name, value in parts.progress.items()]
