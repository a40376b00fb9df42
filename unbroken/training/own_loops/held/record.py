"""What a rank's state says about the held values, beside their tensors."""

from __future__ import annotations

from typing import Any

import msgspec

from unbroken.core.errors import Damaged
from unbroken.training.own_loops.held.walk import Slot


class Saved(msgspec.Struct, array_like=True):
    """A slot's place and skeleton. `parent` is None if its tensors are filled in place."""

    parent: str | None = None
    key: str | int | None = None
    skeleton: Any = None


class Copy(msgspec.Struct, array_like=True):
    """A module that was copied from the trained module `source` during training."""

    parent: str
    key: str | int
    source: str
    modes: list[bool]
    requires_grad: list[bool]


class Record(msgspec.Struct, omit_defaults=True):
    """A rank's part, stored as MessagePack.

    Attributes:
        constants: A digest of each object's unchanged tensors, which a restart relies on the script to build again.
        lost: What has changed and is not saved.
    """

    saved: dict[str, Saved] = {}
    copies: dict[str, Copy] = {}
    constants: dict[str, str] = {}
    lost: list[str] = []


def saved_of(slot: Slot) -> Saved:
    """Describe a slot that is saved."""
    return Saved() if slot.is_fixed else Saved(slot.parent, slot.key if type(slot.key) in (str, int) else None, slot.skeleton)


def decode_record(stored: bytes) -> Record:
    """Raise Damaged if the bytes are no record."""
    try:
        return msgspec.msgpack.decode(stored, type=Record) if stored else Record()
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged("/loader/held", f"is not valid: {error}") from error
