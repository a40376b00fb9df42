"""A real MooseFS server on a private network. Each host mounts it with a client of its own."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path

from tests.rigs.hosts import PATH, TIMEOUT_S, USER, Host, Network, require
from tests.rigs.waiting import wait_until

_COMMON = "WORKING_USER=root\nWORKING_GROUP=root\nNICE_LEVEL=0\nDISABLE_OOM_KILLER=0\n"
_NO_CACHES = "mfsattrcacheto=0,mfsdirentrycacheto=0,mfscachemode=DIRECT"


class FileServer:
    """Serves `folder` from the network's head, and keeps its data in `data`."""

    def __init__(self, network: Network, folder: Path, data: Path) -> None:
        self.network, self.folder, self._data = network, folder, data
        self._head = head = network.head
        (data / "chunks").mkdir(parents=True)
        files = {
            "master.cfg": f"{_COMMON}DATA_PATH={data}\nEXPORTS_FILENAME={data}/exports\n",
            "chunks.cfg": (
                f"{_COMMON}DATA_PATH={data}\nHDD_CONF_FILENAME={data}/disks\n"
                f"MASTER_HOST={head.address}\nMASTER_RECONNECTION_DELAY=1\n"
            ),
            # What the test itself creates belongs to the job's user.
            "exports": f"* / rw,maproot={USER}:{USER}\n",
            "disks": f"{data}/chunks\n",
            "metadata.mfs": "MFSM NEW",
        }
        for name, text in files.items():
            (data / name).write_text(text)
        self.start()

    def start(self) -> None:
        self._head.run("mfsmaster", "-c", self._data / "master.cfg", "start")
        self._head.run("mfschunkserver", "-c", self._data / "chunks.cfg", "start")

    def stop(self) -> None:
        """Shut the server down. Its clients block until `start`."""
        self._head.run("mfsmaster", "-c", self._data / "master.cfg", "stop")
        self._head.run("mfschunkserver", "-c", self._data / "chunks.cfg", "stop")

    def throttle(self, mb_per_s: int) -> None:
        """Limit what the server sends. The traffic between the hosts stays as fast."""
        rule = f"tc qdisc add dev eth0 root tbf rate {mb_per_s}mbps burst 256k latency 100ms"
        self._head.run(*rule.split())

    def add_host(self, name: str, **options: object) -> Host:
        """Boot a user's host that has the folder, with the client's default caches."""

        def prepare(host: Host) -> None:
            host.confine(self.folder)
            host.run(*self._client())

        return self.network.add(name, prepare=prepare, **options)

    @contextlib.contextmanager
    def mounted_here(self) -> Iterator[None]:
        """Move the folder's files to the server, and back on exit."""
        aside = self._data / "files"
        self.folder.rename(aside)
        self.folder.mkdir()
        enter = ["nsenter", f"--target={self._head.init.pid}", "--net", "--pid"]
        subprocess.run([*enter, *self._client(), "-o", _NO_CACHES], env={"PATH": PATH}, check=True)
        try:
            wait_until(lambda: shutil.disk_usage(self.folder).total, "the chunk server", TIMEOUT_S)
            _copy(aside, self.folder)
            shutil.rmtree(aside)
            yield
        finally:
            try:
                _copy(self.folder, aside)
            finally:
                subprocess.run(["umount", "--lazy", self.folder], check=True)
            _copy(aside, self.folder)

    def _client(self) -> list[str | Path]:
        return ["mfsmount", self.folder, "-H", self._head.address, "-o", "mfsnice=0,nonempty"]


def _copy(source: Path, target: Path) -> None:
    subprocess.run(["cp", "-RT", source, target], check=True)


@contextlib.contextmanager
def shared_folder(folder: Path, env: Mapping[str, str] | None = None) -> Iterator[FileServer]:
    """Put a folder on a new network's file server. The hosts' logs go to a folder beside it."""
    require("mfsmaster", "mfschunkserver", "mfsmount")
    logs, data = (folder.with_name(f"{folder.name}-{name}") for name in ("hosts", "server"))
    logs.mkdir()
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, data, ignore_errors=True)
        server = FileServer(stack.enter_context(Network(logs, env or {})), folder, data)
        stack.enter_context(server.mounted_here())
        stack.callback(server.network.kill_hosts)
        yield server
