"""The monitor's connection to the user's webhook or command."""

from __future__ import annotations

import shlex
import threading

import msgspec

from unbroken.cluster.health.options import is_webhook
from unbroken.core.log import logger
from unbroken.health.collectors import tools

NOTIFY_TIMEOUT_S = 10.0


def notify(target: str, document: object) -> None:
    """Post JSON to a URL, or pass it to a command's standard input.

    Logs a failure without `target`, which may hold a token.
    """
    thread = threading.Thread(
        target=_deliver, args=(target, msgspec.json.encode(document) + b"\n"), daemon=True
    )
    thread.start()
    thread.join(NOTIFY_TIMEOUT_S)


def _deliver(target: str, body: bytes) -> None:
    from http.client import HTTPException
    from urllib.error import HTTPError
    from urllib.request import Request, urlopen

    try:
        if is_webhook(target):
            urlopen(
                Request(target, body, {"Content-Type": "application/json"}),
                timeout=NOTIFY_TIMEOUT_S,
            ).close()
        elif code := tools.run(shlex.split(target), NOTIFY_TIMEOUT_S, body)[0]:
            logger.warning("health_notify failed: exit code %d", code)
    except HTTPError as error:
        error.close()
        logger.warning("health_notify failed: HTTP status %d", error.code)
    except (OSError, ValueError, HTTPException) as error:
        logger.warning(
            "health_notify failed: %s",
            error if isinstance(error, OSError) else type(error).__name__,
        )
