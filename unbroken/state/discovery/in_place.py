"""Save the whole content of an object that the walker does not look into, and restore it into the
object that the restarted script has built.

`training.own_loops.named_state` uses this for the states of DDP's communication hooks, and for the
values that the user names in the option `variables`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import msgspec
import torch

from unbroken.state.discovery import entries, origins
from unbroken.state.discovery.comparison import Comparison
from unbroken.state.discovery.decoder import Decoder, Missing
from unbroken.state.discovery.encoder import Encoder
from unbroken.state.discovery.graph import ObjectGraph
from unbroken.state.discovery.kinds import Kind, can_rebuild, kind_of, name_of
from unbroken.state.flatten import has_state


def content_of(graph: ObjectGraph, path: str, value: Any) -> dict[str, Any]:
    """Describe a value for a rank's state. `graph` has the objects that are saved elsewhere."""
    encoder = _ContentEncoder(graph)
    node = encoder.value(path, value)
    return {
        "node": msgspec.msgpack.encode(node),
        "tensors": encoder.tensors,
        "unsaved": list(encoder.unsaved),
    }


def restore_content(
    graph: ObjectGraph, saved: Mapping[str, Any], live: Any, device: torch.device
) -> Any:
    """Return the saved value, which is `live` if that could be filled. Raises Missing."""
    decoder = _ContentDecoder(graph, saved["tensors"], device)
    return decoder.value(msgspec.msgpack.decode(saved["node"]), live)


def has_content(graph: ObjectGraph, saved: Mapping[str, Any], value: Any) -> bool:
    """Return True if a value is what `content_of` has described."""
    encoder = _ContentEncoder(graph)
    node = encoder.value("", value)
    comparison = Comparison(saved["tensors"], encoder.tensors)
    return comparison.is_equal(msgspec.msgpack.decode(saved["node"]), node)


class _ContentEncoder(Encoder):
    """Also encodes objects that a restart cannot create, by their `state_dict` or attributes."""

    def mutable(self, path: str, value: Any, depth: int) -> list[Any] | None:
        cls: Any = type(value)
        kind = kind_of(value)
        if kind in (Kind.OBJECT, Kind.MODULE, Kind.OPTIMIZER, Kind.DATA) and has_state(value):
            return ["state", name_of(cls), self.value(path, value.state_dict(), depth)]
        is_closed = kind in (Kind.OBJECT, Kind.DATA, Kind.EXTERNAL) and not can_rebuild(cls)
        # Depth 1 is the value that the caller has named. Loggers and locks below it are skipped.
        is_wanted = depth == 1 or not origins.belongs_to_process(cls)
        if is_closed and is_wanted and (attributes := entries.attributes_of(value)):
            return ["attributes", name_of(cls), self.pairs(path, attributes, depth, is_dict=False)]
        return super().mutable(path, value, depth)


class _ContentDecoder(Decoder):
    """Writes such attributes, and tensors and arrays too, into the script's own objects."""

    def new(self, number: int, content: list[Any], live: Any) -> Any:
        match content:
            case ["attributes", name, pairs]:
                if name_of(type(live)) != name:
                    raise Missing
                self._built[number] = live
                for key, child in self.pairs(pairs, entries.attributes_of(live) or {}).items():
                    entries.put(live, key, child)
                return live
        value = super().new(number, content, live)
        if content[0] in ("tensor", "array") and self._can_fill(live, value):
            with torch.no_grad():
                live[...] = value
            return live
        return value

    def _can_fill(self, live: Any, value: Any) -> bool:
        is_free = self._claim(live, type(value))
        return is_free and (live.shape, live.dtype) == (value.shape, value.dtype)
