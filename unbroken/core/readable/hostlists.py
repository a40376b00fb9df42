"""Expand lists of nodes as Slurm, pdsh and shells write them."""

from __future__ import annotations

import itertools
import math
import re

MAX_HOSTS = 1 << 17
MAX_NAME_CHARS = 255
_GROUP = re.compile(r"\[([^][]*)\]|\{([^{}]*)\}")
_ENTRY = re.compile(r"(?:\[[^][]*\]|\{[^{}]*\}|[^\s,;])+")
_HOW = "write one name, or a list such as gpu-[001-016,020]"


def expand_hosts(text: str) -> list[str]:
    """Return the names in a list such as "gpu-[01-04,07],rack[1-2]-n{1..8}", in its order.

    Raises:
        ValueError: The list is malformed, or has more than `MAX_HOSTS` names.
    """
    return _expand_all(_ENTRY.findall(text))


def hosts_in_cell(text: str) -> list[str]:
    """Like `expand_hosts`, for a table's cell, which may also hold one name in any form."""
    entries = _ENTRY.findall(text)
    # Spaces separate names only if each word has a letter and a digit, as in "gpu1 gpu2".
    are_names = all(re.search(r"[^\W\d]", entry) and re.search(r"\d", entry) for entry in entries)
    if not are_names and not _GROUP.search(text):  # "Node 7" and "1,024" are one name each
        entries = re.split(r"(?<=[^\W\d]) *[,;] *", text)
    return list(dict.fromkeys(_expand_all(entries)))


def _expand_all(entries: list[str]) -> list[str]:
    names: list[str] = []
    for entry in entries:
        names += _expand(entry, MAX_HOSTS - len(names))
        if len(names) > MAX_HOSTS:
            raise ValueError(f"the limit is {MAX_HOSTS:,} nodes in a list")
    return names


def _expand(entry: str, at_most: int) -> list[str]:
    if re.search(r"[][{}*]|\.\.|^all$", _GROUP.sub("0", entry), re.IGNORECASE):
        raise ValueError(_HOW)
    if len(_GROUP.sub("0", entry)) > MAX_NAME_CHARS:
        raise ValueError(f"the limit is {MAX_NAME_CHARS} characters in a node's name")
    parts = re.split(r"[][{}]", entry)  # literal text and groups alternate
    choices: list[list[str]] = []
    for index, part in enumerate(parts):
        choices.append(_numbers(part) if index % 2 else [part])
        if len(choices[-1]) > 1 and math.prod(map(len, choices)) > at_most:
            raise ValueError(f"the limit is {MAX_HOSTS:,} nodes in a list")
    return ["".join(pieces) for pieces in itertools.product(*choices)]


def _numbers(group: str) -> list[str]:
    numbers: list[str] = []
    for span in group.split(","):
        match = re.fullmatch(r" *([0-9]{1,12})(?:(?:-|\.\.)([0-9]{1,12}))? *", span)
        if match is None:
            raise ValueError(_HOW)
        first, last = int(match[1]), int(match[2] or match[1])
        if not 0 <= last - first < MAX_HOSTS - len(numbers):
            raise ValueError(f"a range must rise, and the limit is {MAX_HOSTS:,} nodes in a list")
        numbers += [str(number).zfill(len(match[1])) for number in range(first, last + 1)]
    return numbers
