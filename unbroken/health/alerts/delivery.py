"""Make one attempt to deliver alerts, and tell from the answer whether a retry can help.

`outbox.py` calls `deliver` and schedules the retries. `unbroken doctor` calls it for a test alert.
"""

from __future__ import annotations

import contextlib
import json
import re
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple
from urllib.parse import urlsplit

import msgspec

from unbroken import __version__
from unbroken.core.ports import SystemClock, unix_time
from unbroken.health.alerts.services import Service, is_url, message_text, resolve
from unbroken.health.collectors import tools

TIMEOUT_S = 10.0
MAX_ANSWER_BYTES = 1 << 16
MAX_QUOTED_CHARS = 200
MIN_TOKEN_CHARS = 8

CHAT_HEADERS = {
    "Content-Type": "application/json; charset=utf-8",
    # Discord requires an agent of this form, and may block urllib's.
    "User-Agent": f"DiscordBot (unbroken, {__version__})",
}


@dataclass(frozen=True)
class Destination:
    """Where alerts go: `health_notify`, and the secret that signs them."""

    target: str = field(repr=False)
    secret: str | None = field(default=None, repr=False)

    @property
    def service(self) -> Service | None:
        """None for a command or another URL, which get each alert as JSON."""
        return resolve(self.target)[0]


class Undelivered(NamedTuple):
    """Why an attempt has failed.

    Attributes:
        reason: Holds no secret.
        may_pass: A later attempt may succeed.
        retry_after_s: The wait that the receiver has asked for.
    """

    reason: str
    may_pass: bool = False
    retry_after_s: float = 0.0


class _Answer(NamedTuple):
    status: int
    text: str
    retry_after_s: float


def deliver(destination: Destination, alerts: Sequence[dict[str, Any]]) -> Undelivered | None:
    """Send alerts as one message, and return None if it was accepted.

    Only a chat service takes more than one alert.
    """
    from http.client import HTTPException
    from urllib.error import URLError

    service, target = resolve(destination.target)
    try:
        if service is not None:
            return _send_to_chat(service, target, destination.secret, alerts)
        (alert,) = alerts
        return _send_json(target, msgspec.json.encode(alert) + b"\n")
    except (OSError, HTTPException) as error:
        # URLError means that the request was not sent. After any other error, the receiver may
        # have acted on it, and only a chat can take a duplicate without harm.
        may_pass = isinstance(error, URLError) or service is not None
        reason = str(error) if isinstance(error, OSError) else type(error).__name__
        return Undelivered(reason, may_pass)
    except ValueError as error:  # its message may quote the URL
        return Undelivered(type(error).__name__)


def _send_json(target: str, body: bytes) -> Undelivered | None:
    if not is_url(target):
        code, _ = tools.run(shlex.split(target), TIMEOUT_S, body)
        return Undelivered(f"exit code {code}") if code else None
    answer = _post(target, body, {"Content-Type": "application/json"})
    if answer.status < 300:
        return None
    may_pass = answer.status in (429, 503)
    return Undelivered(f"HTTP status {answer.status}", may_pass, answer.retry_after_s)


def _send_to_chat(
    service: Service, url: str, secret: str | None, alerts: Sequence[dict[str, Any]]
) -> Undelivered | None:
    text = "\n\n".join(map(message_text, alerts))
    post = service.post(url, text, secret, unix_time(SystemClock()))
    answer = _post(post.url, msgspec.json.encode(post.body), CHAT_HEADERS)
    try:
        content = json.loads(answer.text)
    except (ValueError, RecursionError):
        content = answer.text.strip()
    if answer.status < 300 and service.is_accepted(content):
        return None
    is_busy = answer.status in (408, 429) or service.is_busy(content)
    quoted = " ".join(_without_secrets(answer.text, post.url, secret).split())[:MAX_QUOTED_CHARS]
    return Undelivered(
        f"{service.name} refused the message with HTTP status {answer.status}: {quoted}",
        is_busy or answer.status >= 500,
        service.retry_after_s(content, answer.retry_after_s),
    )


def _post(url: str, body: bytes, headers: dict[str, str]) -> _Answer:
    from http.client import HTTPException
    from urllib.error import HTTPError
    from urllib.request import Request, urlopen

    try:
        response = urlopen(Request(url, body, headers), timeout=TIMEOUT_S)
    except HTTPError as error:
        response = error
    with response:
        text = ""
        # The status is the answer of a receiver that sends no whole body.
        with contextlib.suppress(OSError, HTTPException):
            text = response.read(MAX_ANSWER_BYTES).decode(errors="replace")
        wait = re.fullmatch(r"\d{1,4}(\.\d+)?", response.headers.get("Retry-After", "").strip())
        return _Answer(response.status, text, float(wait[0]) if wait else 0.0)


def _without_secrets(text: str, url: str, secret: str | None) -> str:
    """Hide the secret and the URL's long values, since an error page may quote the request."""
    parts = urlsplit(url)
    values = [*parts.path.split("/"), *re.findall(r"=([^&]*)", parts.query)]
    for value in (secret, *(value for value in values if len(value) >= MIN_TOKEN_CHARS)):
        if value:
            text = text.replace(value, "<hidden>")
    return text
