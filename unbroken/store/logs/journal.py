"""Write and read a generation's journal, the file that records its steps, losses and events.

A header line is followed by one line per record. Each has a *chain* value, a hash of all records so
far. The last value is the journal's *head*, which a commit records to vouch for the lines up to it.

    {"magic":"unbroken/journal","format":1,"min_reader":1,"lineage":"main","generation":3,"nonce":"...","checksum":"..."}
    {"chain":"<BLAKE3(previous chain, 32 bytes || raw record)>","record":{...}}

A final line without a newline is a torn write and is ignored. So is everything from a zero byte on:
records contain none, and blocks lost in a power failure read as zeros. Any other break in the chain
is damage. Reading uses bounded memory and about 5 us per line.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress

import msgspec
from blake3 import blake3
from msgspec import Raw, Struct

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import Damaged, Permanent, StoreError
from unbroken.core.journal.records import Digest, JournalLine, Record
from unbroken.core.limits import MAX_JOURNAL_LINE_BYTES
from unbroken.core.ports import Buffer, SystemClock, Tier, failpoint
from unbroken.store import paths
from unbroken.store.sealed import BROKEN_INPUT, check_format
from unbroken.store.tiers.disk import DiskTier
from unbroken.store.tiers.traits import size_of

_MAGIC = "unbroken/journal"
_FORMAT = 1
"""Journals have had no other format."""

_BLOCK_BYTES = 1 << 20
_MAX_WAITING_BYTES = 64 << 20
"""A journal that cannot be written buffers this much. Commits then stop until the next start."""
_EVENT_NAME = re.compile(rb'"type":"event","name":"([^"]*)"')


class _Header(Struct, frozen=True, kw_only=True):
    magic: str
    format: int
    min_reader: int
    lineage: str
    generation: int
    nonce: str
    checksum: str


class _Line(Struct, frozen=True, kw_only=True):
    chain: Digest
    record: Raw


_decode_line = msgspec.json.Decoder(_Line).decode
_decode_record = msgspec.json.Decoder(Record).decode


def first_chain(generation: int, nonce: str) -> str:
    """Chain value before any line."""
    return text_digest(_MAGIC, str(generation), nonce)


def next_chain(chain: str, record: bytes) -> str:
    """Chain value after one more encoded record."""
    return blake3(bytes.fromhex(chain) + record).hexdigest()


class JournalWriter:
    """The only writer of a generation's journal.

    `add` only buffers, and never waits for another thread's `sync`.
    """

    def __init__(self, tier: Tier, lineage: str, generation: int, nonce: str) -> None:
        self.head = first_chain(generation, nonce)
        self.num_lines = 0
        self._tier = tier
        self._path = paths.journal(paths.check_lineage(lineage), generation)
        self._waiting = bytearray(_header_line(lineage, generation, nonce))
        self._adding = threading.Lock()
        self._syncing = threading.Lock()
        self._durable_bytes = 0
        self._is_sure = False  # True while the file is known to end at `_durable_bytes`
        self._append_to_open: Callable[[Buffer], None] | None = None
        self._open_until_s = 0.0

    def add(self, record: Record) -> None:
        """Append one record.

        Raises ValueError if it is too long, and Permanent if 64 MiB are buffered because syncs keep
        failing.
        """
        raw = msgspec.json.encode(record)
        if len(raw) > MAX_JOURNAL_LINE_BYTES - 128:
            raise ValueError(
                f"a journal record of {len(raw)} bytes; at most {MAX_JOURNAL_LINE_BYTES - 128}: "
                "shorten its facts"
            )
        with self._adding:
            if len(self._waiting) > _MAX_WAITING_BYTES:
                raise Permanent(
                    f"{self._path}: {len(self._waiting)} buffered bytes cannot be written"
                )
            self.head = next_chain(self.head, raw)
            self.num_lines += 1
            self._waiting += b'{"chain":"%s","record":%s}\n' % (self.head.encode(), raw)

    def take_over(self, tail: JournalTail) -> None:
        """Continue another process's journal, after the lines that `tail` has read.

        Raises Permanent unless the file ends there.
        """
        self.head, self.num_lines, self._durable_bytes = tail.end
        self._waiting = bytearray()
        self._compare_size()

    @property
    def is_open(self) -> bool:
        """True while `kept_open` is in effect."""
        return self._append_to_open is not None and SystemClock().monotonic() < self._open_until_s

    @contextlib.contextmanager
    def kept_open(self, seconds: float) -> Iterator[None]:
        """Check a file once, and let the syncs of the next `seconds` only write and flush it.

        Has no effect in a bucket or if that check fails. `sync` then reports what is wrong.
        """
        with contextlib.ExitStack() as stack:
            with self._syncing, contextlib.suppress(StoreError):
                if isinstance(self._tier, DiskTier) and self._is_sure:
                    self._open_until_s = SystemClock().monotonic() + seconds
                    self._append_to_open = stack.enter_context(
                        self._tier.appending(self._path, self._durable_bytes)
                    )
            try:
                yield
            finally:
                with self._syncing:
                    self._append_to_open = None

    def sync(self, *, is_contested: bool = False) -> None:
        """Make all added records durable. Costs one fsync, or none if nothing is buffered.

        After an error the next call tries again.

        With `is_contested`, first check that no other writer has taken over.
        """
        with self._syncing:
            with self._adding:
                lines = self._waiting
                self._waiting = bytearray()
            if not lines:
                return
            try:
                append = self._append_to_open if self.is_open else None
                if append is None and (is_contested or not self._is_sure):
                    self._compare_size()
                self._is_sure = False
                failpoint("store.journal.before_append")
                if append is None:
                    self._tier.append(self._path, lines)
                else:
                    append(lines)
            except BaseException:  # keep the lines for the next call, whatever the error was
                self._append_to_open = None
                with self._adding:
                    self._waiting = lines + self._waiting
                raise
            self._durable_bytes += len(lines)
            self._is_sure = True

    def _compare_size(self) -> None:
        """Check that the file ends where the last durable line did, and not in a partial line or
        another writer's lines.
        """
        there = size_of(self._tier, self._path) or 0
        if there != self._durable_bytes:
            raise Permanent(
                f"{self._path}: {there} bytes where {self._durable_bytes} were written: another "
                "writer, or half a line"
            )


def read_journal(tier: Tier, lineage: str, generation: int, nonce: str) -> Iterator[JournalLine]:
    """Yield a journal's complete lines in order, or nothing if the file does not exist.

    Raises Damaged naming file and line, NewerFormat, StoreError.
    """
    return JournalTail(tier, lineage, generation, nonce).read()


class JournalTail:
    """Reads a journal that may still be written: each `read` gives the complete lines that came
    since the one before.
    """

    def __init__(self, tier: Tier, lineage: str, generation: int, nonce: str) -> None:
        self._tier = tier
        self._identity = lineage, generation, nonce
        self._path = paths.journal(lineage, generation)
        self._chain = first_chain(generation, nonce)
        self._offset = self._number = 0

    @property
    def end(self) -> tuple[str, int, int]:
        """The chain value, the number of records and the size in bytes, as of the last line that
        was read.
        """
        return self._chain, self._number - 1, self._offset

    def read(self) -> Iterator[JournalLine]:
        """Yield new lines as `read_journal` does.

        After an early exit, the next call continues after the last line yielded.
        """
        for raw in _complete_lines(self._tier, self._path, self._offset, self._number):
            if self._number == 0:
                _check_header(raw, self._path, *self._identity)
            line = self._line(raw) if self._number else None
            self._number += 1
            self._offset += len(raw) + 1
            if line is not None:
                yield line

    def _line(self, raw: bytes) -> JournalLine:
        try:
            line = _decode_line(raw)
            chain = next_chain(self._chain, bytes(line.record))
            if chain != line.chain:
                raise Damaged(self._path, f"line {self._number} does not continue the chain")
            record = _decode_record(line.record)
        except BROKEN_INPUT as e:
            raise Damaged(self._path, f"line {self._number} is not a journal line ({e})") from e
        self._chain = chain
        return JournalLine(chain=chain, record=record)


def read_ends(tier: Tier, lineage: str, generation: int) -> tuple[list[Record], list[Record]]:
    """Return the records in the first and the last MiB of a journal. The chain is not verified."""
    path = paths.journal(lineage, generation)

    def records(offset: int) -> Iterator[Record]:
        # Without the header and cut lines.
        for raw in tier.read(path, offset, _BLOCK_BYTES).split(b"\n")[1:-1]:
            with suppress(*BROKEN_INPUT):
                yield _decode_record(_decode_line(raw).record)

    try:
        return list(records(0)), list(records(max(0, tier.size(path) - _BLOCK_BYTES)))
    except FileNotFoundError:
        return [], []


def read_outline(tier: Tier, lineage: str, generation: int, num_steps: int) -> list[Record]:
    """Return the begin record, the last `num_steps` steps and each name's last event, in order.

    Like `read_ends`, this reads only the first and the last MiB, and does not verify the chain.
    """
    path = paths.journal(lineage, generation)
    try:
        offset = max(0, tier.size(path) - _BLOCK_BYTES)
        blocks = {at: tier.read(path, at, _BLOCK_BYTES) for at in sorted({0, offset}, reverse=True)}
    except FileNotFoundError:
        return []
    lines = dict(itertools.islice(_lines_of("step", blocks[offset], offset), num_steps))
    lines.update(itertools.islice(_lines_of("begin", blocks[0], 0), 1))
    names = set()
    for at, block in blocks.items():
        for position, raw in _lines_of("event", block, at):
            name = match[1] if (match := _EVENT_NAME.search(raw)) else raw
            if name not in names:
                names.add(name)
                lines[position] = raw
    records = []
    for _, raw in sorted(lines.items()):
        with suppress(*BROKEN_INPUT):
            records.append(_decode_record(_decode_line(raw).record))
    return records


def _lines_of(kind: str, block: bytes, offset: int) -> Iterator[tuple[int, bytes]]:
    """Yield the position and the text of each whole line of one kind, last first.

    This is far cheaper than decoding all lines.
    """
    marker, end = b'"record":{"type":"%s"' % kind.encode(), max(0, block.rfind(b"\n"))
    while (found := block.rfind(marker, 0, end)) >= 0 and (
        end := block.rfind(b"\n", 0, found)
    ) >= 0:
        yield offset + end, block[end + 1 : block.index(b"\n", found)]


def durable_head(tier: Tier, lineage: str, generation: int, nonce: str) -> str:
    """Sync the journal and return its last chain value: `first_chain` if it is empty, "" if it is
    unreadable.

    A killed writer's lines may exist only in the page cache, and the log must not refer to lines
    that a power loss could remove. Reads at most 66 MiB.
    """
    path = paths.journal(lineage, generation)
    try:
        size_bytes = tier.size(path)
        tier.append(path, b"")
        end = _before_zeros(tier, path, size_bytes)
        start = max(0, end - 2 * (MAX_JOURNAL_LINE_BYTES + 1))
        # What follows the last newline is torn.
        lines = tier.read(path, start, end - start).split(b"\n")[:-1]
        if not start and len(lines) < 2:  # the header alone
            return first_chain(generation, nonce)
        return _decode_line(lines[-1]).chain
    except FileNotFoundError:
        return first_chain(generation, nonce)
    except (StoreError, IndexError, *BROKEN_INPUT):
        return ""  # verification reports a journal without a readable line


def clone_journal(tier: Tier, lineage: str, target: str, generation: int, nonce: str) -> None:
    """Copy a journal, if it exists, to the lineage `target`, or finish an interrupted copy.

    Only the header differs.
    """
    source, path = paths.journal(lineage, generation), paths.journal(target, generation)
    try:
        offset = tier.read(source, 0, _BLOCK_BYTES).index(b"\n") + 1
    except (FileNotFoundError, ValueError):
        return
    header, done = _header_line(target, generation, nonce), 0
    with suppress(FileNotFoundError):
        done = tier.size(path)
    tier.append(path, header[done:])
    offset += max(0, done - len(header))
    while block := tier.read(source, offset, _BLOCK_BYTES):
        tier.append(path, block)
        offset += len(block)


def _before_zeros(tier: Tier, path: str, size_bytes: int) -> int:
    """Return the offset of the first zero byte in the range that the last append may have written,
    or the size if there is none.
    """
    for offset in range(
        max(0, size_bytes - _MAX_WAITING_BYTES - 2 * MAX_JOURNAL_LINE_BYTES),
        size_bytes,
        _BLOCK_BYTES,
    ):
        found = tier.read(path, offset, min(_BLOCK_BYTES, size_bytes - offset)).find(b"\0")
        if found >= 0:
            return offset + found
    return size_bytes


def _header_line(lineage: str, generation: int, nonce: str) -> bytes:
    checksum = _header_checksum(_FORMAT, _FORMAT, lineage, generation, nonce)
    header = _Header(
        magic=_MAGIC,
        format=_FORMAT,
        min_reader=_FORMAT,
        lineage=lineage,
        generation=generation,
        nonce=nonce,
        checksum=checksum,
    )
    return msgspec.json.encode(header) + b"\n"


def _header_checksum(
    number: int, min_reader: int, lineage: str, generation: int, nonce: str
) -> str:
    return text_digest(_MAGIC, str(number), str(min_reader), lineage, str(generation), nonce)


def _check_header(raw: bytes, path: str, lineage: str, generation: int, nonce: str) -> None:
    try:
        header = msgspec.json.decode(raw, type=_Header)
    except BROKEN_INPUT as e:
        raise Damaged(path, f"the header is not one of a journal ({e})") from e
    check_format(header.format, header.min_reader, path)
    expected = _header_checksum(
        header.format, header.min_reader, header.lineage, header.generation, header.nonce
    )
    if header.magic != _MAGIC or header.checksum != expected:
        raise Damaged(path, "the header does not match its checksum")
    if (header.lineage, header.generation, header.nonce) != (lineage, generation, nonce):
        raise Damaged(
            path,
            f"belongs to generation {header.generation} of {header.lineage!r}, nonce "
            f"{header.nonce[:40]!r}",
        )


def _complete_lines(tier: Tier, path: str, offset: int, number: int) -> Iterator[bytes]:
    """Lines from `offset` on, where line `number` begins."""
    rest = b""
    while True:
        try:
            block = tier.read(path, offset, _BLOCK_BYTES)
        except FileNotFoundError:
            if offset == 0:
                return
            raise Damaged(path, "was deleted while it was being read") from None
        except Permanent as e:
            raise Damaged(path, f"cannot be read ({e})") from e
        offset += len(block)
        *lines, rest = (rest + block).split(b"\n")
        for line in lines:
            if b"\0" in line:
                return
            _check_length(line, number, path)
            yield line
            number += 1
        if not block or b"\0" in rest:
            return
        _check_length(rest, number, path)


def _check_length(line: bytes, number: int, path: str) -> None:
    if len(line) > MAX_JOURNAL_LINE_BYTES:
        raise Damaged(path, f"line {number} is longer than {MAX_JOURNAL_LINE_BYTES} bytes")
