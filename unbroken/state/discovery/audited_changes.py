"""Save the objects that an `Audit` has found changed, and restore their contents at a restart.

The audit watches the objects that have no path of their own, such as the records in a long list.
Each is a *member* of a path, and has a number there. `audit` has an example. A snapshot holds the
contents of all changed members as one byte string, together with each changed `__class__`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec
import torch

from unbroken.core.errors import Damaged
from unbroken.state import packing
from unbroken.state.discovery import entries, functions, library_data, python_containers
from unbroken.state.discovery.decoder import Decoder, Missing, put_state
from unbroken.state.discovery.deep_watch import DeepWatch
from unbroken.state.discovery.encoder import Encoder, state_of
from unbroken.state.discovery.graph import ABSENT, ObjectGraph
from unbroken.state.discovery.kinds import Kind, kind_of, name_of

SNAPSHOT_S = 0.25
"""A snapshot searches each path whose scan takes at most this long: about two million objects."""


class _Changes(msgspec.Struct, omit_defaults=True):
    """The stored form of the changes. Its field names are part of the format.

    Attributes:
        contents: By path, the number and the content of each changed member.
        sizes: By those paths, the number of all members. A restart must have as many.
        doubtful: The paths that were not searched, or have a part that cannot be saved.
        classes: By path, the name of an object's new class.
    """

    contents: dict[str, list[tuple[int, Any]]] = {}
    sizes: dict[str, int] = {}
    doubtful: list[str] = []
    classes: dict[str, str] = {}


class Outcome(NamedTuple):
    """The paths whose saved contents a restore has not put back, and those that it is unsure of."""

    lost: list[str]
    doubtful: list[str]

    def add_missing(self, path: str, holder: Any) -> None:
        """A queue or a cache whose content cannot be put back probably holds tasks or clients."""
        is_state = type(holder) not in python_containers.CLASSES
        (self.lost if is_state else self.doubtful).append(path)


class _InlineEncoder(Encoder):
    """Copies each tensor into its node, because the changes are stored as one byte string."""

    max_tensors = 0


def audited_changes(
    graph: ObjectGraph, is_left_out: Callable[[str], bool], free_s: float = SNAPSHOT_S
) -> bytes:
    """Return the encoded contents of all changed members, or b"". `Audit.scan` uses `free_s`."""
    classes = {path: name_of(cls) for path, cls in graph.changed_classes().items()}
    if not graph.audit.watches and not classes:
        return b""
    changes = _Changes(doubtful=graph.audit.scan(free_s, is_left_out), classes=classes)
    encoder = _InlineEncoder(graph)
    for path, watch in graph.audit.watches.items():
        if watch.written:
            encoder.unsaved.clear()
            changes.sizes[path] = len(watch.members)
            changes.contents[path] = [
                (number, _content(encoder, path, watch, number)) for number in sorted(watch.written)
            ]
            if encoder.unsaved:
                changes.doubtful.append(path)
    return msgspec.msgpack.encode(changes) if changes != _Changes() else b""


def restore_audited(
    graph: ObjectGraph, stored: bytes, is_left_out: Callable[[str], bool], device: torch.device
) -> Outcome:
    """Invert `audited_changes`. Raises Damaged for other bytes."""
    try:
        changes = msgspec.msgpack.decode(stored, type=_Changes) if stored else _Changes()
    except msgspec.MsgspecError as error:
        raise Damaged("/loader", f"has audited changes that are not valid: {error}") from error
    outcome = Outcome([], list(changes.doubtful))
    decoder = Decoder(graph, [], device)
    for path, name in changes.classes.items():
        if not is_left_out(path) and not _put_class(graph, path, name):
            outcome.lost.append(path)
    for path, contents in changes.contents.items():
        watch = graph.audit.watches.get(path)
        if is_left_out(path):
            continue
        if watch is None or len(watch.members) != changes.sizes[path]:
            outcome.add_missing(path, graph.objects.get(path))
            continue
        watch.written.update(number for number, _ in contents)
        for number, content in contents:
            try:
                _put(decoder, watch.members[number], content)
            except (Missing, LookupError):  # an edited script may lack a setting
                outcome.add_missing(path, watch.members[number])

    # Code that the restart has run again may have changed a member that was unchanged at the
    # snapshot. The snapshot has no content to put back into that member.
    graph.audit.scan(SNAPSHOT_S, is_left_out)
    for path, watch in graph.audit.watches.items():
        if len(watch.written) > len(changes.contents.get(path, ())):
            outcome.doubtful.append(path)
    return outcome


def _put_class(graph: ObjectGraph, path: str, name: str) -> bool:
    """Give an object the class with this name. Returns False if that is not possible."""
    value = graph.objects.get(path)
    if name_of(type(value)) != name:
        of_set_up = (cls for _, cls in graph.of_type(type) if name_of(cls) == name)
        cls = functions.code_at(*name.split(":")) or next(of_set_up, None)
        try:
            object.__setattr__(value, "__class__", cls)
        except TypeError:
            return False
    graph.first_classes[path] = None
    return True


def _content(encoder: Encoder, path: str, watch: DeepWatch, number: int) -> Any:
    """Encode what one member holds now. Of settings, only the edits are encoded."""
    kind = kind_of(member := watch.members[number])
    if kind in (Kind.GENERATOR, Kind.BUFFER):
        return state_of(member)
    if type(member) in python_containers.CLASSES:
        if python_containers.may_be_state(member):
            return encoder.items(path, python_containers.items_of(member))
        encoder.unsaved[path] = member
        return None
    if number in watch.initial_settings:
        now = library_data.settings_of(member)
        return encoder.value(path, [*library_data.edits_of(watch.initial_settings[number], now)])
    if _is_whole_value(member):
        member = member.detach() if kind is Kind.TENSOR else member
        return packing.encode(member) or encoder.value(path, library_data.parts_of(member))
    if kind is Kind.SEQUENCE:
        return encoder.items(path, member)
    found = entries.read(member) or {}
    return [encoder.items(path, list(found)), encoder.items(path, list(found.values()))]


def _is_whole_value(member: Any) -> bool:
    """Return True for a member that is stored in one piece, and not entry by entry."""
    is_leaf = kind_of(member) in (Kind.TENSOR, Kind.ARRAY, Kind.FILE)
    return is_leaf or library_data.is_table_class(type(member))


def _put(decoder: Decoder, member: Any, content: Any) -> None:
    """Write a result of `_content` into a member. Raises Missing if it does not fit."""
    kind = kind_of(member)
    if content is None:
        raise Missing
    if kind in (Kind.GENERATOR, Kind.BUFFER):
        put_state(member, content)
    elif type(member) in python_containers.CLASSES:
        if not python_containers.may_be_state(member):
            raise Missing
        python_containers.refill(member, decoder.items(content, python_containers.items_of(member)))
    elif type(content) is bytes:
        with torch.no_grad():
            if packing.fill(member, packing.decode(content)) is not member:
                raise Missing
    elif library_data.is_settings_class(type(member)):
        for edit in decoder.value(content, ABSENT):
            library_data.apply_edit(member, *edit)
    elif _is_whole_value(member):
        value = library_data.build(decoder.value(content, ABSENT))
        if library_data.fill(member, value) is not member:
            raise Missing
    elif kind is Kind.SEQUENCE:
        decoder.fill(member, decoder.items(content, member))
    else:
        live = entries.read(member) or {}
        keys = decoder.items(content[0], list(live))
        values = decoder.items(content[1], [live.get(key) for key in keys])
        entries.assign(member, live, dict(zip(keys, values, strict=True)))
