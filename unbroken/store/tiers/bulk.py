"""Delete many objects: in bulk if the tier can, and otherwise in several threads."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any

from unbroken.core.errors import StoreError
from unbroken.core.ports import Tier
from unbroken.store.pipeline import side_by_side
from unbroken.store.tiers.traits import traits_of

BULK_OBJECTS = 1000
"""The most that S3 deletes in one request."""

THREADS = 16
"""The number of deleting threads. Up to this many requests are sent one after another instead."""

BATCHES_PER_JOB = 64
"""The most requests in one thread's job. Handing a job over costs more CPU than deleting a file."""


def delete_all(
    tier: Tier, paths: Sequence[str], is_cancelled: Callable[[], bool] = lambda: False
) -> Iterator[str]:
    """Delete objects in any order, and yield those that are known to be gone.

    A failure is not raised: the caller tries again later.
    """
    size = BULK_OBJECTS if traits_of(tier).bulk_deletes else 1
    bulk: Any = tier

    def delete(batch: Sequence[str]) -> Sequence[str]:
        if is_cancelled():
            return ()
        with suppress(StoreError):
            if size > 1:
                bulk.delete_many(batch)
            else:
                tier.delete(batch[0])
            return batch
        return ()

    def delete_each(job: Sequence[Sequence[str]]) -> list[str]:
        return [path for batch in job for path in delete(batch)]

    batches = [paths[at : at + size] for at in range(0, len(paths), size)]
    per_job = min(BATCHES_PER_JOB, 1 + len(batches) // (4 * THREADS))
    jobs = (batches[at : at + per_job] for at in range(0, len(batches), per_job))
    num_threads = THREADS if len(batches) > THREADS else 1
    for gone in side_by_side(jobs, delete_each, num_threads):
        yield from gone
