"""Idle cores under a CPU quota, from a made-up cgroup."""

from functools import partial

import pytest

from tests.rigs.agent_end import HandClock
from unbroken.core import cgroups
from unbroken.training.snapshots.free_cores import FreeCores


@pytest.mark.parametrize(
    ("name", "text"), [("cpu.stat", "usage_usec {}000000\n"), ("cpuacct.usage", "{}000000000\n")]
)
@pytest.mark.parametrize(("used_cores", "exist"), [(16, True), (96, False)])
def test_threads_count_against_a_quota_only_while_they_run(
    name, text, used_cores, exist, tmp_path, monkeypatch
):
    clock = HandClock()
    (tmp_path / "cpu.max").write_text("9600000 100000\n")
    (tmp_path / name).write_text(text.format(1))
    monkeypatch.setattr(
        cgroups,
        "_groups",
        partial(lambda read, *_: read(str(tmp_path), "/dev/null"), cgroups._groups),
    )
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(224)))
    monkeypatch.setattr(FreeCores, "_read_idle_s", lambda self: 100 * clock.monotonic())
    cores = FreeCores(clock, busy_threads=8 * 12)
    clock.sleep(2)
    (tmp_path / name).write_text(text.format(1 + 2 * used_cores))
    assert cores.exist() == exist
