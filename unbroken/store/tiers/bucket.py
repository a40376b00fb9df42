"""Send the requests of an `ObjectTier` through obstore, with timeouts and translated errors.

Reads and uploads in parts use obstore's retries. A conditional put does not, because a repeated one
cannot tell its own success from another writer's. Instead each object gets a *mark* in its
metadata, by which a writer recognises its own put after a lost response.

Some S3 servers, such as Alibaba OSS, reject `If-None-Match` and bulk deletes. The first such answer
selects a client that does without.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import obstore

from unbroken.compat.python import finished
from unbroken.core.errors import Permanent, StoreError
from unbroken.core.ports import Buffer, Clock, SystemClock, SystemNonces
from unbroken.store.pipeline import ONE_S, Workers
from unbroken.store.tiers.credentials import BucketLocation, Credentials, place_of
from unbroken.store.tiers.responses import ANSWERS, ARCHIVED, explained, has_code, is_conflict
from unbroken.store.tiers.retry import retried
from unbroken.store.tiers.uplink import Uplink

T = TypeVar("T")

PART_BYTES = 8 << 20
"""Size of one part of a multipart upload."""

IN_FLIGHT = 4
"""Concurrent parts of a multipart upload. Memory holds these and one more that is being filled."""

UPLOAD_TIMEOUT_S = 30.0
"""The minimum timeout for one part of an upload."""

_MARK = "unbrokenwriter"
"""The metadata key that identifies an object's writer. Azure allows only letters."""

_FORBID_OVERWRITE = {"x-oss-forbid-overwrite": "true"}
"""Alibaba's condition for a put.

Other servers, and OSS buckets with versioning, ignore it. `probe` finds that out.
"""


