"""What all ranks do together all do, or all know who could not and why."""

from __future__ import annotations

import threading
import time

import pytest

from tests.rigs import thread_exchange
from tests.rigs.thread_exchange import all_ranks
from unbroken.core import errors
from unbroken.core.ports import SystemClock
from unbroken.training.collectives import together as collective
from unbroken.training.collectives.exchange import Exchange
from unbroken.training.collectives.together import together, within_memory


def test_each_rank_gets_its_own_result() -> None:
    assert all_ranks(3, lambda exchange: together(exchange, lambda: exchange.rank * 2)) == [0, 2, 4]


@pytest.mark.parametrize(
    ("error", "raised", "words"),
    [
        (
            errors.LayoutMismatch("another model", ("/w",)),
            errors.LayoutMismatch,
            "^rank 1: another model$",
        ),
        (errors.NoCheckpoint("nothing there"), errors.NoCheckpoint, "^rank 1: nothing there$"),
        (ValueError("seed it"), ValueError, "^rank 1: seed it$"),
        (RuntimeError("boom"), errors.UnbrokenError, "^RuntimeError: rank 1: boom$"),
        (AssertionError("bug"), errors.UnbrokenError, "^AssertionError: rank 1: bug$"),
    ],
)
def test_the_failure_of_one_rank_is_raised_on_all_and_named(
    error: Exception, raised: type[Exception], words: str
) -> None:
    def rank(exchange: Exchange) -> str:
        def act() -> str:
            if exchange.rank == 1:
                raise error
            return "done"

        if exchange.rank == 1:
            with pytest.raises(type(error)) as own:
                together(exchange, act)
            assert own.value is error, "who failed keeps its own traceback"
        else:
            with pytest.raises(raised, match=words):
                together(exchange, act)
        return str(together(exchange, lambda: "still in step"))

    assert all_ranks(3, rank) == ["still in step"] * 3


def test_of_several_failures_others_hear_of_the_first_rank() -> None:
    def rank(exchange: Exchange) -> None:
        def act() -> None:
            if exchange.rank:
                raise errors.Fenced(f"by {exchange.rank}")

        with pytest.raises(
            errors.Fenced, match=f"^by {exchange.rank}$" if exchange.rank else "^rank 1: by 1$"
        ):
            together(exchange, act)

    all_ranks(3, rank)


def test_an_exit_code_survives_the_way_to_the_other_ranks() -> None:
    class Odd(errors.UnbrokenError):
        exit_code = 77

    def rank(exchange: Exchange) -> int:
        def act() -> None:
            if exchange.rank == 0:
                raise Odd("strange")

        with pytest.raises(errors.UnbrokenError) as caught:
            together(exchange, act)
        return caught.value.exit_code

    assert all_ranks(2, rank) == [77, 77]


@pytest.mark.long
@pytest.mark.deadline
def test_in_turn_nobody_waits_in_a_collective_while_another_works(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A turn may last longer than any collective: reading a source of 100 GB does."""
    monkeypatch.setattr(thread_exchange, "WAIT_S", 1.0)
    done = []

    def rank(exchange: Exchange) -> int:
        def act() -> int:
            time.sleep(1.2 if exchange.rank == 1 else 0)
            done.append(exchange.rank)
            return exchange.rank * 2

        return within_memory(exchange, act, 1 << 60, SystemClock())

    assert all_ranks(3, rank) == [0, 2, 4]
    assert done == [0, 1, 2]


def test_after_a_turn_that_failed_nobody_else_begins() -> None:
    done = []

    def rank(exchange: Exchange) -> None:
        def act() -> None:
            done.append(exchange.rank)
            if exchange.rank == 1:
                raise errors.LayoutMismatch("another model")

        with pytest.raises(errors.LayoutMismatch, match="another model"):
            within_memory(exchange, act, 1 << 60, SystemClock())

    all_ranks(3, rank)
    assert done == [0, 1]


@pytest.mark.parametrize(("hosts", "fit", "at_once"), [(1, 4, 4), (1, 2, 2), (2, 1, 2)])
def test_all_hosts_work_at_once_on_as_many_ranks_as_fit(
    monkeypatch: pytest.MonkeyPatch, hosts: int, fit: int, at_once: int
) -> None:
    here, meeting, room = (
        threading.local(),
        threading.Barrier(at_once, timeout=20),
        threading.Semaphore(at_once),
    )
    monkeypatch.setattr(collective, "boot_id", lambda: here.host)
    monkeypatch.setattr(collective, "available_memory_bytes", lambda: 100 * fit)

    def act() -> bool:
        has_room = room.acquire(blocking=False)
        meeting.wait()
        room.release()
        return has_room

    def rank(exchange: Exchange) -> bool:
        here.host = str(exchange.rank * hosts // 4)
        return within_memory(exchange, act, 100, SystemClock())

    assert all(all_ranks(4, rank))
