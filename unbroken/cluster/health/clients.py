"""The monitor's connections: to the node agent, and to the user's webhook or command."""

from __future__ import annotations

import contextlib
import os
import shlex
import threading
from collections.abc import Sequence

import msgspec

from unbroken.agent.channel import connect
from unbroken.cluster.health.options import is_webhook
from unbroken.core.errors import UnbrokenError
from unbroken.core.log import logger
from unbroken.core.messages import Hello, Message, Note, Status, StatusReply
from unbroken.health.collectors import tools

AGENT_TIMEOUT_S = 5.0
NOTIFY_TIMEOUT_S = 10.0


def ask_agent(run: tuple[str, str, int] | None, notes: Sequence[Note] = ()) -> StatusReply | None:
    """Deliver `notes` and return the agent's status, or None if no agent answers. An observer does not keep the agent alive."""
    if run is None:
        return None
    directory, lineage, first_rank = run
    with contextlib.suppress(OSError, UnbrokenError), contextlib.closing(connect(directory, False, lineage, first_rank)) as channel:
        messages: list[Message] = [Hello(role="observer", pid=os.getpid()), *notes, Status()]
        for message in messages:
            channel.send(message)
        channel.receive(AGENT_TIMEOUT_S)
        if isinstance(reply := channel.receive(AGENT_TIMEOUT_S)[0], StatusReply):
            return reply
    return None


def notify(target: str, document: object) -> None:
    """Post JSON to a URL, or pass it to a command's standard input. Logs a failure without `target`, which may hold a token."""
    thread = threading.Thread(target=_deliver, args=(target, msgspec.json.encode(document) + b"\n"), daemon=True)
    thread.start()
    thread.join(NOTIFY_TIMEOUT_S)


def _deliver(target: str, body: bytes) -> None:
    from http.client import HTTPException
    from urllib.error import HTTPError
    from urllib.request import Request, urlopen

    try:
        if is_webhook(target):
            urlopen(Request(target, body, {"Content-Type": "application/json"}), timeout=NOTIFY_TIMEOUT_S).close()
        elif code := tools.run(shlex.split(target), NOTIFY_TIMEOUT_S, body)[0]:
            logger.warning("health_notify failed: exit code %d", code)
    except HTTPError as error:
        error.close()
        logger.warning("health_notify failed: HTTP status %d", error.code)
    except (OSError, ValueError, HTTPException) as error:
        logger.warning("health_notify failed: %s", error if isinstance(error, OSError) else type(error).__name__)
