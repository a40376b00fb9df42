"""What a rank's state says about the held values, beside their tensors."""

from __future__ import annotations

from typing import Any

import msgspec

from unbroken.core.errors import Damaged


class Change(msgspec.Struct, array_like=True):
    """The new value of the attribute `key` of the object at `path`, or without a key that object's
    content. See `discovery.encoder`.
    """

    path: str
    key: str | None
    node: Any = None
    has_tensors: bool = False

    @property
    def name(self) -> str:
        return ".".join(filter(None, (self.path, self.key)))


class Saved(msgspec.Struct, array_like=True):
    """In the first format: a value's place and skeleton.

    `parent` is None if its tensors are filled in place.
    """

    parent: str | None = None
    key: str | int | None = None
    skeleton: Any = None


class Copy(msgspec.Struct, array_like=True):
    """In the first format: a module that was copied from the trained module `source` during
    training.
    """

    parent: str
    key: str | int
    source: str
    modes: list[bool]
    requires_grad: list[bool]


class Record(msgspec.Struct, omit_defaults=True):
    """A rank's part, stored as MessagePack.

    Attributes:
        written: The paths of the script's tensors that have been written in place. They are stored
            under these names.
        tensors: By the number that the nodes of `changes` use, a tensor's stored name and its index
            in that list.
        referenced: The paths of the script's objects that the nodes refer to.
        digests: Of each object's unchanged tensors, which a restart relies on the script to build
            again.
        left, lost: What has changed and is not saved. See `selection`.
        counters: See `LibraryCounters`.
        has_container_attributes: See `Decoder`. It is set only if the script has such containers.
        saved, copies, constants: The first format's counterparts of `changes` and `digests`.
    """

    changes: list[Change] = []
    written: list[str] = []
    tensors: dict[int, tuple[str, int]] = {}
    referenced: list[str] = []
    digests: dict[str, str] = {}
    left: list[str] = []
    lost: list[str] = []
    counters: dict[str, int] = {}
    has_container_attributes: bool = False
    saved: dict[str, Saved] = {}
    copies: dict[str, Copy] = {}
    constants: dict[str, str] = {}


def decode_record(stored: bytes) -> Record:
    """Raise Damaged if the bytes are no record."""
    try:
        return msgspec.msgpack.decode(stored, type=Record) if stored else Record()
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged("/loader/held", f"is not valid: {error}") from error
