"""A test with a `deadline` runs alone."""

import threading

import pytest

from tests.rigs import turns
from tests.rigs.waiting import wait_until


class Turn(threading.Thread):
    """Stands for a test of another pytest process."""

    def __init__(self, folder, is_alone):
        super().__init__(daemon=True)
        self.is_running, self.may_end = threading.Event(), threading.Event()
        self._turn = turns.taking_turns(folder, is_alone=is_alone)
        self.start()

    def run(self):
        with self._turn:
            self.is_running.set()
            self.may_end.wait()


def waits_at(path):
    with open("/proc/locks") as locks:
        return path.exists() and any(
            "->" in line and f":{path.stat().st_ino} " in line for line in locks
        )


@pytest.fixture(autouse=True)
def separate_environments(monkeypatch):
    class Forgetful(dict):
        def __setitem__(self, name, value):
            pass

    monkeypatch.setattr(turns, "environ", Forgetful())


def test_ordinary_tests_share_the_machine_and_a_timed_one_has_it_next(tmp_path):
    first, second = Turn(tmp_path, False), Turn(tmp_path, False)
    wait_until(lambda: first.is_running.is_set() and second.is_running.is_set(), "both run")
    timed = Turn(tmp_path, True)
    wait_until(lambda: waits_at(tmp_path / "machine"), "the timed test waits")
    later = Turn(tmp_path, False)
    wait_until(lambda: waits_at(tmp_path / "queue"), "the later test waits behind it")

    first.may_end.set()
    second.may_end.set()
    wait_until(timed.is_running.is_set, "the timed test runs")
    wait_until(lambda: waits_at(tmp_path / "machine"), "the later test waits for its end")
    assert not later.is_running.is_set()

    timed.may_end.set()
    wait_until(later.is_running.is_set, "the later test runs")
    later.may_end.set()
