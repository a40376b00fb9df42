"""One HTTP request to a service of the cluster, such as a metadata server or an exporter."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import NamedTuple
from urllib.parse import SplitResult


class Answer(NamedTuple):
    """An HTTP response. `is_whole` is False if the body has ended early, or exceeds `max_bytes`."""

    status: int
    body: bytes
    is_whole: bool


def request(
    method: str,
    url: SplitResult,
    *,
    timeout_s: float,
    max_bytes: int = 0,
    headers: Mapping[str, str] | None = None,
    body: bytes | None = None,
    ca_file: Path | None = None,
) -> Answer:
    """Ask exactly this address: no proxy is used, and no redirect is followed.

    Raises OSError, whose text has no header, because one may hold a token.
    """
    import ssl  # every launcher imports this module, and few make a request
    from http.client import HTTPConnection, HTTPException, HTTPSConnection

    try:
        if url.scheme == "https":
            context = ssl.create_default_context(cafile=ca_file)
            connection: HTTPConnection = HTTPSConnection(
                url.netloc, timeout=timeout_s, context=context
            )
        else:
            connection = HTTPConnection(url.netloc, timeout=timeout_s)
        with closing(connection):
            target = url.path + (f"?{url.query}" if url.query else "")
            connection.request(method, target, body, headers or {})
            with connection.getresponse() as response:
                data = response.read(max_bytes + 1)
                is_whole = len(data) <= max_bytes and not response.length
                return Answer(response.status, data, is_whole)
    except (HTTPException, ValueError) as error:
        raise OSError(f"no valid HTTP answer ({type(error).__name__})") from None
