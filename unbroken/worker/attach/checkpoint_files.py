"""Tell a program's own checkpoints from its other files."""

from __future__ import annotations

import contextlib
import importlib
import os

SUFFIXES = (
    ".pt",
    ".pth",
    ".ckpt",
    ".bin",
    ".safetensors",
    ".distcp",
    ".pkl",
    ".pickle",
    ".npz",
    ".keras",
    ".h5",
    ".msgpack",
    ".tar",
)
"""The files that count as checkpoints, besides whatever `torch.save` and safetensors write."""

_HEAD_BYTES = 1 << 16
_COMPRESSORS = {b"\x1f\x8b": "gzip", b"BZ": "bz2", b"\xfd7": "lzma"}
_ZIP = b"PK\x03\x04"


def is_checkpoint(path: str) -> bool:
    """Return True for a file with such a name, or an archive or compressed file that holds one."""
    if not os.path.isfile(path):
        return False
    if path.endswith(SUFFIXES):
        return True
    with contextlib.suppress(Exception):  # each format has its own errors for a torn file
        with open(path, "rb") as file:
            head = file.read(_HEAD_BYTES)
        if head.startswith(_ZIP):
            import zipfile

            with zipfile.ZipFile(path) as archive:
                return any(name.endswith(SUFFIXES) for name in archive.namelist())
        if head[:2] in _COMPRESSORS:
            with importlib.import_module(_COMPRESSORS[head[:2]]).open(path) as file:
                head = file.read(_HEAD_BYTES)
        return _ZIP in head and b"/data.pkl" in head  # as `torch.save` begins
    return False