class Bucket:
    """Objects by key, under the prefix of the URL.

    Errors: FileNotFoundError, FileExistsError, Permanent with a remedy, Transient.
    """

    def __init__(
        self,
        url: str,
        *,
        endpoint: str | None = None,
        credentials: Credentials | None = None,
        timeout_s: float = 15.0,
        clock: Clock | None = None,
    ) -> None:
        self.place: BucketLocation = place_of(url, endpoint, credentials)
        self._clock = clock or SystemClock()
        self._timeout_s = timeout_s
        # An attempt starts within two thirds of the timeout, and lasts at most one third.
        third = timeout_s / 3
        self._clients: dict[tuple[float, float, str], Any] = {}
        # `_asking` retries a failed request, and `_once` does not.
        self._asking = self._opened(third, 2 * third)
        self._once = self._opened(third, 0)
        self._uplink = Uplink(self._clock)
        self._has_if_none_match = True
        self._deleting = self._asking
        self.has_marks = self.place.scheme != "file"

    def __repr__(self) -> str:
        return f"Bucket({self.place.url!r})"

    def put_new(self, path: str, data: bytes, mark: str) -> None:
        """Put if absent, or raise FileExistsError.

        After a lost response, check whether the put succeeded.

        `mark` identifies the writer and must be unique.
        """
        is_unsure = False

        def attempt() -> None:
            nonlocal is_unsure
            # Look first: a server can refuse a repeated put before it reads the body, which resets
            # the connection.
            with suppress(FileNotFoundError):
                if is_unsure and self.has_marks and self._mark_of(path, retry=False) == mark:
                    return
            try:
                self._put_once(path, data, mark)
            except StoreError as error:
                is_unsure |= not is_conflict(error)
                if not is_conflict(error) or self.size_if_there(path) is None:
                    raise
                if not (is_unsure and self.is_ours(path, data, mark)):
                    raise FileExistsError(errno.EEXIST, "already there", path) from error.__cause__

        retried(attempt, self._timeout_s * 2 / 3, self._clock, SystemNonces())

    def put(self, path: str, data: bytes, mark: str) -> None:
        """Write an object in one request, replacing any existing one."""
        self._put(path, data, mark, "overwrite", retry_s=self._timeout_s * 2 / 3)

    def upload(self, path: str, parts: Iterable[Buffer], mark: str) -> int:
        """Upload a large object, replacing any existing one, and return its size.

        If `parts` raises, nothing is stored.
        """
        with Workers(1, "upload") as reader:
            return self._upload(path, _Feed(parts, reader), mark)

    def _upload(self, path: str, feed: _Feed, mark: str) -> int:
        least_s = max(self._timeout_s, UPLOAD_TIMEOUT_S)
        # The parts in flight share the link, so each takes as long as all of them.
        client = self._opened(
            self._uplink.limit_s(IN_FLIGHT * PART_BYTES, least_s), self._timeout_s
        )
        try:
            with self._uplink.measuring(lambda: feed.num_bytes):
                self._call(
                    path,
                    lambda: obstore.put(
                        client,
                        path,
                        feed,
                        use_multipart=True,
                        chunk_size=PART_BYTES,
                        max_concurrency=IN_FLIGHT,
                        attributes=self._attributes(mark),
                    ),
                )
        except StoreError:
            if feed.error is None and feed.is_at_end and self.has_marks:
                with suppress(FileNotFoundError):
                    if self._mark_of(path) == mark:
                        return feed.num_bytes  # only the answer to the last request was lost
            if feed.error is None:
                raise
        if feed.error is not None:
            raise feed.error
        return feed.num_bytes

    def is_ours(self, path: str, data: bytes, mark: str) -> bool:
        """Return True if the object was written with this mark.

        If the store keeps no metadata, compare the contents.
        """
        found = self._mark_of(path)
        return self.read(path, 0, None)[0] == data if found is None else found == mark

    def is_archived(self, path: str) -> bool:
        """Return True if an object exists, but must be restored before it can be read."""
        try:
            self.read(path, 0, 1)
        except FileNotFoundError:
            return False
        except Permanent as error:
            if has_code(error, *ARCHIVED):
                return True
            raise
        return False

    def read(self, path: str, offset: int, length: int | None) -> tuple[bytes, int]:
        """Return up to `length` bytes from `offset`, and the object's size.

        Costs one request, or two beyond the end.
        """
        options: Any = None
        if length is not None:
            options = {"range": (offset, offset + length)}
        elif offset:
            options = {"range": {"offset": offset}}
        try:
            return self._call(
                path, lambda: _content(obstore.get(self._asking, path, options=options))
            )
        except StoreError as error:
            if options is None or "range" not in str(error).lower():
                raise
            size = self.size(path)
            if offset < size:
                raise
            return b"", size  # stores call a range beyond the end an error, each in its own words

    def size(self, path: str) -> int:
        """Bytes of an object."""
        return int(self._call(path, lambda: obstore.head(self._asking, path))["size"])

    def size_if_there(self, path: str) -> int | None:
        """Bytes of an object, None when there is none."""
        try:
            return self.size(path)
        except FileNotFoundError:
            return None

    def list(self, prefix: str, after: str | None = None) -> Iterator[tuple[str, int]]:
        """Path and size of every object below a folder, page by page, in no order.

        With `after`, the server begins behind that path.
        """
        pages = self._call(
            prefix, lambda: iter(obstore.list(self._asking, prefix or None, offset=after))
        )
        while True:
            page = self._call(prefix, lambda: next(pages, None))
            if page is None:
                return
            yield from ((str(entry["path"]), int(entry["size"])) for entry in page)

    def folders(self, prefix: str) -> set[str]:
        """Names of the folders directly below a folder."""
        found = self._call(
            prefix, lambda: obstore.list_with_delimiter(self._asking, prefix or None)
        )
        return {str(path).rpartition("/")[2] for path in found["common_prefixes"]}

    def delete(self, path: str) -> None:
        """Delete an object. A missing one is ignored."""
        with suppress(FileNotFoundError):
            self._delete([path])

    def delete_many(self, paths: Sequence[str]) -> None:
        """Delete objects in bulk, or several at a time where the store has no such request.

        Missing ones are ignored.
        """
        try:
            self._delete(paths)
        except FileNotFoundError:  # GCS and Azure stop at a missing one
            for path in paths:
                self.delete(path)

    def _delete(self, paths: Sequence[str]) -> None:
        client = self._deleting
        try:
            self._call(paths[0], lambda: obstore.delete(client, paths))
        except Permanent as error:
            # obstore sends even a single delete as a bulk request
            if (
                client is not self._asking
                or self.place.scheme != "s3"
                or not has_code(error, "400", "405", "501")
            ):
                raise
            third = self._timeout_s / 3
            self._deleting = self._opened(third, 2 * third, disable_bulk_delete=True)
            self._delete(paths)

    def _put_once(self, path: str, data: bytes, mark: str) -> None:
        if self._has_if_none_match:
            try:
                self._put(path, data, mark, "create")
                return
            except Permanent as error:
                # No other refusal may drop the condition: the put could then overwrite another
                # writer's log entry (I16).
                if self.place.scheme != "s3" or not has_code(error, "NotImplemented"):
                    raise
            self._has_if_none_match = False
        self._put(path, data, mark, "overwrite", headers=_FORBID_OVERWRITE)

    def _put(
        self, path: str, data: bytes, mark: str, mode: Any, retry_s: float = 0, **settings: Any
    ) -> None:
        limit_s = self._uplink.limit_s(len(data), self._timeout_s / 3)
        client, attributes = self._opened(limit_s, retry_s, **settings), self._attributes(mark)
        with self._uplink.measuring(lambda: len(data)):
            self._call(
                path,
                lambda: obstore.put(
                    client, path, data, mode=mode, use_multipart=False, attributes=attributes
                ),
            )

    def _mark_of(self, path: str, *, retry: bool = True) -> str | None:
        found = self._call(
            path,
            lambda: (
                obstore.get(
                    self._asking if retry else self._once, path, options={"head": True}
                ).attributes
            ),
        )
        return next(
            (str(value) for name, value in found.items() if str(name).lower() == _MARK), None
        )

    def _attributes(self, mark: str) -> Any:
        return {_MARK: mark} if self.has_marks else None

    def _opened(self, timeout_s: float, retry_s: float, **settings: Any) -> Any:
        """Return the client with these settings. obstore has no timeout for a single request."""
        key = (timeout_s, retry_s, repr(settings))
        if key not in self._clients:
            self._clients[key] = self._call(
                "", lambda: self.place.opened(timeout_s=timeout_s, retry_s=retry_s, **settings)
            )
        return self._clients[key]

    def _call(self, path: str, act: Callable[[], T]) -> T:
        try:
            return act()
        except ANSWERS as error:
            failure = explained(
                path,
                error,
                self.place.secrets,
                self.place.scheme,
                can_refresh=self.place.credentials is not None,
            )
        # Raise outside the handler, so that obstore's error, which may hold a secret, does not
        # become the new error's context.
        raise failure


