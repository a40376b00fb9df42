"""Hosts on a private network.

Each has its own address, host name, process table, monotonic clock and /run. No route leads
outside. `file_server.py` adds the hosts of users, which share only a file server. Needs root.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import psutil
import pytest

from tests.rigs.recovery_settings import recovery_settings
from tests.rigs.warm import CHECKOUT, search_path

TIMEOUT_S = 240
PATH = os.pathsep.join(
    [f"{sys.prefix}/bin", f"{sys.prefix}/kubernetes/bin", os.environ["PATH"], "/usr/sbin"]
)

UNSHARE = ["unshare", "--net", "--uts", "--ipc", "--pid", "--time", "--mount-proc", "--kill-child"]
BOOT = """
hostname "$1"; ip link set lo up; mount -t sysfs none /sys
mount --bind "$2" /etc/hosts; mount --bind /dev/null /etc/resolv.conf; mount -t tmpfs -o mode=755 none /run
echo up; read folder as_user; cd "$folder"; shift 2; exec $as_user "$@" >&2
"""  # noqa: E501
CONFINE = """
share=$1 logs=$2 marks=$3; shift 3
mkdir /run/old; mount --rbind / /run/old
for folder in /tmp /var/tmp /root /home; do mount -t tmpfs none $folder; done
mount -t tmpfs -o size=64m none /dev/shm; chmod 1777 /run
for folder in "$@"; do mkdir -p "$folder"; mount --bind -o ro "/run/old$folder" "$folder"; done
for folder in "$logs" $marks; do mkdir -p "$folder"; mount --bind "/run/old$folder" "$folder"; done
mkdir -p "$share"; umount --lazy /run/old
cat /proc/sys/kernel/random/uuid > /run/boot_id; mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
mount -o remount,bind,ro /
"""  # noqa: E501
USER = 4711
"""Has no entry in /etc/passwd."""

IDLE = ("sh", "-c", "cat; exit")
"""A first process that reaps orphans, and ends with the test process."""


def require(*programs: str) -> None:
    """Skip the test unless these programs and namespaces are available. In CI it fails instead."""
    give_up = pytest.fail if os.environ.get("CI") else pytest.skip
    if missing := [
        name for name in ("ip", "unshare", *programs) if not shutil.which(name, path=PATH)
    ]:
        give_up(f"{', '.join(missing)} not installed: run `make hosts schedulers`")
    if subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        give_up("creating namespaces needs root")


def inner_pid(pid: int) -> int:
    """Return the pid that a process has on its own host."""
    return int(re.search(r"NSpid:.*\s(\d+)\n", Path(f"/proc/{pid}/status").read_text())[1])


class Host:
    """A set of namespaces that lasts as long as its first process, `init`.

    Create it with `Network.add`.
    """

    def __init__(
        self,
        folder: Path,
        name: str,
        address: str,
        command: Sequence[str],
        env: Mapping[str, str],
    ) -> None:
        self.name, self.address, self.user = name, address, 0
        self._log = folder / f"{name}-{address}.log"
        self._env = {
            "PATH": PATH,
            "PYTHONPATH": search_path(),
            "HOME": "/run",
            "XDG_RUNTIME_DIR": "/run",
            "OMP_NUM_THREADS": "1",
            "PYTEST_XDIST_WORKER": os.environ.get("PYTEST_XDIST_WORKER", ""),
        }
        self._env |= {**recovery_settings(), **env}
        self._daemons: list[subprocess.Popen] = []
        uptime = f"--monotonic={3600 * int(address.rpartition('.')[2])}"
        boot = [*UNSHARE, uptime, "sh", "-ec", BOOT, "sh", name, folder / "hosts", *command]
        with self._log.open("a") as log:
            self.process = subprocess.Popen(
                boot,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                env=self._env,
            )
        assert self.process.stdout.readline(), self.output
        (self.init,) = psutil.Process(self.process.pid).children()
        self.enter = [
            "nsenter",
            f"--target={self.init.pid}",
            "--net",
            "--uts",
            "--pid",
            "--time",
            "--mount",
            f"--wdns={CHECKOUT}",
        ]

    @property
    def output(self) -> str:
        """What the first process and the daemons have printed."""
        return self._log.read_text()

    def confine(self, share: Path) -> None:
        """Make this the host of a user, with a mount point at `share`.

        It gets a read-only root, 64 MB of /dev/shm, and its own /tmp and boot id. Its first process
        will have no privileges. Of the test's files it sees only the code and the network's logs.
        """
        code = sorted({CHECKOUT, sys.prefix, sys.base_prefix})
        marks = os.environ.get("COVERAGE_MARKS", "")  # of tests/recording.py
        self.run("sh", "-ec", CONFINE, "sh", share, self._log.parent, marks, *code)
        self.user = USER
        os.chown(self._log, USER, USER)

    def processes(self) -> dict[int, psutil.Process]:
        """Return this host's processes by the pids that they have there."""
        found, table = {}, os.readlink(f"/proc/{self.init.pid}/ns/pid")
        for process in psutil.process_iter():
            with contextlib.suppress(OSError):
                if os.readlink(f"/proc/{process.pid}/ns/pid") == table:
                    found[inner_pid(process.pid)] = process
        return found

    def run(self, *command: str | Path, stdin: str = "", check: bool = True) -> str:
        """Run a command on this host and return its standard output."""
        done = subprocess.run(
            [*self.enter, *command],
            input=stdin,
            env=self._env,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        assert not (check and done.returncode), f"{command}: {done.stdout}{done.stderr}"
        return done.stdout.strip()

    def start(self, *command: str | Path) -> None:
        """Start a daemon, which ends with the host."""
        with self._log.open("a") as log:
            daemon = subprocess.Popen(
                [*self.enter, *command],
                env=self._env,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self._daemons.append(daemon)

    def resume(self) -> None:
        """Continue this host's stopped processes."""
        if self.process.poll() is None and (
            stopped := self.run("pgrep", "--runstates=T", check=False)
        ):
            self.run("kill", "-CONT", *stopped.split())

    def kill(self) -> None:
        """Kill all processes at once. The address stops answering."""
        with contextlib.suppress(psutil.NoSuchProcess):
            self.init.kill()
        for process in (*self._daemons, self.process):
            with process:
                process.wait(TIMEOUT_S)


class Network(contextlib.ExitStack):
    """Adds hosts, and kills them on exit.

    `head` is the first one and holds the bridge. All get the variables of `env`.
    """

    def __init__(self, folder: Path, env: Mapping[str, str], subnet: str = "10.78.0") -> None:
        super().__init__()
        self.folder, self._env, self._subnet = folder, env, subnet
        self._hosts: list[Host] = []
        self._addresses: dict[str, str] = {}
        self.resolve("localhost", "127.0.0.1")
        self.head = self.add("head")

    def add(
        self,
        name: str,
        command: Sequence[str] = IDLE,
        env: Mapping[str, str] | None = None,
        cwd: Path | str = CHECKOUT,
        address: str = "",
        prepare: Callable[[Host], None] = lambda host: None,
    ) -> Host:
        """Boot a host, by default with a new address, and run `command` as its process 1.

        `prepare` is called before that, once the host is on the network.
        """
        number = len(self._hosts) + 1
        host = Host(
            self.folder,
            name,
            address or f"{self._subnet}.{number}",
            command,
            {**self._env, **(env or {})},
        )
        self._hosts.append(host)
        self.callback(lambda: print(f"--- {name}\n{host.output[-4000:]}"))
        self.callback(host.kill)
        if number == 1:
            host.run("ip", "link", "add", "eth0", "address", "02:00:00:00:00:01", "type", "bridge")
        else:
            wire = (
                f"ip link add port{number} netns {self.head.init.pid} type veth peer name eth0 "
                f"netns {host.init.pid}"
            )
            subprocess.run(wire.split(), env={"PATH": PATH}, check=True)
            self.head.run("ip", "link", "set", f"port{number}", "master", "eth0", "up")
        # The address may have had another owner.
        host.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/conf/eth0/arp_notify")
        host.run(
            "ip", "-batch", "-", stdin=f"address add {host.address}/24 dev eth0\nlink set eth0 up\n"
        )
        self.resolve(name, host.address)
        prepare(host)
        as_user = f"setpriv --reuid {USER} --regid {USER} --clear-groups --no-new-privs"
        os.write(host.process.stdin.fileno(), f"{cwd} {as_user if host.user else ''}\n".encode())
        return host

    def port_of(self, host: Host) -> str:
        """Return the name of the head's end of a host's cable."""
        return f"port{self._hosts.index(host) + 1}"

    def power_off(self, host: Host) -> None:
        """Kill a host without a last packet. Its connections and its file locks stay behind."""
        self.head.run("ip", "link", "delete", self.port_of(host))
        host.kill()

    def kill_hosts(self) -> None:
        """Kill all hosts but the head."""
        for host in self._hosts[1:]:
            host.kill()

    def resolve(self, name: str, address: str) -> None:
        """Point a name at an address, on all hosts.

        The file only grows and is never truncated, because hosts may be reading it.
        """
        self._addresses[name] = address
        with open(os.open(self.folder / "hosts", os.O_WRONLY | os.O_CREAT, 0o644), "w") as file:
            file.write(
                "".join(f"{address:15} {name}\n" for name, address in self._addresses.items())
            )
