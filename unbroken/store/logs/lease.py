"""The writer's lease on one lineage of a run folder, kept in `writer.json`.

On one host the kernel's file lock decides, and it ends with the process. Across hosts the lease
expires: the holder rewrites the file periodically, and a contender that sees no change for
`expiry_s` on its own clock replaces the file. No clocks are compared. Both times derive from the
holder's `node_timeout_s`. A bucket has no locks, so `BucketLease` keeps the same record in a
compare-and-swap register.

On sshfs, each host has its own locks and inode numbers, so only the file's content tells who holds
the lease. The holder therefore reads the file again before each commit and before a release. It
also does so before its first few renewals and before a late one, when it may have lost the lease.

The lease only keeps writers from disturbing each other. Safety comes from the commit log, which
fences older generations (I6).
"""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec
from typing_extensions import Self

from unbroken.core.errors import Fenced, Refused, StoreError
from unbroken.core.host.fuse import current_status, is_fuse
from unbroken.core.host.hosts import MAX_NODE_TIMEOUT_S, ROUND_VARIABLE, Timeouts, node_timeout_s
from unbroken.core.host.mounts import mounts
from unbroken.core.host.os import (
    boot_id,
    hostname,
    is_alive,
    process_facts,
    process_table,
    try_lock,
    unlock,
)
from unbroken.core.journal.records import Writer
from unbroken.core.log import logger
from unbroken.core.ports import Clock, SystemClock, Tier, environment
from unbroken.store import paths
from unbroken.store.logs.register import TierRegister
from unbroken.store.tiers.choose import is_object, name_of, tier_at

RENEW_S, EXPIRY_S = Timeouts().renew_s, Timeouts().lease_s
"""With the default `node_timeout_s`."""

POLL_S = 0.25

_MAX_BYTES = 64 << 10
_MAX_READS = 3
_CONTESTED_RENEWALS = 4
"""Of two hosts that have both found the lease free, one sees the other within so many renewals."""
_NOT_A_FILE = frozenset({errno.ELOOP, errno.EISDIR, errno.ENXIO})
"""What opening a symbolic link, a directory, or a socket or device gives."""

_held: dict[str, WriterLease] = {}


class LeaseRecord(Writer, frozen=True, kw_only=True):
    """The contents of `writer.json`.

    Attributes:
        renewals: Grows with each renewal. None for a writer of a version that does not renew.
        renewed: UTC time of the last renewal on the holder's clock, for display only.
        status: The holder's progress, for readers on other hosts.
        round: The start of a multi-node job in which the holder began; see `ROUND_VARIABLE`.
        node_timeout_s: The holder's setting. None for a writer of a version that always used the
            default.
        process_table: The holder's pid namespace. None for a writer of a version that did not
            record it.
    """

    renewals: int | None = None
    renewed: str = ""
    status: dict[str, Any] = msgspec.field(default_factory=dict)
    round: str = ""
    node_timeout_s: float | None = None
    process_table: str | None = None

    @property
    def has_local_pid(self) -> bool:
        """False if the holder is on another machine or in another container."""
        return self.boot_id == boot_id() and self.process_table in (None, process_table())

    @property
    def expiry_s(self) -> float:
        """How long after its last renewal the lease expires."""
        return (
            EXPIRY_S
            if self.node_timeout_s is None
            else Timeouts(min(self.node_timeout_s, MAX_NODE_TIMEOUT_S)).lease_s
        )


def own_writer(clock: Clock) -> Writer:
    """Return the identity of this process as a writer."""
    return Writer(host=hostname(), pid=os.getpid(), boot_id=boot_id(), since=clock.utc())


OWN_LEASE = "an earlier lease of this process"
"""The value of `took_over` if a process has replaced its own lease."""


