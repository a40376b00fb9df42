"""HTTP between agents, for bulk data.

Requests and replies are signed with the job's secret, which never travels.

A signature covers the length and the XXH3 checksum of the body. It rejects strangers, impostors and
corruption at memory bandwidth. It does not hide the data, and XXH3 does not resist an attacker who
can rewrite packets. Protection against either needs TLS: see `tls_context`.
"""

from __future__ import annotations

import contextlib
import hmac
import os
import socket
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPResponse, HTTPSConnection
from http.server import BaseHTTPRequestHandler
from typing import Any

import numpy as np
from xxhash import xxh3_128, xxh3_128_hexdigest

from unbroken.core.errors import Refused, describe
from unbroken.core.host.hosts import TLS_VARIABLE, is_loopback, listen, node_timeout_s
from unbroken.core.host.os import yield_to_others
from unbroken.core.limits import REPLY_TIMEOUT_S
from unbroken.core.ports import environment

BLOCK_BYTES = 4 << 20
"""Timeouts and rate limits apply to each block of a reply."""

MAX_REQUEST_BYTES = 16 << 20

MAX_STRANGERS = 128
"""Connections that have not sent a signed request yet.

One more closes the oldest, so idle ones cannot keep peers out.
"""

Answer = Callable[[bytes], tuple[Sequence[bytes | memoryview], Callable[[], None] | None]]
"""Maps a request to the parts of its reply, and a check that raises if they have changed since.

Without a check, the reply is *bulk*: it has no checksum, because the client knows one.
"""

_LOWER_EFFORT, _BULK_PRIORITY = 0x20, 2  # DSCP CS1, and TC_PRIO_BULK


class RemoteError(Exception):
    """The server could not answer the request, or its reply was corrupt."""


def tls_context(*, is_server: bool) -> ssl.SSLContext | None:
    """Return a context for mutual TLS if UNBROKEN_PEER_TLS names a folder with ca.crt, tls.crt and
    tls.key.

    Host names are not checked, because peers are known by address and prove their job with the
    secret.

    Raises:
        Refused: The files cannot be loaded.
    """
    if not (folder := environment(TLS_VARIABLE)):
        return None
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_REQUIRED
    try:
        context.load_verify_locations(os.path.join(folder, "ca.crt"))
        context.load_cert_chain(
            os.path.join(folder, "tls.crt"), os.path.join(folder, "tls.key"), password=""
        )
    except OSError as error:
        raise Refused(
            f"{TLS_VARIABLE}={folder}: {error}. The folder needs ca.crt, tls.crt and an "
            "unencrypted tls.key, as PEM"
        ) from None
    return context


def _sign(secret: bytes, *fields: object) -> str:
    return hmac.digest(secret, repr(fields).encode(), "sha256").hex()


def _is_signed(signature: str, secret: bytes, *fields: object) -> bool:
    return hmac.compare_digest(signature.encode(), _sign(secret, *fields).encode())


