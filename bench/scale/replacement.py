"""Measure what the restore of a replaced node adds to its set-up, on links of 1 Gb/s.

    python -m bench.scale.replacement [--lose worker]

An unchanged DDP loop has 1.5 GB of state, of which 0.9 GB are frozen. Node 0 has one rank, and
node 1 and a spare have two. All processes of node 1 are killed. `--lose worker` kills one of its
workers instead, which gives the restore without a transfer.

`restore_s` is the journal's time from the ranks' meeting until their state is loaded and verified.
The first batch comes later, because every restart of DDP repeats one all-reduce of the gradients.

The nodes are network namespaces on a bridge with no route out. It needs root, iproute2 and 12 GB
of memory.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable
from pathlib import Path

import psutil

from tests.rigs.journals import journal

STATE_BYTES = 1_500_000_000
LIMIT = "root tbf rate 1gbit burst 1mb latency 20ms"

JOB = """
import os, time
began_s = time.monotonic()
import psutil, torch, torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

def say(event):
    received = psutil.net_io_counters(pernic=True)["eth0"].bytes_recv
    facts = f"{time.monotonic()} {os.uname().nodename} {received} {os.getpid()}"
    print(f"\\n{event} {facts}", flush=True)

dist.init_process_group("gloo")
torch.manual_seed(0)
layers = torch.nn.Sequential(*(torch.nn.Linear(5000, 5000, bias=False) for _ in range(11)))
layers[:9].requires_grad_(False)
model = DistributedDataParallel(layers, init_sync=False, gradient_as_bucket_view=True)
optimizer = torch.optim.AdamW(layers[9:].parameters(), fused=True)
data = torch.randn(300, 5000)
time.sleep(max(0, began_s + 20 - time.monotonic()))
dist.barrier()
say("SET_UP")
for batch in DataLoader(data, 1, sampler=DistributedSampler(data)):
    say("BATCH")
    time.sleep(2)
    model(batch).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
