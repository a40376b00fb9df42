"""The dashboard's HTTP server. It answers GET / and GET /metrics from the watcher's latest view, and never touches the run itself."""

from __future__ import annotations

import base64
import contextlib
import hmac
import socket
import threading
from urllib.parse import urlsplit

from unbroken.core.errors import MissingExtra
from unbroken.core.hosts import is_loopback
from unbroken.core.ports import Clock
from unbroken.planner.timeline import to_unix
from unbroken.web.dashboard import dashboard_page
from unbroken.web.markup import content_security_policy
from unbroken.web.watcher import Watcher

try:
    import uvicorn
    from prometheus_client.exposition import choose_encoder
    from starlette.applications import Starlette
    from starlette.datastructures import Headers
    from starlette.middleware import Middleware
    from starlette.middleware.gzip import GZipMiddleware
    from starlette.requests import Request
    from starlette.responses import HTMLResponse, PlainTextResponse, Response
    from starlette.routing import Route
    from starlette.types import ASGIApp, Receive, Scope, Send

    from unbroken.web.metrics import RunCollector
except ModuleNotFoundError as error:
    raise MissingExtra(str(error.name).partition(".")[0], "web") from None


def make_app(watcher: Watcher, token: str | None, clock: Clock) -> Starlette:
    """Return the application. With a token, every request needs it. Without one, only requests to a loopback name are answered."""
    headers = {
        "Content-Security-Policy": content_security_policy(),
        "X-Content-Type-Options": "nosniff",
        "Referrer-Policy": "no-referrer",
        "Cache-Control": "no-store",
    }

    def page(request: Request) -> Response:
        last = request.query_params.get("last", "")
        if last and not (last.isdecimal() and len(last) < 16):
            return PlainTextResponse("last must be a number of steps, such as ?last=1000\n", 400, headers)
        html = dashboard_page(watcher.view, to_unix(clock.utc()), request.query_params.get("metric"), int(last or 0) or None)
        return HTMLResponse(html, headers=headers)

    def metrics(request: Request) -> Response:
        encode, media_type = choose_encoder(request.headers.get("accept", ""))
        return Response(encode(RunCollector(watcher.view, to_unix(clock.utc()))), headers=headers | {"Content-Type": media_type})

    middleware = [Middleware(_Guard, token), Middleware(GZipMiddleware, compresslevel=1)]
    return Starlette(routes=[Route("/", page), Route("/metrics", metrics)], middleware=middleware)


def listen(host: str, port: int) -> socket.socket:
    """Bind exactly this address. Raises OSError, with the fix, if that fails."""
    try:
        return socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise OSError(f"cannot listen on {host}, port {port} ({error.strerror}). Choose another port or address.") from None


def serve(watcher: Watcher, listener: socket.socket, token: str | None, clock: Clock) -> None:
    """Follow the run and answer requests, until SIGINT or SIGTERM."""
    stop = threading.Event()
    threading.Thread(target=watcher.follow, args=(stop,), name="watcher", daemon=True).start()
    app = make_app(watcher, token, clock)
    config = uvicorn.Config(app, log_level="error", lifespan="off", ws="none", server_header=False, timeout_graceful_shutdown=2)
    try:
        with contextlib.suppress(KeyboardInterrupt):
            uvicorn.Server(config).run([listener])
    finally:
        stop.set()


class _Guard:
    """Checks the token, or else the Host header. The latter keeps a web site from reading the page through DNS rebinding."""

    def __init__(self, app: ASGIApp, token: str | None) -> None:
        self._app, self._token = app, token

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        headers, app = Headers(scope=scope), self._app
        if self._token is not None:
            if not hmac.compare_digest(_credential(headers.get("authorization", "")), self._token.encode(errors="surrogateescape")):
                text = "Give the token as the password, with any user name, or as a bearer token.\n"
                app = PlainTextResponse(text, 401, {"WWW-Authenticate": 'Basic realm="unbroken", charset="UTF-8"'})
        elif not _names_loopback(headers.get("host", "")):
            app = PlainTextResponse("Open the dashboard as localhost, or start it with a token to use another host name.\n", 403)
        await app(scope, receive, send)


def _credential(authorization: str) -> bytes:
    scheme, _, value = authorization.partition(" ")
    if scheme.lower() == "basic":
        with contextlib.suppress(ValueError):
            return base64.b64decode(value).partition(b":")[2]
    return value.encode("latin-1") if scheme.lower() == "bearer" else b""


def _names_loopback(host: str) -> bool:
    try:
        return is_loopback(urlsplit(f"//{host}").hostname or "")
    except ValueError:
        return False