class HttpServer:
    """Answers signed POST requests on a free port, with a thread for each connection.

    Args:
        host: This node's address. The port is on loopback if that is a loopback address, and
            otherwise on all interfaces.
        secret: The job's secret.
        new_answer: Called once for each connection.

    Raises:
        Refused: The TLS files cannot be loaded.
    """

    def __init__(self, host: str, secret: bytes, new_answer: Callable[[], Answer]) -> None:
        self.secret = secret
        self.new_answer = new_answer
        self._tls = tls_context(is_server=True)
        self.host = "127.0.0.1" if is_loopback(host) else host
        self._listener = listen(self.host if is_loopback(self.host) else "", 0)
        self._listener.listen(1024)
        self.port: int = self._listener.getsockname()[1]
        self._lock = threading.Lock()
        self._open: set[socket.socket] = set()
        self._strangers: list[socket.socket] = []
        self._is_closed = False
        threading.Thread(target=self._accept, name="snapshot-server", daemon=True).start()

    def close(self) -> None:
        """Close the port and all connections."""
        with self._lock:
            self._is_closed = True
            for one in (self._listener, *self._open):
                _interrupt(one)

    def trust(self, connection: socket.socket) -> None:
        """Stop counting a connection as a stranger."""
        with self._lock, contextlib.suppress(ValueError):
            self._strangers.remove(connection)

    def _accept(self) -> None:
        with self._listener:
            while not self._is_closed:
                try:
                    connection = self._listener.accept()[0]
                    if self._tls is not None:
                        connection = self._tls.wrap_socket(
                            connection, server_side=True, do_handshake_on_connect=False
                        )
                    threading.Thread(
                        target=self._serve, args=(connection,), name="snapshot-reader", daemon=True
                    ).start()
                except (OSError, RuntimeError):  # closed, or out of descriptors or threads
                    time.sleep(0.01)

    def _serve(self, connection: socket.socket) -> None:
        with self._lock:
            self._open.add(connection)
            self._strangers.append(connection)
            if len(self._strangers) > MAX_STRANGERS:
                _interrupt(self._strangers.pop(0))
        try:
            with contextlib.suppress(OSError, ValueError):
                if not self._is_closed:
                    # The base class only stores its server.
                    _Handler(connection, ("", 0), self)  # type: ignore[arg-type]
        finally:
            self.trust(connection)
            with self._lock:
                self._open.remove(connection)
                connection.close()


def _interrupt(connection: socket.socket) -> None:
    """Wake the thread that waits on a socket.

    `SSLSocket.shutdown` would also switch off its encryption.
    """
    with contextlib.suppress(OSError):
        socket.socket.shutdown(connection, socket.SHUT_RDWR)


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    timeout = REPLY_TIMEOUT_S
    error_message_format = server_version = sys_version = ""
    server: Any
    _answer: Answer | None = None

    def do_POST(self) -> None:
        signature, length, checksum = (
            self.headers.get(name, "") for name in ("X-Signature", "Content-Length", "X-Checksum")
        )
        if not _is_signed(signature, self.server.secret, "request", length, checksum):
            self.send_error(HTTPStatus.FORBIDDEN)
        elif not 0 <= int(length) <= MAX_REQUEST_BYTES:
            self.send_error(HTTPStatus.REQUEST_ENTITY_TOO_LARGE)
        elif xxh3_128_hexdigest(request := self.rfile.read(int(length))) != checksum:
            self.send_error(HTTPStatus.BAD_REQUEST)
        else:
            self.server.trust(self.connection)
            self._answer = self._answer or self.server.new_answer()
            try:
                parts, check = self._answer(request)
                status, checksum = HTTPStatus.OK, ""
                if self.headers.get("X-Priority") == "low":
                    _step_back(self.connection)
                if check is not None:
                    checksum = _checksum_of(parts)
                    # Check last: the checksum shows the client any change after this point.
                    check()
            except Exception as error:  # noqa: BLE001  no request may end the server
                parts = [describe(error).encode(errors="replace")]
                status, checksum = HTTPStatus.UNPROCESSABLE_ENTITY, _checksum_of(parts)
            self._reply(signature, status, parts, checksum)

    def _reply(
        self,
        request_signature: str,
        status: int,
        parts: Sequence[bytes | memoryview],
        checksum: str,
    ) -> None:
        length = str(sum(map(len, parts)))
        self.send_response_only(status)
        self.send_header("Content-Length", length)
        self.send_header("X-Checksum", checksum)
        self.send_header(
            "X-Signature",
            _sign(self.server.secret, request_signature, int(status), length, checksum),
        )
        self.end_headers()
        for part in parts:
            for start in range(0, len(part), BLOCK_BYTES):
                self.connection.sendall(memoryview(part)[start : start + BLOCK_BYTES])

    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing, so that strangers cannot fill the agent's log."""


