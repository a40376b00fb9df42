"""Deliver a loader's exception in the place of its batch, so that the loop can skip that batch and
go on.

Frameworks fetch ahead inside generators. An exception would end such a generator, and would be
raised one step before the step that the failed batch belongs to.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn

from torch._utils import ExceptionWrapper
from torch.utils.data import get_worker_info
from torch.utils.data._utils import fetch as fetching

from unbroken.patching import table as declared
from unbroken.patching.patch import Patch


class FailedBatch:
    """Stands for a batch whose samples could not be loaded.

    Indexing it raises the loader's error.
    """

    def __init__(self, error: Exception | ExceptionWrapper, indices: Any) -> None:
        self._error = error
        self.indices = indices

    def __getitem__(self, _: Any) -> NoReturn:
        self.reraise()

    def reraise(self) -> NoReturn:
        """Raise the error as the loader would have."""
        if isinstance(self._error, ExceptionWrapper):
            self._error.reraise()  # type: ignore[no-untyped-call]
        assert isinstance(self._error, Exception)
        raise self._error


def loaded(batch: Any) -> Any:
    """Return the batch, or raise the error that it stands for."""
    if isinstance(batch, FailedBatch):
        batch.reraise()
    return batch


def tolerant_iterator(loader: Any) -> Any:
    """Return an iterator over a DataLoader without workers that yields a `FailedBatch` instead of
    raising.
    """
    iterator = type(loader)._get_iterator(loader)
    fetch: Callable[[Any], Any] = iterator._dataset_fetcher.fetch

    def tolerant(indices: Any) -> Any:
        try:
            return fetch(indices)
        except Exception as error:  # noqa: BLE001  (raised when the batch is used)
            return FailedBatch(error, indices)

    Patch(declared.FAILED_FETCHES, iterator._dataset_fetcher, fetch=tolerant)
    return iterator


def tolerate_in_worker() -> None:
    """Make this worker of a DataLoader pass a `FailedBatch` to its `collate_fn` instead
    of raising.
    """
    fetch, info = fetching._MapDatasetFetcher.fetch, get_worker_info()
    assert info is not None

    def tolerant(fetcher: Any, indices: Any) -> Any:
        try:
            return fetch(fetcher, indices)  # type: ignore[no-untyped-call]
        except Exception:  # noqa: BLE001  (raised when the batch is used)
            return fetcher.collate_fn(
                FailedBatch(
                    ExceptionWrapper(where=f"in DataLoader worker process {info.id}"),  # type: ignore[no-untyped-call]
                    indices,
                )
            )

    Patch(declared.FAILED_FETCHES, fetching._MapDatasetFetcher, fetch=tolerant)
