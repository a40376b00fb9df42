"""Two processes that import a module describe its constants alike, whatever their pids."""

import os

import pytest

from unbroken.worker.forkserver.constants import constants

MODULE = """
import os
BLOCK = 64
LIMITS = {"rows": 64}
_main_pid = os.getpid()
class Layer:
    width = 64
    owner_pid = os.getpid()
def build(width=64): pass
def is_child(pid=os.getpid()): pass
"""


def described(monkeypatch, pid):
    namespace = {"__name__": "library"}
    with monkeypatch.context() as patch:
        patch.setattr(os, "getpid", lambda: pid)
        exec(MODULE, namespace)
        return list(constants("library", namespace))


@pytest.mark.parametrize("pid", [64, 6], ids=["a constant", "the line of a class"])
def test_the_small_pids_of_a_container_are_not_taken_for_constants(monkeypatch, pid):
    assert described(monkeypatch, pid) == described(monkeypatch, 4711)
    assert "BLOCK 64" in described(monkeypatch, pid)
