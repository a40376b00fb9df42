"""Repeat what a stream has drawn from the global random generators, which the model uses too.

A shuffle buffer calls `torch.randint` in each fetch, and dropout draws between the fetches. A
restart reads the stream again without the model. The buffer would then get other numbers, hold
other samples, and train on some of them twice. So each *turn* of the stream, such as one fetch,
has to begin with the generators that it had the first time.

A generator's state has 2.5 KB, which is too much to keep for each turn. The CPU generators of
Python, NumPy and torch are all Mersenne Twisters, however, so it is enough to know the *gap*: how
many 32-bit words other code has drawn since the stream's last turn. A gap of 0 is not stored, and a
gap that repeats is stored once:

    turn 0          the whole state
    turns 1 to 499  skip 2 words before each
"""

from __future__ import annotations

import random
import struct
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch

from unbroken.state.rng import NumpyReader

MAX_GAP = 1 << 14
"""After more words, or after a new seed, the whole state is stored."""

MAX_BYTES = 2 << 20
"""A longer log is dropped. A restart then compares the stream, and stops if it differs."""

_KEY_WORDS = 624
_KEY_BYTES = 4 * _KEY_WORDS
_POSITION = struct.Struct("<I")
_RUN = struct.Struct("<QIIIHH")
"""First turn, turns between two repeats, repeats, gap, and the lengths of `words` and `rest`."""

_TORCH_HEAD = struct.Struct("<8siiQ")
"""The seed, the words that are left plus 1, whether it is seeded, and the position."""

_scratch = random.Random()


class _State(NamedTuple):
    """A twister's key and position, and all else, such as the second of two normal numbers."""

    words: bytes
    rest: bytes


class _Entry(NamedTuple):
    """How a turn's state follows from the state after the last turn that has drawn.

    Empty `words` or `rest` mean that the earlier ones, moved on by `gap`, still hold.
    """

    gap: int
    words: bytes
    rest: bytes


class _Generator(NamedTuple):
    """`read` is quick, and its results can be compared. `split` converts one of them."""

    read: Callable[[], Any]
    split: Callable[[Any], _State]
    write: Callable[[_State], None]


class _Track:
    """The log of one generator.

    `runs` holds packed `_RUN` records, each for one entry that repeats at regular turns. It is None
    once it has exceeded `MAX_BYTES`.
    """

    def __init__(self, generator: _Generator, saved: bytes | None) -> None:
        self.runs = None if saved is None else bytearray(saved)
        self._generator = generator
        self._last_run: tuple[int, _Entry] | None = None
        """The offset of the newest run, and its entry."""
        self._before: Any = None
        self._given: Any = None
        self._after: Any = None
        """The generator after the last turn that has drawn, or None if that is unknown."""
        self._saved = _entries(saved or b"")
        self._next_saved = next(self._saved, None)

    def begin(self, *, is_first: bool) -> None:
        self._before = self._generator.read()
        if is_first:  # a replay may have left out turns
            self._after = None

    def end(self, turn: int) -> None:
        """Log the turn if it has drawn, and other code has drawn since the last such turn."""
        if self.runs is None or (after := self._generator.read()) == self._before:
            return
        if self._before != self._after:
            self._append(self.runs, turn, self._entry())
        self._after = after

    def begin_again(self, turn: int) -> None:
        """Give the generator the state with which this turn began the first time."""
        generator = self._generator
        self._before = generator.read()
        state = None if self._after is None else generator.split(self._after)
        while self._next_saved is not None and self._next_saved[0] <= turn:
            number, entry = self._next_saved
            self._next_saved = next(self._saved, None)
            if number == turn:
                state = _followed(state, entry)
        if state is not None:
            generator.write(state)
        self._given = generator.read()

    def end_again(self) -> None:
        after = self._generator.read()
        if after != self._given:
            self._after = after
        elif after != self._before:  # the turn has drawn nothing, so it must leave no trace
            self._generator.write(self._generator.split(self._before))

    def _entry(self) -> _Entry:
        now = self._generator.split(self._before)
        if self._after is None:
            return _Entry(0, *now)
        last = self._generator.split(self._after)
        rest = b"" if now.rest == last.rest else now.rest
        gap = _gap(last.words, now.words, self._last_run[1].gap if self._last_run else 0)
        return _Entry(0, now.words, rest) if gap is None else _Entry(gap, b"", rest)

    def _append(self, runs: bytearray, turn: int, entry: _Entry) -> None:
        if self._last_run is not None and self._last_run[1] == entry:
            offset = self._last_run[0]
            first, stride, repeats, *others = _RUN.unpack_from(runs, offset)
            stride = stride or turn - first
            if turn == first + stride * repeats:
                _RUN.pack_into(runs, offset, first, stride, repeats + 1, *others)
                return
        self._last_run = len(runs), entry
        runs += _RUN.pack(turn, 0, 1, entry.gap, len(entry.words), len(entry.rest))
        runs += entry.words + entry.rest
        if len(runs) > MAX_BYTES:
            self.runs = None


