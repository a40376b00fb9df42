"""Run an action on all ranks so that either all succeed, or all raise an error that names the
failed rank.

Otherwise a rank that cannot read a file, for example, would leave the others in a collective.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TypeVar

from msgspec import Struct

from unbroken.agent.client import as_exception
from unbroken.core.errors import StepLost, UnbrokenError
from unbroken.core.host.os import available_memory_bytes, boot_id
from unbroken.core.limits import MAX_DESCRIPTION_CHARS, TASK_TIMEOUT_S
from unbroken.core.ports import Clock
from unbroken.core.protocol.messages import Error
from unbroken.core.restarts.relayed import relayed
from unbroken.training.collectives.exchange import Exchange, ExchangeFailed

T = TypeVar("T")

LOOK_S = 0.2


class _Outcome(Struct, frozen=True):
    kind: str = ""
    text: str = ""
    code: int = 1


def together(exchange: Exchange, action: Callable[[], T]) -> T:
    """Run `action` on this rank, then gather every rank's outcome.

    Use it only for start-up and recovery.
    """
    outcome = _Outcome()
    failure = None
    result = None
    try:
        result = action()
    except Exception as error:  # noqa: BLE001
        # Kept and raised below, after the others have been told.
        failure = error
        code = error.exit_code if isinstance(error, UnbrokenError) else 1
        outcome = _Outcome(
            kind=type(error).__name__, text=str(error)[:MAX_DESCRIPTION_CHARS], code=code
        )
    outcomes = exchange.share(outcome, _Outcome)
    if failure is not None:
        raise failure
    for rank, other in enumerate(outcomes):
        if other.kind:
            said = Error(kind=other.kind, text=f"rank {rank}: {other.text}", code=other.code)
            raise relayed(as_exception(said))
    return result  # type: ignore[return-value]


def on_rank_0(exchange: Exchange, action: Callable[[], T]) -> T | None:
    """Like `together`, for an action that only rank 0 runs."""
    return together(exchange, lambda: action() if exchange.rank == 0 else None)


@contextmanager
def as_step_lost(what: str) -> Iterator[None]:
    """Turn a failed collective into StepLost, where it cannot be repeated."""
    try:
        yield
    except ExchangeFailed as error:
        raise StepLost(f"{what}: {error}") from error


def as_connection_lost(when: str) -> AbstractContextManager[None]:
    """Like `as_step_lost`. `when` begins the sentence, as in "after step 7,"."""
    return as_step_lost(f"{when} the connection between the ranks is lost")


def within_memory(
    exchange: Exchange, action: Callable[[], T], need_bytes: int, clock: Clock, name: str = ""
) -> T:
    """Like `together`, for a long action that needs `need_bytes` of host memory.

    Can be used once per connection and `name`.

    All hosts work at once, each on as many ranks as fit into its memory. Ranks wait on the store,
    because a collective would time out. After a failure, the ranks that were waiting for that one
    skip the action.
    """
    if exchange.world_size == 1:
        return together(exchange, action)
    hosts = exchange.share(
        (boot_id(), available_memory_bytes() // max(1, need_bytes)), tuple[str, int]
    )
    local = [rank for rank, (host, _) in enumerate(hosts) if host == hosts[exchange.rank][0]]
    # If n ranks fit into the host's memory, each waits for the rank that is n places before it.
    before = local.index(exchange.rank) - max(1, hosts[local[0]][1])
    store = exchange.store
    key = f"turn {name} of"
    deadline_s = clock.monotonic() + TASK_TIMEOUT_S

    def wait_for(who: str) -> bytes:
        while not store.check([f"{key} {who}"]):
            if clock.monotonic() > deadline_s:
                raise TimeoutError(f"waited {TASK_TIMEOUT_S:g} s for {who} to finish")
            clock.sleep(LOOK_S)
        return bytes(store.get(f"{key} {who}"))

    def turn() -> T | None:
        outcome, result = b"failed", None
        try:
            if before < 0 or wait_for(f"rank {local[before]}") == b"done":
                result, outcome = action(), b"done"
        finally:
            store.set(f"{key} rank {exchange.rank}", outcome)
            if store.add(f"turns {name}", 1) == exchange.world_size:
                store.set(f"{key} all ranks", b"done")
            wait_for("all ranks")
        return result

    return together(exchange, turn)  # type: ignore[return-value]
