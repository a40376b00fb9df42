"""A tier in an object store, using obstore: s3://, gs:// and az://, and file:// and memory:// for
tests.

Put-if-absent uses the store's conditional put for objects up to CONDITIONAL_BYTES. Larger objects
are streamed after an existence check, which does not exclude a concurrent writer. Only packs and
manifests are that large, and their names are never reused.

Object stores cannot append. `append` creates an empty object at `path` and numbered parts, each put
if absent, in the sibling folder `.parts-<name>`, because some servers forbid objects below `path`.
`list`, `size` and `read` present them as one object.

Azure cannot overwrite a blob that a lifecycle rule has archived, and that blob may be the only copy
of a milestone. `overwrite` therefore stores the new bytes in the folder `.replacing` before it
deletes the blob. If it is interrupted, `sweep` finishes the replacement.
"""

from __future__ import annotations

import builtins
import itertools
import threading
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from unbroken.core.codec.digest import text_digest
from unbroken.core.errors import MissingExtra, Permanent, StoreError, Transient
from unbroken.core.ports import Buffer, Clock, Nonces, SystemNonces, failpoint
from unbroken.store.paths import is_inside
from unbroken.store.tiers.traits import Traits

try:
    from unbroken.store.tiers.bucket import Bucket
    from unbroken.store.tiers.credentials import Credentials
except ModuleNotFoundError as error:
    if (package := str(error.name).partition(".")[0]) not in ("obstore", "tenacity"):
        raise
    raise MissingExtra(package, "object") from error

CONDITIONAL_BYTES = 16 << 20
"""Objects up to this size, which include all log entries, are buffered and written in one
conditional request.
"""

_MAX_KEY_BYTES = 1024
_PARTS = ".parts-"
_PART_DIGITS = 8
_REPLACING = ".replacing"
_READERS = 8