class _Feed:
    """Splits an upload into request-sized blocks, so that only those in flight are in memory.

    Records any error from the source.

    The source `parts` runs in the thread of `reader`. It may read another bucket, which obstore
    forbids in the thread that asks for the blocks.
    """

    def __init__(self, parts: Iterable[Buffer], reader: Workers) -> None:
        self._reader = reader
        self.num_bytes = 0
        self.is_at_end = False
        self.error: BaseException | None = None
        self._pieces = self._cut(parts)

    def __iter__(self) -> Iterator[memoryview]:
        return self

    def __next__(self) -> memoryview:
        try:
            piece = finished(self._reader.submit(lambda: next(self._pieces, None)), ONE_S).result()
        except BaseException as error:
            # Keep the original error, because obstore may turn it into another type.
            self.error = error
            raise
        if piece is None:
            self.is_at_end = True
            raise StopIteration
        self.num_bytes += len(piece)
        return piece

    @staticmethod
    def _cut(parts: Iterable[Buffer]) -> Iterator[memoryview]:
        for part in parts:
            view = memoryview(part).cast("B")
            yield from (
                view[start : start + PART_BYTES] for start in range(0, len(view), PART_BYTES)
            )


def _content(result: Any) -> tuple[bytes, int]:
    return bytes(result.bytes()), int(result.meta["size"])
