"""Items made ahead: the same ones, few of them, errors in their place, no thread left behind."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Iterator

import pytest

from unbroken.store.pipeline import ahead, side_by_side


def threads() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name == "ahead"]


@pytest.mark.parametrize("num", [0, 1, 5, 200])
def test_the_same_items_in_the_same_order(num: int) -> None:
    assert list(ahead(iter(range(num)))) == list(range(num))
    assert threads() == []


@pytest.mark.long
def test_I11_at_most_so_many_are_made_too_early() -> None:
    made: list[int] = []

    def items() -> Iterator[int]:
        for number in range(100):
            made.append(number)
            yield number

    stream = ahead(items(), depth=3)
    assert next(stream) == 0
    time.sleep(0.1)
    assert len(made) <= 1 + 3 + 1
    stream.close()
    assert threads() == []


def test_an_error_comes_where_its_item_would_have() -> None:
    def items() -> Iterator[int]:
        yield 1
        raise OSError("the disk is wet")

    stream = ahead(items())
    assert next(stream) == 1
    with pytest.raises(OSError, match="the disk is wet"):
        next(stream)
    assert threads() == []


def test_who_stops_early_leaves_no_thread() -> None:
    for number in ahead(itertools.count()):
        if number == 7:
            break
    assert threads() == []


def test_it_is_another_thread() -> None:
    def items() -> Iterator[str]:
        yield threading.current_thread().name

    assert list(ahead(items())) == ["ahead"]


@pytest.mark.long
@pytest.mark.parametrize("num", [1, 2, 7])
def test_what_is_made_side_by_side_comes_in_order_and_never_more_than_so_many_at_once(num: int) -> None:
    lock, now, most, made = threading.Lock(), 0, 0, 0

    def act(item: int) -> int:
        nonlocal now, most, made
        with lock:
            now, made = now + 1, made + 1
            most = max(most, now)
        time.sleep(0.002 * (item % 3))
        with lock:
            now -= 1
        return item * item

    stream = side_by_side(iter(range(40)), act, num)
    assert [next(stream) for _ in range(3)] == [0, 1, 4]
    time.sleep(0.05)
    assert made <= 3 + num, "no more are made than are waited for"
    assert list(stream) == [item * item for item in range(3, 40)]
    assert most <= num
    assert num == 1 or most > 1


def test_an_error_side_by_side_comes_in_its_place_and_ends_the_rest() -> None:
    made: list[int] = []

    def act(item: int) -> int:
        made.append(item)
        if item == 3:
            raise KeyError(item)
        return item

    stream = side_by_side(range(1000), act, 4)
    assert [next(stream) for _ in range(3)] == [0, 1, 2]
    with pytest.raises(KeyError):
        next(stream)
    assert len(made) <= 8
    assert not [thread for thread in threading.enumerate() if thread.name.startswith("side by side")]
