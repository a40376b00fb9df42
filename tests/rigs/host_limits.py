"""A disk and a memory limit of a job's own, to be filled, unmounted or lowered from outside.

They need root.
"""

import contextlib
import os
import subprocess
from pathlib import Path


class SharedDisk(contextlib.ExitStack):
    """A small ext4 file system at `point`.

    It stays mounted elsewhere while it is `unmounted`, as a file server keeps running.
    """

    def __init__(self, point, megabytes):
        super().__init__()
        self.point = point
        self._server = point.with_name("server")
        image = point.with_name("disk.img")
        for folder in (point, self._server):
            folder.mkdir(parents=True)
        subprocess.run(
            ["mkfs.ext4", "-q", "-m0", "-b4096", "-O^has_journal", image, f"{megabytes}M"],
            check=True,
            capture_output=True,
        )
        subprocess.run(["mount", "-o", "loop", image, self._server], check=True)
        self._mount()
        self.callback(subprocess.run, ["umount", "-l", point, self._server], check=False)
        self.strays = []
        """What was written below the bare mount point."""

    def _mount(self):
        subprocess.run(["mount", "--bind", self._server, self.point], check=True)

    @contextlib.contextmanager
    def unmounted(self):
        subprocess.run(["umount", "-l", self.point], check=True)
        try:
            yield
        finally:
            self.strays = [str(path) for path in self.point.rglob("*")]
            self._mount()

    @contextlib.contextmanager
    def full(self):
        """Another program takes all the space, and whatever is freed."""
        filler = self._server / "filler"
        with filler.open("ab") as file:
            program = subprocess.Popen(
                ["sh", "-c", "while :; do dd if=/dev/zero bs=4k 2>/dev/null; sleep 0.5; done"],
                stdout=file,
            )
        try:
            yield
        finally:
            program.kill()
            program.wait()
            filler.unlink()


class MemoryGroup(contextlib.ExitStack):
    """Moves this process, and so all that it starts, into a new cgroup (v1) below its own."""

    def __init__(self):
        super().__init__()
        own = next(
            line.split(":")[2]
            for line in Path("/proc/self/cgroup").read_text().split()
            if ":memory:" in line
        )
        self._group = Path(f"/sys/fs/cgroup/memory{own}", f"unbroken-{os.urandom(4).hex()}")
        self._group.mkdir()
        (self._group / "cgroup.procs").write_text(str(os.getpid()))
        self.callback(self._remove)

    def _remove(self):
        (self._group.parent / "cgroup.procs").write_text(str(os.getpid()))
        with contextlib.suppress(OSError):  # a process is still exiting
            self._group.rmdir()

    @property
    def used_bytes(self):
        """The memory that the kernel cannot reclaim."""
        stat = dict(line.split() for line in (self._group / "memory.stat").read_text().splitlines())
        return int(stat["total_rss"]) + int(stat["total_shmem"])

    @contextlib.contextmanager
    def limited(self, spare_bytes):
        limit = self._group / "memory.limit_in_bytes"
        limit.write_text(str(self.used_bytes + spare_bytes))
        try:
            yield
        finally:
            limit.write_text("-1")
