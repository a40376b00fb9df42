"""A real etcd server on loopback, as a fixture."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.rigs.ports import reserve_port
from tests.rigs.waiting import wait_until


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    program, folder = Path(sys.prefix, "servers/bin/etcd"), tmp_path_factory.mktemp("etcd")
    if not program.exists():
        (pytest.fail if os.environ.get("CI") else pytest.skip)(
            "etcd is not installed: make servers"
        )
    client, peer = (f"127.0.0.1:{reserve_port()}" for _ in range(2))
    flags = (
        f"--listen-client-urls http://{client} --advertise-client-urls http://{client} "
        f"--listen-peer-urls http://{peer}"
    )
    with (
        (folder / "log").open("w") as log,
        subprocess.Popen([program, *flags.split()], cwd=folder, stderr=log) as server,
    ):
        try:
            wait_until(
                lambda: "ready to serve client requests" in (folder / "log").read_text(),
                "etcd",
                120,
            )
            yield client
        finally:
            server.kill()
