"""The notice that a rank leaves in the store when unbroken turns off there, as after a bug (I23).

That rank drops unbroken's process group, so the next collective fails on the other ranks. The
notice tells them that no rank was lost. Its key includes `Exchange.token`, which only the ranks
know, because a forged notice would keep the job from saving its last step.
"""

from __future__ import annotations

import contextlib

import msgspec

from unbroken.core.interpreter.optional_part import REPORT
from unbroken.training.collectives.exchange import Exchange
from unbroken.worker.restarting import StoreThread

REMEDY = f"Training continues without snapshots until the job restarts. {REPORT}"

STORE_WAIT_S = 2.0
"""The store may have been on a node that is lost, and the error about that must not be held up."""

_NOTICE = "turned off"
_CAUSE = "turned off by"


def has_turned_off(exchange: Exchange) -> bool:
    """Return True if any rank has left the group on purpose."""
    found: list[bool] = []

    def look() -> None:
        with contextlib.suppress(RuntimeError):
            found.append(exchange.store.check([_NOTICE + exchange.token]))

    if exchange.store is not None:
        thread = StoreThread(look, name="unbroken-notice")
        thread.start()
        thread.join(STORE_WAIT_S)
    return any(found)


def post_notice(exchange: Exchange) -> bool:
    """Leave the notice, before the group is dropped. Returns True on the first rank to do so."""
    return exchange.store is None or bool(exchange.store.add(_NOTICE + exchange.token, 1) == 1)


def leave_for(exchange: Exchange, reason: str, remedy: str) -> None:
    """Make all ranks turn off at their next collective, and say why. Safe in any thread."""
    exchange.store.set(_CAUSE + exchange.token, msgspec.json.encode([reason, remedy]))
    # Adding 0 creates the notice, and leaves it to `post_notice` to count the first rank.
    exchange.store.add(_NOTICE + exchange.token, 0)
    exchange.abandon()


def posted_cause(exchange: Exchange) -> tuple[str, str] | None:
    """Return the reason and the remedy that any rank has given to `leave_for`."""
    key = _CAUSE + exchange.token
    if exchange.store is None or not exchange.store.check([key]):
        return None
    return msgspec.json.decode(exchange.store.get(key), type=tuple[str, str])
