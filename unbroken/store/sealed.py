"""Encode and verify sealed files, which are run.json, the manifests and the log entries.

A sealed file is one JSON object with a checksum, so that a changed byte anywhere is found before
use:

    {"magic":"unbroken/<kind>","format":8,"min_reader":8,"checksum":"<64 hex>","body":{...}}

The envelope is the same in every format, and unknown fields are ignored. From format 5, the body
may be compressed (`squeeze`), which shrinks a large manifest to a seventh. What remains is mostly
digests.
"""

from __future__ import annotations

import base64
import errno
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TypeVar

import msgspec
import zstandard
from msgspec import Raw, Struct

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Damaged, NewerFormat, Permanent, Unreadable
from unbroken.core.limits import MAX_JSON_BYTES
from unbroken.core.ports import Tier

FORMAT = 8
"""The format that this version writes. It also reads all earlier ones: see docs/format.md."""

SQUEEZED_FORMAT = 5
"""From this format on, a pack's footer is compressed, and the body of a sealed file may be."""

SQUEEZED_ABOVE = 1 << 20
"""Manifests above this size are compressed. Smaller ones stay readable by people."""

MAX_RATIO = 256
"""Largest accepted compression ratio, so that a small file cannot force a large allocation."""

BROKEN_INPUT = (msgspec.MsgspecError, ValueError, RecursionError)
"""The exceptions that decoding malformed JSON can raise."""

_REFUSALS = frozenset(
    {errno.EIO, errno.EREMOTEIO, errno.ENODATA, errno.EUCLEAN, errno.EACCES, errno.EPERM}
)
"""Read errors caused by the device, file system or permissions. They do not imply damaged data."""

T = TypeVar("T", bound=Struct)


class _Envelope(Struct, frozen=True, kw_only=True):
    magic: str
    format: int
    min_reader: int
    checksum: str
    body: Raw


def seal(kind: str, body: Struct, squeezed_above: int = MAX_JSON_BYTES) -> bytes:
    """Encode `body` as a sealed file, compressed if it has more than `squeezed_above` bytes."""
    raw = msgspec.json.encode(body)
    magic = f"unbroken/{kind}"
    if len(raw) > squeezed_above and len(small := squeeze(raw)) * MAX_RATIO >= len(raw):
        raw = b'"%s"' % base64.b64encode(small)
    return _encoded(
        _Envelope(
            magic=magic,
            format=FORMAT,
            min_reader=FORMAT,
            checksum=_checksum(magic, FORMAT, FORMAT, raw),
            body=Raw(raw),
        )
    )


def unseal(kind: str, raw: bytes, type: type[T], path: str) -> T:
    """Verify a sealed file and decode its body.

    `path` is used in errors. Raises Damaged or NewerFormat.
    """
    if len(raw) > MAX_JSON_BYTES:
        raise Damaged(path, f"larger than {MAX_JSON_BYTES} bytes")
    try:
        envelope = msgspec.json.decode(raw, type=_Envelope)
    except BROKEN_INPUT as e:
        raise Damaged(path, f"not a sealed file, or cut short ({e})") from e
    if envelope.magic != f"unbroken/{kind}":
        raise Damaged(path, f"magic is {envelope.magic[:40]!r} where 'unbroken/{kind}' must be")
    check_format(envelope.format, envelope.min_reader, path)
    body = bytes(envelope.body)
    if envelope.checksum != _checksum(envelope.magic, envelope.format, envelope.min_reader, body):
        raise Damaged(path, "checksum does not match the content")
    if _encoded(envelope) != raw and not _has_more_fields(raw):
        raise Damaged(path, "the envelope was changed")
    try:
        if envelope.format >= SQUEEZED_FORMAT and body[:1] == b'"':
            body = unsqueezed(base64.b64decode(body[1:-1], validate=True), MAX_JSON_BYTES)
        return msgspec.json.decode(body, type=type)
    except BROKEN_INPUT as e:
        raise Damaged(path, f"field of the wrong type or out of bounds ({e})") from e


def squeeze(raw: bytes) -> bytes:
    """Compress a table into one zstd frame that records its size."""
    return zstandard.ZstdCompressor(level=1).compress(raw)


def unsqueezed(data: bytes, most_bytes: int) -> bytes:
    """Decompress a table.

    Raise ValueError for an invalid frame, or one larger than `most_bytes` or MAX_RATIO allows.
    """
    try:
        size = zstandard.frame_content_size(data)
        if not 0 <= size <= min(most_bytes, MAX_RATIO * len(data)):
            raise ValueError(f"a frame of {len(data)} bytes that claims {size}")
        raw = zstandard.ZstdDecompressor().decompress(
            data, max_output_size=size, allow_extra_data=False
        )
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from error
    if len(raw) != size:
        raise ValueError(f"a frame of {len(raw)} bytes that claims {size}")
    return raw


def check_format(number: int, min_reader: int, path: str) -> None:
    """Raise NewerFormat for a file that needs a newer version.

    Both `number` and `min_reader` must exceed FORMAT, so one corrupt digit cannot cause this.
    """
    if number > FORMAT and min_reader > FORMAT:
        raise NewerFormat(
            f"{path}: written by a newer version (format {number}, this reads <= {FORMAT}): "
            "upgrade unbroken"
        )


def read_sealed(tier: Tier, path: str, kind: str, type: type[T]) -> tuple[T, bytes]:
    """Return the verified body of a sealed file, and the file's bytes.

    Raises FileNotFoundError, NewerFormat, or Damaged if the file is corrupt or cannot be read.
    """
    raw = read_bounded(tier, path)
    return unseal(kind, raw, type, path), raw


def read_bounded(tier: Tier, path: str) -> bytes:
    """All bytes of a small file.

    Raises FileNotFoundError, and Damaged when it is too large or cannot be read.
    """
    try:
        raw = tier.read(path, 0, MAX_JSON_BYTES + 1)
    except Permanent as e:
        raise unreadable(path, e) from e
    if len(raw) > MAX_JSON_BYTES:
        raise Damaged(path, f"larger than {MAX_JSON_BYTES} bytes")
    return raw


def unreadable(path: str, error: Permanent) -> Damaged:
    """Classify a read error: Unreadable if the system or device refused, otherwise Damaged."""
    cause = error.__cause__
    kind = Unreadable if isinstance(cause, OSError) and cause.errno in _REFUSALS else Damaged
    return kind(path, f"cannot be read ({error})", needs_remedy=False)


@contextmanager
def required(path: str) -> Iterator[None]:
    """Raise Damaged if the block finds the file `path` missing, or cannot read it."""
    try:
        yield
    except FileNotFoundError:
        raise Damaged(path, "missing") from None
    except Permanent as error:
        raise unreadable(path, error) from error


def _checksum(magic: str, number: int, min_reader: int, body: bytes) -> str:
    return text_digest(magic, str(number), str(min_reader), body)


def _encoded(envelope: _Envelope) -> bytes:
    return msgspec.json.encode(envelope)


def _has_more_fields(raw: bytes) -> bool:
    return bool(
        msgspec.json.decode(raw, type=dict[str, Raw]).keys() - set(_Envelope.__struct_fields__)
    )
