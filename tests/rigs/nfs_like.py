"""A FUSE file system that caches as Linux's NFS client does by default.

Two mounts of one folder stand for two hosts.

Attributes and missing names are cached until they are revalidated, as if `acregmin` and `acdirmin`
never ran out. Opening a file revalidates its attributes. Opening a folder, or changing it from this
mount, forgets the names that were missing in it. While the file EXPORT.down exists, every call
fails with the errno that it names, or blocks if it says "hard".

python -m tests.rigs.nfs_like EXPORT MOUNT
"""

import errno
import os
import subprocess
import sys
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.rigs.waiting import wait_until

FIELDS = ("st_mode", "st_ino", "st_nlink", "st_uid", "st_gid", "st_size")
CALLS = (
    "getattr",
    "opendir",
    "readdir",
    "open",
    "create",
    "read",
    "write",
    "truncate",
    "mkdir",
    "rmdir",
    "unlink",
    "link",
    "rename",
)


def fail(down, call, *args, **kwargs):
    if (name := down.read_text() or "EIO") != "hard":
        raise OSError(getattr(errno, name), "the server is down")
    wait_until(lambda: not down.exists(), "the server is back", 600)
    return call(*args, **kwargs)


@contextmanager
def mounted(export, mount):
    mount.mkdir()
    server = subprocess.Popen(
        [sys.executable, "-m", "tests.rigs.nfs_like", str(export), str(mount)]
    )
    try:
        wait_until(
            lambda: os.path.ismount(mount) or server.poll() is not None,
            "the file system is mounted",
        )
        assert server.poll() is None
        yield mount
    finally:
        subprocess.run(["umount", "--lazy", str(mount)], check=False)
        server.kill()
        server.wait()


def serve(export, mount):
    import mfusepy

    class Client(mfusepy.Operations):
        use_ns = True

        def __init__(self):
            self.cache = {}

        def __getattribute__(self, name):
            if name in CALLS and (down := Path(f"{export}.down")).exists():
                return partial(fail, down, super().__getattribute__(name))
            return super().__getattribute__(name)

        def revalidate(self, path):
            for name in [
                name
                for name, found in self.cache.items()
                if found is None and os.path.dirname(name) == path
            ]:
                del self.cache[name]
            self.cache.pop(path, None)

        def change(self, path, act):
            try:
                return act(export + path)
            finally:
                self.revalidate(os.path.dirname(path))
                self.revalidate(path)

        def getattr(self, path, fh=None):
            if path not in self.cache:
                try:
                    status = os.lstat(export + path)
                    self.cache[path] = {field: getattr(status, field) for field in FIELDS}
                except FileNotFoundError:
                    self.cache[path] = None
            if self.cache[path] is None:
                raise OSError(errno.ENOENT, path)
            return self.cache[path]

        def opendir(self, path):
            self.revalidate(path)
            return 0

        def readdir(self, path, fh):
            return [".", "..", *os.listdir(export + path)]

        def open(self, path, flags):
            self.revalidate(path)
            return os.open(export + path, flags & ~(os.O_DIRECT | os.O_NOFOLLOW))

        def create(self, path, mode, flags=None):
            return self.change(
                path, lambda name: os.open(name, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
            )

        def read(self, path, size, offset, fh):
            return os.pread(fh, size, offset)

        def write(self, path, data, offset, fh):
            self.cache.pop(path, None)
            return os.pwrite(fh, data, offset)

        def truncate(self, path, length, fh=None):
            self.cache.pop(path, None)
            return os.truncate(export + path, length)

        def release(self, path, fh):
            return os.close(fh)

        def mkdir(self, path, mode):
            return self.change(path, lambda name: os.mkdir(name, mode))

        def unlink(self, path):
            return self.change(path, os.unlink)

        def rmdir(self, path):
            return self.change(path, os.rmdir)

        def rename(self, source, target):
            self.cache.clear()
            return os.rename(export + source, export + target)

        def statfs(self, path):
            status = os.statvfs(export)
            return {
                field: getattr(status, field)
                for field in dir(status)
                if field.startswith("f_") and field != "f_fsid"
            }

        def link(self, target, source):
            self.cache.pop(source, None)
            return self.change(target, lambda name: os.link(export + source, name))

    # The kernel leaves all caching to `Client`.
    options = {"attr_timeout": 0, "entry_timeout": 0, "negative_timeout": 0}
    mfusepy.FUSE(Client(), mount, foreground=True, nothreads=True, hard_remove=True, **options)


if __name__ == "__main__":
    serve(*sys.argv[1:])