class WriterLease:
    """A lease, renewed by a background thread from `acquire` until `release` or the end of the
    process.

    Attributes:
        took_over: The previous holder, if it did not release the lease.
        status: Published with the next renewal.
    """

    def __init__(self, path: str, fd: int, writer: Writer, took_over: str | None) -> None:
        self.path = path
        self.took_over = took_over
        self.status: dict[str, Any] = {}
        self._fd = fd
        self._writer = writer
        self._pid = os.getpid()
        self._round = environment(ROUND_VARIABLE)
        self._renewals = 0
        self._renewed_s = 0.0
        self._size_bytes = os.fstat(fd).st_size
        self._released = threading.Event()
        self._writing = threading.Lock()
        self._renew()
        threading.Thread(target=self._keep_renewing, name="unbroken-lease", daemon=True).start()

    @classmethod
    def acquire(
        cls,
        root: str,
        writer: Writer,
        lineage: str = paths.MAIN,
        clock: Clock | None = None,
        *,
        expired: LeaseRecord | None = None,
    ) -> WriterLease:
        """Become the writer of a lineage, creating its folder if necessary.

        Waits for the lease to expire if the holder is on another host or is stopped by a signal. A
        process takes over its own lease, as when a notebook cell is run again. `expired` is a
        record that the caller has already watched expire, so there is no wait for it.

        Raises:
            Fenced: A live process holds the lease.
            Refused: `writer.json` is not a regular file.
        """
        path = _path(root, lineage)
        mounts.require(mounts.point_of(root))
        with suppress(FileExistsError):  # a file in the folder's place fails below
            os.makedirs(os.path.dirname(path), exist_ok=True)
        earlier = _held.pop(path, None)
        took_over = OWN_LEASE if earlier is not None and earlier.is_held else None
        if earlier is not None:
            earlier.release()
        # Each turn tries the file lock and reads the record. It then does one of these, in order:
        # - Take the lease, if the file is free or the lock proves that its holder has ended.
        # - Delete the file and try again, if its holder is from an earlier round of this job.
        # - Refuse, if another process has the lock and no lease that could expire.
        # - Otherwise wait for the lease to expire, then delete the file and try again.
        while True:
            fd = _opened(path)
            try:
                # `is_locked` means that this process got the lock. `left` is the record that the
                # last holder has left in the file, or None.
                is_locked, left = _lock(path, fd), _read_record(path)
                if not _is_same_file(path, fd):
                    pass  # replaced meanwhile, so this lock protects nothing
                elif is_locked and (left is None or _shares_locks(left, writer, fd)):
                    _held[path] = cls(
                        path, fd, writer, _who(left) if left is not None else took_over
                    )
                    return _held[path]
                elif left is not None and _is_superseded(left):
                    took_over = f"{_who(left)}, whose node no longer has rank 0"
                    with suppress(FileNotFoundError):
                        os.unlink(path)
                elif left is None or not (is_locked or _can_expire(left, writer)):
                    raise Fenced(_refusal(path, left, writer))
                elif left == expired or _has_expired(
                    path, left, writer, clock or SystemClock(), lambda: _read_path(path)
                ):
                    took_over = f"{_who(left)}, whose lease expired"
                    with suppress(FileNotFoundError):
                        os.unlink(path)  # the holder may keep its lock on the old file
            except BaseException:
                os.close(fd)
                raise
            os.close(fd)

    @property
    def is_held(self) -> bool:
        """False after `release`, and in a forked child of the holder. See also `check`."""
        return self._fd >= 0 and self._pid == os.getpid()

    def check(self) -> None:
        """Raise Fenced if another writer has taken the lease over. Call before each commit."""
        if not self.is_held:
            return
        now = _read_path(self.path)
        if now is None:  # a successor may have released its own file already
            is_taken_over = not _is_same_file(self.path, self._fd) and os.path.lexists(self.path)
        else:  # another file with our own record means that the folder was restored from a copy
            is_taken_over = _who(now) != _who(self._writer)
        if is_taken_over:
            raise _taken_over(self.path, now)

    def release(self) -> None:
        """Release the lease. Idempotent. A forked child only closes its copy of the descriptor."""
        if self._fd < 0:
            return
        if self.is_held:
            with self._writing:
                self._released.set()
            with suppress(OSError):  # then the file still names us, and the next writer takes over
                if not self._has_successor():
                    os.ftruncate(self._fd, 0)
            with suppress(OSError):  # the file system has no locks
                unlock(self._fd)
        os.close(self._fd)
        self._fd = -1
        if _held.get(self.path) is self:
            del _held[self.path]

    def _keep_renewing(self) -> None:
        while not self._released.wait(Timeouts(node_timeout_s()).renew_s):
            self._renew_if_own()

    def _renew_if_own(self) -> None:
        # Tried again; if the disk stays broken, the lease rightly expires.
        with self._writing, suppress(OSError):
            if not self._released.is_set() and (
                self._is_uncontested() or not self._has_successor()
            ):
                self._renew()

    def _is_uncontested(self) -> bool:
        """Return True if nobody can have taken the lease. That saves calls on a file server."""
        silent_s = SystemClock().monotonic() - self._renewed_s
        is_punctual = silent_s < 2 * Timeouts(node_timeout_s()).renew_s
        return is_punctual and self._renewals >= _CONTESTED_RENEWALS

    def _has_successor(self) -> bool:
        """Return True if the file names another writer.

        Two hosts that share no locks may both find the lease free, and then write the same file.
        """
        now = _read_path(self.path)
        return now is not None and _who(now) != _who(self._writer)

    def _renew(self) -> None:
        """Overwrite the record in one write, padded and never truncated: an empty file means that
        the lease is free.
        """
        record = _encode(self._writer, self._renewals, self.status, self._round)
        raw = (msgspec.json.format(record) + b"\n").ljust(min(self._size_bytes, _MAX_BYTES))
        self._renewals = self._renewals + 1
        self._size_bytes = len(raw)
        began_s = SystemClock().monotonic()
        os.pwrite(self._fd, raw, 0)
        os.fsync(self._fd)
        self._renewed_s = began_s