class DrawLog:
    """The host's global generators at the start of each turn of one iterator.

    Call `begin` and `end` around each turn, and number the turns upwards from 0. The turns that
    `saved` covers get the generators that they had the first time. Later ones are recorded.

    Args:
        saved: What `state` has returned, or None for a new iterator.
    """

    def __init__(self, saved: Mapping[str, Any] | None = None) -> None:
        saved = saved or {}
        self._num_saved = self._num_turns = saved.get("turns", 0)
        self._turn = 0
        self._tracks = {
            name: _Track(generator, saved.get(name, b"")) for name, generator in _generators()
        }

    def state(self) -> dict[str, Any]:
        """Return plain data for a snapshot. It is empty if no turn has drawn."""
        tracks = {
            name: None if track.runs is None else bytes(track.runs)
            for name, track in self._tracks.items()
            if track.runs is None or track.runs
        }
        return {**tracks, "turns": self._num_turns} if tracks else {}

    def begin(self, turn: int) -> None:
        """Call before a turn."""
        self._turn = turn
        for track in self._tracks.values():
            if turn >= self._num_saved:
                track.begin(is_first=turn == self._num_saved)
            elif track.runs:
                track.begin_again(turn)

    def end(self) -> None:
        """Call after the turn, also if it has raised an error."""
        self._num_turns = max(self._num_turns, self._turn + 1)
        for track in self._tracks.values():
            if self._turn >= self._num_saved:
                track.end(self._turn)
            elif track.runs:
                track.end_again()


def _entries(runs: bytes) -> Iterator[tuple[int, _Entry]]:
    """Yield each entry of a stored track, with its turn."""
    offset = 0
    while offset < len(runs):
        first, stride, repeats, gap, num_words, num_rest = _RUN.unpack_from(runs, offset)
        start = offset + _RUN.size
        offset = start + num_words + num_rest
        entry = _Entry(gap, runs[start : start + num_words], runs[start + num_words : offset])
        yield from ((first + stride * number, entry) for number in range(repeats))


def _followed(last: _State | None, entry: _Entry) -> _State | None:
    """Return the state that an entry describes, or None if that needs an unknown `last`."""
    if last is None:
        return _State(entry.words, entry.rest) if entry.words and entry.rest else None
    _draw(entry.words or last.words, entry.gap)
    return _State(_split_python(_scratch.getstate()).words, entry.rest or last.rest)


def _gap(earlier: bytes, later: bytes, guess: int) -> int | None:
    """Return how many words lead from one state to the other, or None if they are too far apart.

    It looks for the next 4 words of `later` in the output of `earlier`. A gap often repeats, so the
    first search goes only as far as `guess`, the previous gap.
    """
    coming = _draw(later, 4)
    for most in (guess, MAX_GAP):
        if (offset := _draw(earlier, most + 4).find(coming)) >= 0:
            return offset // 4
    return None


def _draw(words: bytes, count: int) -> bytes:
    """Return the next words of a twister with this state, and leave `_scratch` after them."""
    _scratch.setstate((random.Random.VERSION, _numbers(words), None))
    return _scratch.randbytes(4 * count)


def _numbers(words: bytes) -> tuple[int, ...]:
    return struct.unpack(f"<{_KEY_WORDS + 1}I", words)


# -- the three generators --------------------------------------------------------------------------


def _generators() -> Iterator[tuple[str, _Generator]]:
    reader = NumpyReader()

    def read_numpy() -> tuple[Any, ...]:
        _, key, *numbers = reader.read()
        return key.tobytes(), *numbers

    yield "python", _Generator(random.getstate, _split_python, _write_python)
    yield "numpy", _Generator(read_numpy, _split_numpy, _write_numpy)
    yield "torch", _Generator(_read_torch, _split_torch, _write_torch)


def _split_python(raw: Any) -> _State:
    _, words, gauss = raw
    rest = struct.pack("<?d", gauss is None, gauss or 0)
    return _State(struct.pack(f"<{len(words)}I", *words), rest)


def _write_python(state: _State) -> None:
    is_none, gauss = struct.unpack("<?d", state.rest)
    random.setstate((random.Random.VERSION, _numbers(state.words), None if is_none else gauss))


def _split_numpy(raw: Any) -> _State:
    key, position, *gauss = raw
    return _State(key + _POSITION.pack(position), struct.pack("<?d", *gauss))


def _write_numpy(state: _State) -> None:
    words = np.frombuffer(state.words, np.uint32)
    has_gauss, gauss = struct.unpack("<?d", state.rest)
    NumpyReader.write(("MT19937", words[:-1], int(words[-1]), has_gauss, gauss))


def _read_torch() -> bytes:
    return torch.default_generator.get_state().numpy().tobytes()


def _split_torch(raw: bytes) -> _State:
    """Torch's key has 64 bits for each word."""
    seed, left, _, _ = _TORCH_HEAD.unpack_from(raw)
    key = np.frombuffer(raw, np.uint64, _KEY_WORDS, _TORCH_HEAD.size)
    words = key.astype(np.uint32).tobytes() + _POSITION.pack(_KEY_WORDS + 1 - left)
    return _State(words, seed + raw[_TORCH_HEAD.size + key.nbytes :])


def _write_torch(state: _State) -> None:
    (position,) = _POSITION.unpack_from(state.words, _KEY_BYTES)
    head = _TORCH_HEAD.pack(state.rest[:8], _KEY_WORDS + 1 - position, 1, position)
    key = np.frombuffer(state.words, np.uint32, _KEY_WORDS).astype(np.uint64)
    raw = bytearray(head + key.tobytes() + state.rest[8:])
    torch.default_generator.set_state(torch.frombuffer(raw, dtype=torch.uint8))
