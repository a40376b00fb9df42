"""Tell the user which variables make the snapshots large."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import torch
import torch.distributed as dist

from unbroken.core.log import logger

LARGE_BYTES = 64_000_000


class LargeVariables:
    """Names each large variable once, on the first rank."""

    def __init__(self) -> None:
        self._reported: set[str] = set()

    def report(self, saved: Iterable[tuple[str, torch.Tensor]]) -> None:
        """Take the tensors of a snapshot with their paths.

        The items of a container count together.
        """
        sizes: Counter[str] = Counter()
        for path, tensor in saved:
            sizes[path.partition("[")[0]] += tensor.nbytes
        new = [
            name
            for name, size in sizes.items()
            if size >= LARGE_BYTES and name not in self._reported
        ]
        self._reported.update(new)
        if new and not (dist.is_initialized() and dist.get_rank()):
            listed = ", ".join(f"{name} ({sizes[name] / 1e6:.0f} MB)" for name in new)
            logger.info(f"snapshots include {listed}, which the training has changed")