"""

SENDER = f"""
import socket
connection, block = socket.create_server(("", 29500)).accept()[0], bytes(1_000_000)
for _ in range({STATE_BYTES} // len(block)):
    connection.sendall(block)
"""

RECEIVER = """
import socket, time
while (connection := socket.socket()).connect_ex(("node0", 29500)):
    time.sleep(0.1)
began_s, block = time.monotonic(), bytearray(1 << 20)
while connection.recv_into(block):
    pass
print(time.monotonic() - began_s)
"""

BOOT = 'hostname "$0"; mount --bind "$TMPDIR/boot_id" /proc/sys/kernel/random/boot_id; "$@"; exit'


def shell(*commands: str) -> None:
    subprocess.run(" && ".join(commands), shell=True, check=True)


def make_network() -> None:
    shell("mount -t tmpfs tmpfs /run", "ip link add br0 type bridge", "ip link set br0 up")
    names = "".join(f"10.78.0.1{number} node{number}\n" for number in range(3))
    Path("/run/hosts").write_text(f"127.0.0.1 localhost\n{names}")
    shell("mount --bind /run/hosts /etc/hosts")
    for number in range(3):
        node, port = f"node{number}", f"port{number}"
        shell(
            f"ip netns add {node}",
            f"ip link add {port} type veth peer name eth0 netns {node}",
            f"ip link set {port} master br0 up",
            f"ip -n {node} addr add 10.78.0.1{number}/24 dev eth0",
            f"ip -n {node} link set eth0 up",
            f"ip -n {node} link set lo up",
            f"tc qdisc add dev {port} {LIMIT}",
            f"tc -n {node} qdisc add dev eth0 {LIMIT}",
        )


def start(number: int, folder: Path, *arguments: str) -> subprocess.Popen[bytes]:
    """Run Python on a node, and append its output to that node's log."""
    node, local = f"node{number}", tempfile.mkdtemp(dir="/run")
    Path(local, "boot_id").write_text(f"{uuid.uuid4()}\n")
    host = ["ip", "netns", "exec", node, "unshare", "--uts", "--pid", "--kill-child"]
    variables = {"GLOO_SOCKET_IFNAME": "eth0", "TMPDIR": local, "XDG_RUNTIME_DIR": local}
    with open(folder / f"{node}.log", "a") as log:
        return subprocess.Popen(
            [*host, "--mount-proc", "bash", "-c", BOOT, node, sys.executable, *arguments],
            cwd=folder,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
        )


def bare_socket_s(folder: Path) -> float:
    for process in [start(0, folder, "-c", SENDER), start(2, folder, "-c", RECEIVER)]:
        process.wait(60)
    return float((folder / "node2.log").read_text())


def measure(folder: Path, lose: str) -> dict[str, object]:
    def output() -> str:
        return "".join(log.read_text() for log in sorted(folder.glob("node*.log")))

    def events(name: str, after_s: float = 0.0) -> list[tuple[float, str, int, int]]:
        found = re.findall(rf"{name} (\S+) (\S+) (\d+) (\d+)", output())
        rows = [(float(at_s), node, int(size), int(pid)) for at_s, node, size, pid in found]
        return sorted(row for row in rows if row[0] > after_s)

    def starts() -> list[dict]:
        return [one for one in journal(folder / "run") if one.get("name") == "start"]

    def wait(condition: Callable[[], bool]) -> None:
        deadline_s = time.monotonic() + 150
        while not condition():
            assert time.monotonic() < deadline_s, output()
            time.sleep(0.2)

    def launch(number: int) -> subprocess.Popen[bytes]:
        run = ["-m", "unbroken", "run", "--attach", "run", "--loops", "--nnodes", "2:2"]
        meeting = ["--rdzv-backend", "c10d", "--rdzv-endpoint", "node0:29400"]
        workers = ["--nproc-per-node", "2" if number else "1"]
        return start(number, folder, *run, *meeting, *workers, "train.py")

    (folder / "train.py").write_text(JOB)
    nodes = [launch(0), launch(1)]
    wait(lambda: bool(events("SET_UP")))
    nodes.append(launch(2))
    wait(lambda: len(events("BATCH")) >= 3 * 4 and "as a spare" in output())
    time.sleep(1)
    lost_s = time.monotonic()
    if lose == "node":
        nodes[1].kill()
    else:
        pid = next(pid for _, node, _, pid in events("BATCH") if node == "node1")
        for process in psutil.Process(nodes[1].pid).children(recursive=True):
            with contextlib.suppress(OSError):
                if re.search(
                    rf"NSpid:.*\s{pid}\n", Path(f"/proc/{process.pid}/status").read_text()
                ):
                    process.kill()
    spare = ["ip", "netns", "exec", "node2", "cat", "/sys/class/net/eth0/statistics/rx_bytes"]
    before_bytes = int(subprocess.check_output(spare))
    wait(lambda: len(events("BATCH", lost_s)) >= 3)
    batches = events("BATCH", lost_s)[:3]
    set_ups = events("SET_UP", lost_s)

    def received_gb(rows: list[tuple[float, str, int, int]]) -> float:
        sizes = [size - before_bytes for _, node, size, _ in rows if node == "node2"]
        return round(max(sizes, default=0) / 1e9, 3)

    wait(lambda: len(starts()) == 2)
    at = starts()[-1]["at"]
    for node in nodes:
        node.kill()
    print(*re.findall(r"unbroken: .*", output()), sep="\n", file=sys.stderr)
    return {
        "restore_s": round(at["rollback"] - at["rendezvous"], 2),
        "set_up_to_batch_s": round(batches[-1][0] - set_ups[0][0], 2),
        "stop_s": round(batches[-1][0] - lost_s, 1),
        "received_in_set_up_gb": received_gb(set_ups),
        "received_until_batch_gb": received_gb(batches),
        "load": round(os.getloadavg()[0], 1),
    }


def main() -> None:
    """Print the result as JSON. All processes end with this one."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--lose", choices=["node", "worker"], default="node")
    lose = parser.parse_args().lose
    if os.getpid() != 1:
        private = ["unshare", "--net", "--mount", "--pid", "--kill-child", "--mount-proc"]
        os.execvp("unshare", [*private, sys.executable, "-m", __spec__.name, *sys.argv[1:]])
    os.environ["OMP_NUM_THREADS"] = "1"
    make_network()
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        bare_s = bare_socket_s(Path(name))
        print(
            json.dumps(
                {"lose": lose, "bare_socket_s": round(bare_s, 1)} | measure(Path(name), lose)
            )
        )


if __name__ == "__main__":
    main()
