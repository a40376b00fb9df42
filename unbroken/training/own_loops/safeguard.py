"""Let an attached loop train on without unbroken after a bug in one of our hooks (invariant I23).

The hooks contain collectives, so all ranks must stop calling them. The rank that meets the error
says so in the store, and then drops our private process group. Its peers' next collective fails,
they find the notice, and turn off too. The script's groups are untouched.
"""

from __future__ import annotations

import contextlib
import functools
import signal
from collections.abc import Callable, Iterator
from typing import Concatenate, ParamSpec, Protocol, TypeVar, cast

from unbroken.core.errors import GaveUp, StepLost
from unbroken.core.interpreter.meter import METER, metered
from unbroken.core.interpreter.optional_part import OptionalPart
from unbroken.training.collectives.exchange import ExchangeFailed
from unbroken.training.collectives.turned_off import (
    REMEDY,
    has_turned_off,
    post_notice,
    posted_cause,
)
from unbroken.training.internal_faults import is_own_fault
from unbroken.training.session.session import Session
from unbroken.worker.attach.trainings import has_trained, may_train_plain
from unbroken.worker.exits import uncatchable

P = ParamSpec("P")
T = TypeVar("T")
Owner = TypeVar("Owner", bound="HasSafeguard")


class Safeguard(OptionalPart):
    """Wraps all that unbroken does between an external loop's restore and its end, and turns it off
    after an error of ours.

    Args:
        session: An open session.
        has_given_up: Returns True once the loop is known to be unsound, as during a rollback. Any
            error then ends the job.
        stop_driver: Makes the driver save nothing more.
    """

    def __init__(
        self, session: Session, has_given_up: Callable[[], bool], stop_driver: Callable[[], None]
    ) -> None:
        super().__init__("unbroken", is_own=self._counts, on_off=self._leave)
        self._session = session
        self._has_given_up = has_given_up
        self._stop_driver = stop_driver
        self._may_train_plain = may_train_plain(session.context.settings.directory)

    def call(self, action: Callable[[], T]) -> T | None:
        return super().call(functools.partial(_run, action))

    @contextlib.contextmanager
    def guard(self) -> Iterator[None]:
        """Also keep our requests to restart or stop from an attached script."""
        with uncatchable(has_trained(), self._session.leave), super().guard():
            yield

    def _counts(self, error: Exception) -> bool:
        """Return True if the error turns us off: it is our bug, or a peer has turned off."""
        if self._has_given_up() and not self.is_off:
            return False
        if isinstance(error.__cause__ if isinstance(error, StepLost) else error, ExchangeFailed):
            return self.is_off or has_turned_off(self._session.exchange)
        return is_own_fault(error)

    def turn_off_on_all_ranks(self, reason: str, remedy: str) -> None:
        """Turn off without an error, for a cause that all ranks have just learnt together."""
        self.is_off = True
        self._leave(reason, remedy)

    def _leave(self, reason: str, remedy: str = REMEDY) -> None:
        """Tell the peers, and release all of unbroken. Raises GaveUp if the job must not go on."""
        session, context = self._session, self._session.context
        is_first = post_notice(session.exchange)
        reason, remedy = posted_cause(session.exchange) or (reason, remedy)
        steps = [
            session.exchange.abandon,
            context.connections.watchdog.stop,
            self._stop_driver,
            session.stop.remove,
        ]
        steps.append(lambda: context.connections.launcher.report("leaves"))
        must_stop = context.config.if_unprotected == "stop" or not self._may_train_plain
        if is_first and not must_stop:
            steps.append(
                lambda: session.checkpointer.protection.reject(
                    session.counters.step + 1, reason, remedy
                )
            )
        for step in steps:
            with contextlib.suppress(Exception):  # the bug may be in any of them
                step()
        if must_stop:
            raise GaveUp(reason)
        if session.stop.requested:  # no further boundary will act on the stop request
            signal.raise_signal(signal.Signals[session.stop.name])


class HasSafeguard(Protocol):
    """The owner of `guarded` hooks. Its safeguard is None until its run is open."""

    @property
    def safeguard(self) -> Safeguard | None: ...


@metered
def _run(action: Callable[[], T]) -> T:
    return action()


def guarded(method: Callable[Concatenate[Owner, P], T]) -> Callable[Concatenate[Owner, P], T]:
    """Decorate a hook, which is then metered, and does nothing once the safeguard is off."""
    measured = metered(method)

    @functools.wraps(method)
    def hook(owner: Owner, /, *args: P.args, **kwargs: P.kwargs) -> T:
        safeguard = owner.safeguard
        if safeguard is None:
            return method(owner, *args, **kwargs)
        if not safeguard.is_off:
            # Like `Safeguard.call`, which takes four more calls.
            try:
                return (measured if METER.began_s is None else method)(owner, *args, **kwargs)
            except BaseException:
                with safeguard.guard():
                    raise
        return cast(T, None)

    return hook
