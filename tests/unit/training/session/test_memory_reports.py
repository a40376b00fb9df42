"""What a worker tells its launcher about its memory."""

import mmap
from pathlib import Path

import pytest
import torch

from tests.rigs.agent_end import HandClock
from unbroken.training.session import memory_reports


@pytest.fixture
def told(monkeypatch):
    messages = []
    monkeypatch.setattr(memory_reports, "tell", messages.append)
    return messages


def test_a_device_that_fills_up_later_is_reported_again(told, monkeypatch):
    clock, shares = HandClock(), iter([0.6, 0.599, 0.05])
    monkeypatch.setattr(memory_reports, "COST_CLOCK", clock)
    monkeypatch.setattr(memory_reports, "free_share", lambda *_, **__: next(shares))
    reports = memory_reports.DeviceReports(torch.device("cpu"), 0)
    for _ in range(15):
        reports.stepped()
        clock.sleep(1)
    assert [one.free_share for one in told] == [None, 0.6, 0.05]


def test_memory_that_the_set_up_has_freed_counts(told):
    size_bytes = 128 << 20
    Path("/proc/self/clear_refs").write_text("5")  # forgets the peak of earlier tests
    memory_reports.report_set_up()
    with mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE):
        pass
    memory_reports.report_set_up()
    assert told[1].peak_bytes - told[0].peak_bytes > size_bytes / 2
