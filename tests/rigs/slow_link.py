"""A slow TCP link to a local S3 server, which can be cut at any byte."""

from __future__ import annotations

import socket
import sys
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from tests.rigs.s3_server import S3Server


class SlowLink:
    """Forwards `bytes_per_s` over all connections and both directions, and drops them once
    `num_bytes` reaches `cut_at`.
    """

    def __init__(self, server: S3Server, bytes_per_s: float) -> None:
        self._target = ("127.0.0.1", int(server.endpoint.rpartition(":")[2]))
        self._bytes_per_s = bytes_per_s
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._lock = threading.Lock()
        self.endpoint = f"http://127.0.0.1:{self._listener.getsockname()[1]}"
        self.num_bytes, self.cut_at = 0, sys.maxsize
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        self.cut_at = 0
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _serve(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(
                    target=self._connect, args=(self._listener.accept()[0],), daemon=True
                ).start()

    def _connect(self, client: socket.socket) -> None:
        with suppress(OSError), client, socket.create_connection(self._target) as server:
            responses = threading.Thread(target=self._forward, args=(server, client), daemon=True)
            responses.start()
            self._forward(client, server)
            responses.join()

    def _forward(self, source: socket.socket, sink: socket.socket) -> None:
        with suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while block := source.recv(1 << 18):
                with self._lock:
                    passed = block[: max(0, self.cut_at - self.num_bytes)]
                    self.num_bytes += len(passed)
                    time.sleep(len(passed) / self._bytes_per_s)
                sink.sendall(passed)
                if len(passed) < len(block):
                    break
        for end in (source, sink):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)


def profile(name: str, server: S3Server, endpoint: str) -> str:
    """Return an AWS config section that reaches `server` through `endpoint`."""
    keys = f"aws_access_key_id = {server.key}\naws_secret_access_key = {server.secret}\n"
    return f"[profile {name}]\nendpoint_url = {endpoint}\nregion = us-east-1\n{keys}"
