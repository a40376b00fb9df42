"""A synthetic DCGM exporter, which gives each of the demo's nodes a GPU that can be made
to fail.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

ERRORS_PER_SCRAPE = 1200
FATAL_SCRAPE = 8
"""The GPU is suspect from the first scrape on, and failing from this one."""


class Exporter(HTTPServer):
    """Serves one trace for each node on loopback.

    Add a node's name to `failing` to make its corrected memory errors grow.
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.failing: set[str] = set()
        self._scrapes: Counter[str] = Counter()

    def url(self, node: str) -> str:
        """Return the value of `health_dcgm` for a node."""
        return f"http://127.0.0.1:{self.server_port}/{node}"

    def scrape(self, node: str) -> str:
        """Return the node's next readings."""
        self._scrapes[node] += node in self.failing
        count = self._scrapes[node]
        readings = {
            "GPU_TEMP": 60,
            "ECC_SBE_VOL_TOTAL": count * ERRORS_PER_SCRAPE,
            "ROW_REMAP_FAILURE": int(count >= FATAL_SCRAPE),
        }
        return "".join(
            f'DCGM_FI_DEV_{name}{{gpu="0",modelName="synthetic"}} {value}\n'
            for name, value in readings.items()
        )

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignore a client that was killed during its request."""


class _Handler(BaseHTTPRequestHandler):
    server: Exporter
    timeout = 2

    def do_GET(self) -> None:
        self.wfile.write(
            f"HTTP/1.0 200 OK\r\n\r\n{self.server.scrape(self.path.lstrip('/'))}".encode()
        )

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def serving() -> Iterator[Exporter]:
    """Run an exporter in a thread."""
    with Exporter() as exporter:
        threading.Thread(target=exporter.serve_forever, name="exporter", daemon=True).start()
        try:
            yield exporter
        finally:
            exporter.shutdown()
