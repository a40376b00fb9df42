"""Take a node from an unchanged, elastic job, and give it another one later."""

import contextlib
import socket

import psutil

from tests.rigs.ports import reserve_port


def shrink_and_grow(start, least, most, *, lose_in, grow_in):
    """Return the first node's finished `Job`.

    `start` takes its options, and the last two are moments of the saboteur, such as "step:5".
    """
    port = reserve_port()
    flags = (
        f"--nnodes {least}:{most} --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{port} "
        "--local-addr 127.0.0.1"
    )
    flags += " --rdzv-conf last_call_timeout=600"
    holds = [f"{moment}:0:hold" for moment in (lose_in, grow_in)]
    nodes = []

    def add_node():
        name = f"node{len(nodes)}"
        env = {
            "UNBROKEN_HEALTH_NODE": name,
            "UNBROKEN_FAILURE_DOMAIN": name,
            "UNBROKEN_HANG_TIMEOUT": "15m",
        }
        nodes.append(start(attach=flags.split(), kills=",".join(holds), name=name, env=env))
        return nodes[-1]

    try:
        first = add_node()
        first.wait_for(lambda: _is_listening(port), "it hosts the meeting")
        for _ in range(most - 1):
            lost = add_node()
        first.wait_for((first.folder / holds[0]).exists, "it trains on all nodes")
        _kill(lost)
        first.wait_for((first.folder / holds[1]).exists, "it trains on fewer nodes")
        add_node()
        first.wait_for(lambda: "grows" in first.errors, "it is about to grow")
        first.release()
        for node in nodes:
            if node is not lost:
                node.finish()
        return first
    finally:
        for node in nodes:
            _kill(node)


def _is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def _kill(node):
    if node.process.poll() is not None:
        return
    launcher = psutil.Process(node.process.pid)
    for process in [launcher, *launcher.children(recursive=True)]:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()
    node.process.wait()
