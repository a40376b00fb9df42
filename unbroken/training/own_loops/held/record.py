"""The stored form of one rank's held state, apart from the values of its tensors.

*Held state* is what a script changes during training besides the registered model, optimizer and
scheduler, such as a callback's best loss. `HeldState` builds a `Record` for each snapshot, and
decodes it at a restart. A *node* is a value that has been encoded as plain data.

Values are identified by *paths*, such as "trainer.ref_model.head.weight", which are the same at
each start of the script. The names of `Record`'s fields and the order of the other classes' fields
are stored, so they must not change.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import msgspec

from unbroken.core.errors import Damaged


class Change(msgspec.Struct, array_like=True):
    """A new value of an attribute, or the new content of a container, generator or optimizer.

    Attributes:
        path: The path of the object that has changed.
        key: The name of the attribute, or None if `node` is the object's whole content.
        node: The value as plain data, in the format of `unbroken.state.discovery.encoder`.
        has_tensors: Whether `node` refers to stored tensors.
    """

    path: str
    key: str | None
    node: Any = None
    has_tensors: bool = False

    @property
    def name(self) -> str:
        """The path of the changed value, as messages give it."""
        return ".".join(filter(None, (self.path, self.key)))


class TensorLocation(NamedTuple):
    """Where a tensor is in a snapshot, which stores tensors in named lists."""

    name: str
    position: int


class FirstFormatValue(msgspec.Struct, array_like=True):
    """A changed value in the *first format*, which only old runs have.

    Attributes:
        parent: The path of the object that holds the value. None if the value is one of the
            script's tensors, which is filled in place.
        key: The value's attribute name, key or index in the parent. It is None for a dict's key
            that is no string or integer. The key is then found from the value's path.
        skeleton: The value as plain data, with indices in place of its tensors.
    """

    parent: str | None = None
    key: str | int | None = None
    skeleton: Any = None


class FirstFormatCopy(msgspec.Struct, array_like=True):
    """In the first format, a module that the script has copied from a trained one during training.

    Attributes:
        parent, key: The path of the object that holds the copy, and the copy's key in that object.
        source: The name of the trained module.
        modes: The flag `training` of each layer.
        requires_grad: That flag of each parameter.
    """

    parent: str
    key: str | int
    source: str
    modes: list[bool]
    requires_grad: list[bool]


class Record(msgspec.Struct, omit_defaults=True):
    """What training has changed on one rank. It is stored as MessagePack.

    Attributes:
        changes: The assigned attributes, and the changed containers, generators and optimizers.
        written: The paths of the script's tensors that training has written in place. Each is
            stored under its path.
        requires_grad: That flag of those of them that training has frozen or unfrozen.
        tensors: The locations of the tensors in `changes`, by the number that the nodes use.
        referenced: The paths of the script's objects that the nodes refer to.
        digests: For each object whose tensors are all unchanged, such as "trainer.ref_model", a
            digest of the tensors. Only the digest is stored, so a restarted script must build the
            same tensors.
        left: The paths that are left to the script: they are not saved and probably do not matter,
            such as a cache. A restart lists them.
        lost: The paths that cannot be saved and probably matter. A resume is then not verified.
        lost_data: The paths that cannot be saved and surely matter. A resume then stops.
        audited: The changes beyond the limits of the walk. See `discovery.audited_changes`.
        counters: By path, the integer counters in library objects that have changed. A restart does
            not restore them, and is not verified if its own counters differ.
        hooks: By name, how many of the script's hooks training has added to the models, or removed.
            A restart that has other numbers stops.
        layers: By path, the class and options of the layers that training has replaced, or "" for
            a removed one. A restart that has other layers stops.
        modes: By path, the flag `training` of the modules beside the model, if it has changed.
        switches, environment: The switches of torch and the environment variables that training
            has changed. See `process_settings`.
        has_container_attributes: Whether the script has subclasses of dict, list, deque or set
            whose attributes were searched too. Older versions did not search those attributes.
        saved, copies: The first format's counterparts of `changes`, by path.
        constants: The first format's counterpart of `digests`.
    """

    changes: list[Change] = []
    written: list[str] = []
    requires_grad: dict[str, bool] = {}
    tensors: dict[int, TensorLocation] = {}
    referenced: list[str] = []
    digests: dict[str, str] = {}
    left: list[str] = []
    lost: list[str] = []
    lost_data: list[str] = []
    audited: bytes = b""
    counters: dict[str, int] = {}
    hooks: dict[str, int] = {}
    layers: dict[str, str] = {}
    modes: dict[str, bool] = {}
    switches: dict[str, bool | str] = {}
    environment: dict[str, str | None] = {}
    has_container_attributes: bool = False
    saved: dict[str, FirstFormatValue] = {}
    copies: dict[str, FirstFormatCopy] = {}
    constants: dict[str, str] = {}


def decode_record(stored: bytes) -> Record:
    """Return the record in `stored`. No bytes stand for an empty record.

    Raises:
        Damaged: The bytes are not a record.
    """
    try:
        return msgspec.msgpack.decode(stored, type=Record) if stored else Record()
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        # "/loader/held" is the record's name in a snapshot. See docs/format.md.
        raise Damaged("/loader/held", f"is not valid: {error}") from error


def top_object_of(path: str) -> str:
    """Return the first two parts of a path: "trainer.ref_model" for "trainer.ref_model.head.bias".

    The tensors of one such *top object* share a digest, and messages name them together.
    """
    return ".".join(path.split(".")[:2])