class ObjectTier:
    """The objects in a bucket, under the URL's path.

    Credentials come from `credentials`, the environment (such as AWS_*), the AWS profile or the
    instance's role, in this order. Plain HTTP is used only if `endpoint` or AWS_ENDPOINT_URL says
    so. An invalid URL raises ValueError. A call without an answer raises Transient after about
    `timeout_s`. An upload also gets the time that its bytes need: see `Uplink`.

    Requests: read 1; create 1, or 3 and one per 8 MiB; append 3; read and size of an appended
    object 2, and one for each part read; list and delete_many one per 1,000 objects; delete 2.
    Memory: CONDITIONAL_BYTES and 5 parts of 8 MiB for each `create`.

    Once a process has used an ObjectTier, its forked children must not use or create one.
    """

    def __init__(
        self,
        url: str,
        *,
        endpoint: str | None = None,
        credentials: Credentials | None = None,
        timeout_s: float = 15.0,
        nonces: Nonces | None = None,
        clock: Clock | None = None,
    ) -> None:
        self.url = url.rstrip("/")
        self.traits = Traits(
            listed_sizes=True,
            lists_after=True,
            bulk_deletes=True,
            overwrites=True,
            reads_at_once=_READERS,
        )
        self._bucket = Bucket(
            url, endpoint=endpoint, credentials=credentials, timeout_s=timeout_s, clock=clock
        )
        self._nonces = nonces or SystemNonces()
        self._writer = self._nonces.nonce()
        self._appending = threading.Lock()
        self._sizes: dict[str, tuple[int, ...]] = {}

    def __repr__(self) -> str:
        return f"ObjectTier({self.url!r})"

    def create(self, path: str, parts: Iterable[Buffer]) -> int:
        self._check(path)
        coming = iter(parts)
        first, num_bytes = _up_to(coming, CONDITIONAL_BYTES)
        failpoint("store.create.before_put")
        mark = self._nonces.nonce()
        if num_bytes <= CONDITIONAL_BYTES:
            self._bucket.put_new(path, b"".join(first), mark)
        else:
            if self._bucket.size_if_there(path) is not None:
                raise FileExistsError(path)
            num_bytes = self._bucket.upload(path, itertools.chain(_drained(first), coming), mark)
        failpoint("store.create.after_put")
        return num_bytes

    def overwrite(self, path: str, parts: Iterable[Buffer]) -> int:
        """Replace an object that `create` has made. Readers see the old one or the new one."""
        self._check(path)
        if self._bucket.place.scheme != "az" or not self._bucket.is_archived(path):
            return self._write(path, parts)
        size = self._write(f"{_REPLACING}/{path}", parts)
        self._finish_replacing(path, size)
        return size

    def append(self, path: str, data: Buffer) -> None:
        """Append `data`, atomically up to CONDITIONAL_BYTES.

        Raises Permanent if `create` made the object with content, or if another writer has appended
        meanwhile. Its data is not overwritten.
        """
        self._check(path)
        view = memoryview(data).cast("B")
        with self._appending:
            self._make_appendable(path)
            sizes = self._part_sizes(path)
            failpoint("store.append.before_put")
            try:
                for start in range(0, len(view), CONDITIONAL_BYTES):
                    block = bytes(view[start : start + CONDITIONAL_BYTES])
                    self._put_part(path, len(sizes), block)
                    sizes = (*sizes, len(block))
            except BaseException as error:
                # Try to remove the parts written so far, so that the append leaves all or nothing.
                self._sizes.pop(path, None)
                # After a Permanent error, another writer's part may follow ours. Removing ours
                # would then leave a gap, which makes the object unreadable.
                if not isinstance(error, Permanent):
                    self._take_back(path, sizes, start)
                raise
            self._sizes[path] = sizes

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        self._check(path)
        if length is not None and length <= 0:
            self._bucket.size(path)
            return b""
        data, size = self._bucket.read(path, offset, length)
        return data if size else self._read_parts(path, offset, length)

    def size(self, path: str) -> int:
        self._check(path)
        return self._bucket.size(path) or sum(self._part_sizes(path))

    def sweep(self) -> list[str]:
        """Finish interrupted replacements, and return the paths of their temporary objects.

        obstore cannot list aborted uploads. A lifecycle rule removes those; see docs/storage.md.
        """
        finished = []
        if self._bucket.place.scheme == "az":
            for temporary, size in self.sizes(_REPLACING).items():
                if not self._bucket.is_archived(temporary):
                    self._finish_replacing(temporary.removeprefix(f"{_REPLACING}/"), size)
                    finished.append(temporary)
        return finished

    def list(self, prefix: str) -> list[str]:
        return sorted(self.sizes(prefix))

    def list_after(self, prefix: str, after: str) -> builtins.list[str]:
        """Like `list`, but the server begins behind the path `after`."""
        self._check(prefix)
        found = (path for path, _ in self._bucket.list(prefix, after))
        return sorted(path for path in found if path > after and not _is_part(path))

    def sizes(self, prefix: str) -> dict[str, int]:
        """Return the size of each object under a folder, by path. An appended object has size 0."""
        if prefix:
            self._check(prefix)
        return {
            path: size
            for path, size in self._bucket.list(prefix)
            if is_inside(path) and not _is_part(path)
        }

    def folders(self, prefix: str) -> builtins.list[str]:
        if prefix:
            self._check(prefix)
        return sorted(
            name for name in self._bucket.folders(prefix) if is_inside(name) and not _is_part(name)
        )

    def delete(self, path: str) -> None:
        """Delete an object's parts and then the object, so that an interrupted delete can be seen
        and repeated.
        """
        self._check(path)
        failpoint("store.delete")
        size = self._bucket.size_if_there(path)
        if size is None:
            return
        if size == 0:
            self._delete_parts(path)
        self._bucket.delete(path)

    def delete_many(self, paths: Sequence[str]) -> None:
        """Delete objects that `create` made, without asking for their sizes first."""
        for path in paths:
            self._check(path)
        failpoint("store.delete")
        self._bucket.delete_many(paths)

    def _write(self, path: str, parts: Iterable[Buffer]) -> int:
        """Write an object whether or not it exists, and return its size."""
        coming, mark = iter(parts), self._nonces.nonce()
        first, num_bytes = _up_to(coming, CONDITIONAL_BYTES)
        if num_bytes > CONDITIONAL_BYTES:
            return self._bucket.upload(path, itertools.chain(_drained(first), coming), mark)
        self._bucket.put(path, b"".join(first), mark)
        return num_bytes

    def _finish_replacing(self, path: str, size: int) -> None:
        """Move the new bytes of `path` into place. Can be repeated after an interruption.

        The bytes pass through this process. Azure's own copy may finish later than its request,
        and obstore does not wait for it.
        """
        temporary = f"{_REPLACING}/{path}"
        if self._bucket.is_archived(path):
            self._bucket.delete(path)
        starts = range(0, size, CONDITIONAL_BYTES)
        self._write(path, (self.read(temporary, start, CONDITIONAL_BYTES) for start in starts))
        self._bucket.delete(temporary)

    def _make_appendable(self, path: str) -> None:
        size = self._bucket.size_if_there(path)
        if size is None:
            self._sizes.pop(path, None)
            # If another writer has created the empty object first, the next part's put decides
            # which of the two may append.
            with suppress(FileExistsError):
                self._bucket.put_new(path, b"", self._nonces.nonce())
                return
            size = self._bucket.size(path)
        if size:
            raise Permanent(
                f"{path}: an object of {size} bytes that was written in one piece; an object "
                "store cannot append to it"
            )

    def _put_part(self, path: str, n: int, data: bytes) -> None:
        part = _part(path, n)
        # A request that was given up may still arrive, with fewer lines for the same part.
        mark = f"{self._writer}-{text_digest(data)[:16]}"
        try:
            self._bucket.put_new(part, data, mark)
        except FileExistsError as error:
            # The part is ours if an earlier request, which was given up, has arrived after all.
            if not (self._bucket.has_marks and self._bucket.is_ours(part, data, mark)):
                raise Permanent(
                    f"{path}: another writer adds to it: part {n} is there already, and was left "
                    "as it is"
                ) from error

    def _take_back(self, path: str, sizes: tuple[int, ...], done_bytes: int) -> None:
        """Remove the parts that a failed append wrote, last first."""
        n = len(sizes)
        with suppress(StoreError):  # the first error is the one to report
            while done_bytes > 0:
                n -= 1
                self._bucket.delete(_part(path, n))
                done_bytes -= sizes[n]

    def _part_sizes(self, path: str) -> tuple[int, ...]:
        """Return the sizes of an appended object's parts.

        Parts never change, so this costs one request if none were added.

        A listing may lag, so unlisted parts are requested directly. Raises Permanent if a part is
        missing before an existing one.
        """
        known = list(self._sizes.get(path, ()))
        following = self._bucket.size_if_there(_part(path, len(known)))
        if following is None:
            return tuple(known)
        known.append(following)
        listed = dict(self._listed_parts(path))
        while True:
            n = len(known)
            size = listed[n] if n in listed else self._bucket.size_if_there(_part(path, n))
            if size is None:
                break
            known.append(size)
        if max(listed, default=0) > len(known):
            raise Permanent(
                f"{path}: part {len(known)} is missing, but later parts exist, so it was deleted"
            )
        self._sizes[path] = tuple(known)
        return tuple(known)

    def _listed_parts(self, path: str) -> Iterator[tuple[int, int]]:
        folder = _part(path, 0).rpartition("/")[0]
        for part, size in self._bucket.list(folder):
            name = part.rpartition("/")[2]
            if name.isdecimal() and _part(path, int(name)) == part:
                yield int(name), size

    def _read_parts(self, path: str, offset: int, length: int | None) -> bytes:
        sizes = self._part_sizes(path)
        end = sum(sizes) if length is None else offset + length
        wanted = []
        start = 0
        for n, size in enumerate(sizes):
            low, high = max(offset, start), min(end, start + size)
            if low < high:
                wanted.append((_part(path, n), low - start, high - low))
            start += size
        with ThreadPoolExecutor(max(1, min(_READERS, len(wanted)))) as readers:
            blocks = list(readers.map(lambda ask: self._bucket.read(*ask)[0], wanted))
        if [len(block) for block in blocks] != [length for _, _, length in wanted]:
            self._sizes.pop(path, None)
            raise Transient(f"{path}: changed while it was read")
        return b"".join(blocks)

    def _delete_parts(self, path: str) -> None:
        self._sizes.pop(path, None)
        numbers = {n for n, _ in self._listed_parts(path)}
        # An interrupted delete leaves a part missing; delete the others anyway.
        with suppress(Permanent):
            numbers |= set(range(len(self._part_sizes(path))))
        for n in sorted(numbers, reverse=True):
            self._bucket.delete(_part(path, n))
        self._sizes.pop(path, None)

    def _check(self, path: str) -> None:
        if not is_inside(path) or _is_part(path):
            raise Permanent(f"{path[:200]!r}: not a path inside the store")
        if (
            len(f"{self._bucket.place.prefix}/{path}/{_PARTS}".encode()) + _PART_DIGITS
            > _MAX_KEY_BYTES
        ):
            raise Permanent(
                f"{path[:200]!r}: longer than an object store allows ({_MAX_KEY_BYTES} bytes): "
                "choose a shorter prefix"
            )


def _part(path: str, n: int) -> str:
    """Where part `n` of an appended object lies."""
    folder, separator, name = path.rpartition("/")
    return f"{folder}{separator}{_PARTS}{name}/{n:0{_PART_DIGITS}d}"


def _is_part(path: str) -> bool:
    return path.startswith(_PARTS) or f"/{_PARTS}" in path


def _up_to(parts: Iterator[Buffer], limit: int) -> tuple[builtins.list[memoryview], int]:
    """Take parts until their total exceeds `limit` bytes or none remain.

    Returns them and their total size.
    """
    found: list[memoryview] = []
    num_bytes = 0
    while num_bytes <= limit:
        part = next(parts, None)
        if part is None:
            break
        found.append(memoryview(part).cast("B"))
        num_bytes += len(found[-1])
    return found, num_bytes


def _drained(parts: builtins.list[memoryview]) -> Iterator[memoryview]:
    """Yield each part once, and drop the reference to it."""
    while parts:
        yield parts.pop(0)
