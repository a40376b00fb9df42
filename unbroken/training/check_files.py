"""Compare a program's own files between the trials of `unbroken check`.

A trial is one execution of the program: the uninterrupted one, or a resume. Its logs and
checkpoints also hold times, which always differ. So a file is split into items, such as lines. It
differs if an item of the uninterrupted trial is in no resume, and all resumes agree on a new one.
"""

from __future__ import annotations

import os
import re
import zipfile
from collections.abc import Iterable, Mapping

from blake3 import blake3

MAX_TEXT_BYTES = 16 << 20

Contents = Mapping[str, set[str]]
"""By path, the lines of a text, the checksums of an archive's tensors, or one hash."""

_MEASURED = r"time|elapsed|duration|sec|speed|throughput|mem|mfu|flop|(?<![a-z])(?:eta|dt|[fst]ps)"
"""The labels of numbers that differ in each run, such as times and speeds. `_items` drops those."""
_NUMBER = r"\d[\d.,]*(?:e[-+]?\d+)?"
_MEASUREMENTS = re.compile(
    rf"\d+(?:[-:/T_]\d+)*:{_NUMBER}|(?:{_MEASURED})[^\d,|]{{0,20}}{_NUMBER}(?::\d+)*"
    rf"|{_NUMBER} ?(?:\w*/s|[mn]?s|sec|seconds|min|[kmg]i?b)\b",
    re.IGNORECASE,
)


def read_contents(paths: Iterable[str]) -> Contents:
    """Return the files' items. Each file has at least one, so that its absence shows."""
    return {path: _items(path) | {"a file"} for path in paths if os.path.isfile(path)}


def different_files(whole: Contents, *resumed: Contents) -> list[str]:
    """Return the files that all resumes have lost, or have changed in the same way."""
    found = []
    for path, items in whole.items():
        others = [contents.get(path, {"no file"}) for contents in resumed]
        # An original item is in no resume, and all resumes share an item that is new.
        if items.difference(*others) and set.intersection(*others) - items:
            found.append(path)
    return sorted(found)


def _items(path: str) -> set[str]:
    with open(path, "rb") as file:
        head = file.read(MAX_TEXT_BYTES)
    # Pickles are not compared: equal values give other bytes if some of them are one object.
    if head.startswith(b"\x80"):
        return set()
    if head.startswith(b"PK") and zipfile.is_zipfile(path):
        with zipfile.ZipFile(path) as archive:
            members = archive.infolist()
        return {str(one.CRC) for one in members if re.search(r"/data/|\.npy$", one.filename)}
    if b"\0" in head:
        return {blake3().update_mmap(path).hexdigest()}
    lines = head.decode(errors="replace").splitlines()
    if path.endswith(".csv") and lines:
        names = lines[0].split(",")
        lines = [",".join(map("{}={}".format, names, line.split(","))) for line in lines]
    return {_MEASUREMENTS.sub("", line) for line in lines if "unbroken" not in line}