class BucketLease:
    """The lease of a run in an object store. It is used like `WriterLease`."""

    def __init__(self, tier: Tier, writer: Writer, lineage: str) -> None:
        self.path = name_of(tier)
        self.took_over: str | None = None
        self.status: dict[str, Any] = {}
        self._register = self.register_of(tier, lineage)
        self._writer = writer
        self._round = environment(ROUND_VARIABLE)
        self._released = threading.Event()
        self._writing = threading.Lock()

    @staticmethod
    def register_of(tier: Tier, lineage: str) -> TierRegister:
        """Return where the lease is kept."""
        return TierRegister(tier, paths.writer_register(lineage))

    @classmethod
    def acquire(
        cls,
        tier: Tier,
        writer: Writer,
        lineage: str = paths.MAIN,
        clock: Clock | None = None,
        *,
        expired: LeaseRecord | None = None,
    ) -> Self:
        """Become the writer of a lineage.

        Waits for the lease to expire, unless the holder is known to be dead or superseded, or its
        record is `expired`.

        Raises:
            Fenced: A live process holds the lease.
            StoreError: The bucket cannot be read or written.
        """
        lease = cls(tier, writer, lineage)
        while True:  # it may change hands meanwhile
            version = lease.wait_until_free(clock or SystemClock(), expired)
            if lease._register.swap(version, lease._record(version)):
                break
        threading.Thread(target=lease._keep_renewing, name="unbroken-lease", daemon=True).start()
        return lease

    def check(self) -> None:
        """Raise Fenced if another writer has taken the lease over.

        An outage does not count, because the commit log decides.
        """
        with suppress(OSError, StoreError):
            version, now = self._read()
            if version and not self._is_own(now) and not self._released.is_set():
                raise _taken_over(self.path, now)

    def release(self) -> None:
        """Release the lease.

        Idempotent. If the bucket cannot be reached, the lease expires instead.
        """
        if not self._released.is_set():
            self._released.set()
            self._update()

    def wait_until_free(self, clock: Clock, expired: LeaseRecord | None = None) -> int:
        """Return the register's version once nobody holds the lease. Raises as `acquire` does."""
        while True:
            version, left = self._read()
            if left is None or self._is_own(left):
                self.took_over = None
            elif self._has_ended(left):
                self.took_over = _who(left)
            elif _is_superseded(left):
                self.took_over = f"{_who(left)}, whose node no longer has rank 0"
            elif left == expired or _has_expired(
                self.path, left, self._writer, clock, lambda: self._read()[1]
            ):
                self.took_over = f"{_who(left)}, whose lease expired"
            else:
                continue  # it has just been released
            return version

    def _has_ended(self, holder: LeaseRecord) -> bool:
        return _is_same_machine(holder, self._writer) and not is_alive(holder.pid)

    def _keep_renewing(self) -> None:
        while not self._released.wait(Timeouts(node_timeout_s()).renew_s):
            self._update()

    def _update(self) -> None:
        """Renew or release the lease if it is still ours.

        It is read first, because a write whose answer was lost may have arrived.
        """
        with self._writing, suppress(OSError, StoreError):
            version, now = self._read()
            if self._is_own(now):
                self._register.swap(
                    version, b"null" if self._released.is_set() else self._record(version)
                )

    def _read(self) -> tuple[int, LeaseRecord | None]:
        version, raw = self._register.read()
        return version, _decode(raw)

    def _is_own(self, record: LeaseRecord | None) -> bool:
        return record is not None and _who(record) == _who(self._writer)

    def _record(self, renewals: int) -> bytes:
        return _encode(self._writer, renewals, self.status, self._round)


