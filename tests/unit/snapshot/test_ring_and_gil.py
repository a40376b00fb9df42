"""A copy in the background takes the GIL rarely, and leaves the interpreter as it was."""

import sys
import threading
from types import SimpleNamespace

import numpy as np
import pytest
from xxhash import xxh3_128, xxh3_128_digest

from unbroken.core.interpreter.gil import SWITCH_INTERVAL_S, prompt_switches
from unbroken.snapshot.capture import staging


class Hasher:
    def __init__(self):
        self.inner, self.intervals_s = xxh3_128(), []

    def update(self, block):
        self.inner.update(block)
        self.intervals_s.append(sys.getswitchinterval())


@pytest.mark.parametrize(("wait_s", "num_blocks"), [(0, 33), (3, 2)])
def test_blocks_become_large_once_the_thread_has_had_to_wait(monkeypatch, wait_s, num_blocks):
    hasher = Hasher()
    clock = SimpleNamespace(
        monotonic=lambda: (1 + wait_s) * len(hasher.intervals_s),
        thread_time=lambda: len(hasher.intervals_s),
    )
    monkeypatch.setattr(staging, "COST_CLOCK", clock)
    source = np.random.default_rng(0).bytes(staging.BUFFER_BYTES + 5)
    target = bytearray(len(source))
    staging.copy_and_hash(memoryview(source), memoryview(target), hasher)
    assert target == source and hasher.inner.digest() == xxh3_128_digest(source)
    assert len(hasher.intervals_s) == num_blocks
    assert max(hasher.intervals_s) <= SWITCH_INTERVAL_S


@pytest.fixture
def interval_s():
    before_s = sys.getswitchinterval()
    sys.setswitchinterval(0.0123)
    yield sys.getswitchinterval()
    sys.setswitchinterval(before_s)


def test_the_last_thread_to_leave_restores_the_scripts_interval(interval_s):
    has_entered, may_leave = threading.Event(), threading.Event()

    def copy():
        with prompt_switches():
            has_entered.set()
            may_leave.wait(30)

    with prompt_switches():
        (thread := threading.Thread(target=copy)).start()
        has_entered.wait(30)
    assert sys.getswitchinterval() <= SWITCH_INTERVAL_S
    may_leave.set()
    thread.join()
    assert sys.getswitchinterval() == interval_s


def test_an_interval_that_the_script_sets_meanwhile_stays(interval_s):
    with prompt_switches():
        sys.setswitchinterval(1.0)
    assert sys.getswitchinterval() == 1.0
