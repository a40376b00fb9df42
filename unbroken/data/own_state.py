"""Save and restore a sampler, dataset or collate function through its own `state_dict` and
`load_state_dict`.

A resume replays the epoch from its start. Many `load_state_dict` methods also leave a mark for the
next `__iter__`, such as "skip 40 samples", which would then skip them twice. The object's scalar
attributes are therefore saved too, and such marks are reset.
"""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from msgspec import msgpack

from unbroken.core.journal.records import Piece
from unbroken.state.flatten import flatten, has_state, view
from unbroken.state.packing import SCALARS, decode, encode
from unbroken.state.restore import build_for_owner

_MISSING = object()
_STREAM_PACKAGES = ("datasets.", "litdata.", "streaming.")


def has_own_state(owner: Any) -> bool:
    """Return True if `owner.state_dict()` can be called without arguments."""
    try:
        return has_state(owner) and inspect.signature(owner.state_dict).bind() is not None
    except (TypeError, ValueError):
        return False


def is_library_stream(kind: type) -> bool:
    """Return True for the stream of a library such as `datasets`, and for its subclasses."""
    return any(base.__module__.startswith(_STREAM_PACKAGES) for base in kind.__mro__)


def read_own_state(owner: Any) -> dict[str, Any]:
    """Return a copy of the object's state.

    Raises TypeError if it cannot be stored without pickle.
    """
    scalars = {name: value for name, value in vars(owner).items() if type(value) in SCALARS}
    return {
        "state": _state_of(owner),
        "scalars": encode(scalars),
        "names": encode(list(vars(owner))),
    }


def write_own_states(saved: Sequence[tuple[Any, Mapping[str, Any]]]) -> None:
    """Restore objects from what `read_own_state` returned for each.

    The objects may hold one another. One whose `state_dict` equals the saved one is not loaded.
    """

    def differing() -> Iterator[tuple[Any, Mapping[str, Any]]]:
        return (
            (owner, state) for owner, state in saved if _state_of(owner) != tuple(state["state"])
        )

    # Load the states, and then undo the marks that `load_state_dict` has left in attributes.
    attributes = [dict(vars(owner)) for owner, _ in saved]
    for owner, state in differing():
        _load(owner, *state["state"])
    for (owner, state), before in zip(saved, attributes, strict=True):
        scalars, names = decode(state["scalars"]), decode(state["names"])
        for name in [
            name for name, value in vars(owner).items() if value is not before.get(name, _MISSING)
        ]:
            if name in scalars:
                vars(owner)[name] = scalars[name]
            elif name not in names:
                del vars(owner)[name]
    # An object that still differs applies a loaded state only in its next `__iter__`. Set its
    # scalars directly. If that is not enough, load it again, and keep the marks.
    for owner, state in differing():
        vars(owner).update(decode(state["scalars"]))
    for owner, state in differing():
        _load(owner, *state["state"])


def _load(owner: Any, is_plain: bool, data: bytes) -> None:
    """Call `load_state_dict`, and undo its effect on a wrapped library stream, which must start at
    its beginning.
    """
    streams = [
        (one, dict(vars(one)))
        for one in vars(owner).values()
        if type(one).__module__.startswith(_STREAM_PACKAGES) and has_state(one)
    ]
    pieces = [] if is_plain else msgpack.decode(data, type=list[tuple[Piece, bytes]])
    owner.load_state_dict(
        decode(data)
        if is_plain
        else build_for_owner(
            {piece.pointer: (piece, raw) for piece, raw in pieces}, "/state", owner
        )
    )
    for stream, attributes in streams:
        stream.__dict__ = attributes


def _state_of(owner: Any) -> tuple[bool, bytes]:
    """Encode `state_dict()`.

    The flag is False if it holds more than plain data, such as generators or an OrderedDict.
    """
    state = owner.state_dict()
    if (data := encode(state)) is not None:
        return True, data
    return False, msgpack.encode([(item.piece, view(item)) for item in flatten(state, "/state")])