def is_held_here(root: str, lineage: str = paths.MAIN) -> bool:
    """Return True if this process holds the lease."""
    lease = _held.get(_path(root, lineage))
    return lease is not None and lease.is_held


def read_lease(root: str, lineage: str = paths.MAIN) -> LeaseRecord | None:
    """Return the record of the last holder, alive or not. None if the lease was released."""
    if is_object(root):
        return _decode(BucketLease.register_of(tier_at(root), lineage).read().value)
    return _read_path(_path(root, lineage))


def holder(root: str, lineage: str = paths.MAIN) -> Writer | None:
    """Return the holder if it is a live process on this host."""
    record = read_lease(root, lineage)
    if record is None or not _lives_here(record):
        return None
    return Writer(host=record.host, pid=record.pid, boot_id=record.boot_id, since=record.since)


def _path(root: str, lineage: str) -> str:
    return os.path.join(os.path.realpath(root), *paths.writer(lineage).split("/"))


def _lives_here(record: LeaseRecord | None) -> bool:
    return record is not None and record.has_local_pid and is_alive(record.pid)


def _lock(path: str, fd: int) -> bool:
    """Try to take the file lock, and return True on success.

    If the file system has no locks, return True unless the holder may be running on this machine.
    """
    if not stat.S_ISREG(os.fstat(fd).st_mode):
        raise _not_a_file(path)
    try:
        return try_lock(fd)
    except OSError:  # the file system has no locks, as Lustre without its flock option
        left = _read_record(path)
        is_in_container = left is not None and left.boot_id == boot_id() and not left.has_local_pid
        return not (is_in_container or _lives_here(left))


def _shares_locks(left: LeaseRecord, writer: Writer, fd: int) -> bool:
    """Return True if getting the file lock proves that the last holder has ended.

    The same name with another boot id is this host before a reboot, or a pod of that name on
    another machine. Such a pod may be alive if a FUSE client keeps each machine's locks apart.
    """
    if left.host != writer.host:
        return False
    return left.boot_id == writer.boot_id or not is_fuse(os.fstat(fd).st_dev)


def _is_superseded(left: LeaseRecord) -> bool:
    """Return True if the holder is from an earlier start of this job.

    The launchers have given it up, so there is no need to wait.
    """
    # A round is "job/term/round" with zero-padded numbers, so rounds compare as text.
    own = environment(ROUND_VARIABLE)
    return left.round < own and left.round.partition("/")[0] == own.partition("/")[0]


def _can_expire(left: LeaseRecord, writer: Writer) -> bool:
    """Return True if a holder that still has the file lock may be dead or frozen.

    NFSv3 keeps a dead machine's locks until that machine has rebooted.
    """
    if left.renewals is None:
        return False
    return not _is_same_machine(left, writer) or process_facts(left.pid).state == "T"


def _is_same_machine(left: LeaseRecord, own: Writer) -> bool:
    """Return True if the holder's pid refers to a process that this one can see.

    The host name alone does not tell, because a pod that is replaced on another machine keeps its
    name. Another container counts as another machine.
    """
    has_same_pids = left.process_table in (None, process_table())
    return has_same_pids and (left.host, left.boot_id) == (own.host, own.boot_id)


