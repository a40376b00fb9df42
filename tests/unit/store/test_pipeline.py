"""Items made ahead: the same ones, few of them, errors in their place, no thread left behind."""

from __future__ import annotations

import subprocess
import sys
import threading
import time

import pytest

from unbroken.store.pipeline import on_own_cores, side_by_side


@pytest.mark.long
@pytest.mark.parametrize("num", [1, 2, 7])
def test_what_is_made_side_by_side_comes_in_order_and_never_more_than_so_many_at_once(
    num: int,
) -> None:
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
    assert not [
        thread for thread in threading.enumerate() if thread.name.startswith("side by side")
    ]


@pytest.mark.long
def test_threads_start_after_the_main_thread_has_ended() -> None:
    code = (
        "import threading; from unbroken.store.pipeline import side_by_side;"
        "threading.Thread(target=lambda: (threading.main_thread().join(), "
        "print(sum(side_by_side(range(5), abs, 2))))).start()"
    )
    assert (
        subprocess.run(
            [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False
        ).stdout
        == "10\n"
    )


@pytest.mark.parametrize(
    ("num_ranks", "uses_threads"), [("2", True), ("8", False), ("0", True), ("", True)]
)
def test_large_items_go_to_the_cores_that_other_ranks_leave(monkeypatch, num_ranks, uses_threads):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", num_ranks)
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(8)))
    caller = threading.current_thread()
    found = on_own_cores(
        [1, 1 << 30, 2, 1 << 31], lambda size: (size, threading.current_thread() is not caller), int
    )
    assert dict(found) == {1: False, 2: False, 1 << 30: uses_threads, 1 << 31: uses_threads}
