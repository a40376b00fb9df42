"""Estimate the private memory that a process needs to read a whole checkpoint.

`training/session/start_from.py` uses it to limit how many ranks of a host read at once.
"""

from __future__ import annotations

import os
from pathlib import Path

from unbroken.checkpoint.reference import chosen
from unbroken.core.errors import UnbrokenError
from unbroken.store import paths
from unbroken.store.heads import locate
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier

_ASSEMBLED = (".distcp", "_optim_states.pt", "_model_states.pt")
"""The files of DCP and DeepSpeed.

Other foreign files are memory-mapped, so all processes of a host share their pages.
"""


def reader_bytes(source: str) -> int:
    """Return twice the size of the tensors that are assembled in memory, which allows for one more
    copy of them.
    """
    try:
        return 2 * _assembled_bytes(source.removeprefix("file://"))
    except (OSError, ValueError, UnbrokenError):  # reading the source reports this
        return 0


def _assembled_bytes(path: str) -> int:
    directory, lineage, _ = chosen(path) if "@" in os.path.basename(path) else (*locate(path), None)
    if os.path.isfile(os.path.join(directory, paths.RUN)):
        return max(
            (
                commit.size_bytes
                for commit in Repository.open(DiskTier(directory), lineage).visible(lossy=True)
            ),
            default=0,
        )
    sizes = (
        sum(Path(folder, name).stat().st_size for name in names if name.endswith(_ASSEMBLED))
        for folder, _, names in os.walk(path)
    )
    return max(sizes, default=0)