def _has_expired(
    path: str,
    left: LeaseRecord,
    writer: Writer,
    clock: Clock,
    read: Callable[[], LeaseRecord | None],
) -> bool:
    """Watch the lease until it expires.

    Returns False if it is released meanwhile, and raises Fenced if it is renewed.
    """
    logger.info(
        f"{path}: waiting up to {left.expiry_s:g} s to see whether {_who(left)} is still alive"
    )
    deadline_s = clock.monotonic() + left.expiry_s
    while clock.monotonic() < deadline_s:
        clock.sleep(POLL_S)
        now = read()  # a file is opened each time, which makes NFS revalidate its cache
        if now is None:
            return False
        if now != left:
            raise Fenced(_refusal(path, now, writer))
    return True


def _opened(path: str) -> int:
    """Open or create the file.

    A symbolic link is refused, because its target would be overwritten.
    """
    try:
        return os.open(
            path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK, 0o666
        )
    except OSError as e:
        if e.errno in _NOT_A_FILE:
            raise _not_a_file(path) from e
        raise


def _not_a_file(path: str) -> Refused:
    return Refused(
        f"{path}: not a regular file. A link, folder or device is never written to: remove it and "
        "start again"
    )


def _is_same_file(path: str, fd: int) -> bool:
    try:
        return os.path.samestat(os.lstat(path), os.fstat(fd))
    except OSError:  # removed, which NFS reports as a stale handle
        return False


def _encode(writer: Writer, renewals: int, status: dict[str, Any], job_round: str) -> bytes:
    fields: dict[str, Any] = msgspec.structs.asdict(writer) | {
        "node_timeout_s": node_timeout_s(),
        "process_table": process_table(),
    }
    return msgspec.json.encode(
        LeaseRecord(
            **fields, renewals=renewals, renewed=SystemClock().utc(), status=status, round=job_round
        )
    )


def _decode(raw: bytes) -> LeaseRecord | None:
    """Return the record, or None if it is released or torn."""
    try:
        return msgspec.json.decode(raw, type=LeaseRecord)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


def _read_path(path: str) -> LeaseRecord | None:
    """Return the record in a file, or None if there is none or the file cannot be read.

    `acquire` begins with `_read_record` instead, which raises OSError, because a file that cannot
    be read must not pass for a free lease.
    """
    with suppress(OSError):
        return _read_record(path)
    return None


def _read_record(path: str) -> LeaseRecord | None:
    """Return the record in a file, or None if the file is missing, empty or damaged.

    The file is opened anew, which makes a client ask its server. A renewal during the read tears
    the record, which must not pass for a free lease, so the file is then read again.
    """
    for _ in range(_MAX_READS):
        try:
            fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NOFOLLOW | os.O_NONBLOCK)
        except FileNotFoundError:
            return None
        try:
            # A FUSE client ends a read at the size that it has cached, and the record may have
            # grown since. This call refreshes that size.
            current_status(fd)
            raw = os.pread(fd, _MAX_BYTES, 0)
        finally:
            os.close(fd)
        record = _decode(raw)
        if record is not None or not raw:
            return record
    return None


def _who(writer: Writer) -> str:
    return f"process {writer.pid} on {writer.host} (since {writer.since})"


def _taken_over(path: str, now: Writer | None) -> Fenced:
    successor = "another writer" if now is None else _who(now)
    return Fenced(
        f"{path}: {successor} has taken over this run, so this process can commit nothing more. "
        "Restart it"
    )


def _refusal(path: str, holder: LeaseRecord | None, writer: Writer) -> str:
    if holder is None:
        return f"{path}: another process is opening this run: stop it, or choose another folder"
    if _is_same_machine(holder, writer) and not is_alive(holder.pid):
        return (
            f"{path}: {_who(holder)} is not running here, but it or one of its child processes "
            "still holds the run: stop it first"
        )
    return f"{path}: {_who(holder)} is writing this run: stop it, or choose another folder"