def _step_back(connection: socket.socket) -> None:
    """Lower the priority of this thread and of its connection's packets, for as long as
    they last.
    """
    yield_to_others()
    with contextlib.suppress(OSError):
        connection.setsockopt(socket.IPPROTO_IP, socket.IP_TOS, _LOWER_EFFORT)
        if connection.family == socket.AF_INET6:
            connection.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_TCLASS, _LOWER_EFFORT)
        # Last, because IP_TOS resets it.
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, _BULK_PRIORITY)


def _checksum_of(parts: Sequence[bytes | memoryview]) -> str:
    found = xxh3_128()
    for part in parts:
        found.update(part)
    return found.hexdigest()


class HttpClient:
    """One connection to an `HttpServer`, opened on demand.

    A server that is silent for `node_timeout_s` counts as lost.

    `pace` is called with the size of each block that has arrived, and may sleep or raise.
    """

    def __init__(
        self,
        host: str,
        port: int,
        secret: bytes,
        tls: ssl.SSLContext | None,
        pace: Callable[[int], None],
    ) -> None:
        self._secret = secret
        self._pace = pace
        timeout_s = node_timeout_s()
        self._http = (
            HTTPSConnection(host, port, timeout=timeout_s, context=tls)
            if tls
            else HTTPConnection(host, port, timeout=timeout_s)
        )

    def post(
        self, request: bytes, into: Sequence[memoryview] = (), *, is_urgent: bool = True
    ) -> memoryview:
        """Return the verified reply. A bulk reply goes `into` these, and the caller verifies it.

        After a request that is not urgent, the connection yields the CPU and the network to others.

        Raises:
            RemoteError: The server reports an error, or the reply is corrupt.
            OSError: The server cannot be reached, refuses the request or does not know the secret.
        """
        length, checksum = str(len(request)), xxh3_128_hexdigest(request)
        headers = {
            "Content-Length": length,
            "X-Checksum": checksum,
            "X-Priority": "normal" if is_urgent else "low",
            "X-Signature": _sign(self._secret, "request", length, checksum),
        }
        try:
            try:
                response = self._send(request, headers)
            except (ConnectionError, ssl.SSLEOFError):  # the server has closed an idle connection
                self.close()
                response = self._send(request, headers)
            with response:
                return self._receive(response, headers["X-Signature"], into)
        except BaseException as error:
            self.close()
            if isinstance(error, HTTPException):
                raise ConnectionError("the reply is not HTTP") from None
            raise

    def close(self) -> None:
        """Close the connection. The next request opens another."""
        self._http.close()

    def _send(self, request: bytes, headers: dict[str, str]) -> HTTPResponse:
        self._http.request("POST", "/", request, headers)
        return self._http.getresponse()

    def _receive(
        self, response: HTTPResponse, request_signature: str, into: Sequence[memoryview]
    ) -> memoryview:
        signature, length, checksum = (
            response.getheader(name, "") for name in ("X-Signature", "Content-Length", "X-Checksum")
        )
        if not _is_signed(
            signature, self._secret, request_signature, response.status, length, checksum
        ):
            raise ConnectionError(f"HTTP status {response.status} without a valid signature")
        if into and response.status == HTTPStatus.OK:
            if int(length) != (size_bytes := sum(map(len, into))):
                raise RemoteError(f"sent {length} bytes in place of {size_bytes}")
            for place in into:
                self._fill(place, response, lambda block: None)
            return memoryview(b"")
        # NumPy asks for huge pages and does not clear them.
        body, found = np.empty(int(length), np.uint8).data, xxh3_128()
        self._fill(body, response, found.update)
        if found.hexdigest() != checksum:
            raise RemoteError("changed during the transfer")
        if response.status != HTTPStatus.OK:
            raise RemoteError(str(body, errors="replace"))
        return body

    def _fill(
        self, body: memoryview, response: HTTPResponse, arrived: Callable[[memoryview], None]
    ) -> None:
        for start in range(0, len(body), BLOCK_BYTES):
            block = body[start : start + BLOCK_BYTES]
            if response.readinto(block) < len(block):
                raise ConnectionError("the connection closed during the reply")
            arrived(block)
            self._pace(len(block))
