"""Idle cores under a CPU quota, from a made-up cgroup."""

import math
from functools import partial

import pytest

from tests.rigs.agent_end import HandClock
from unbroken.core.host import cgroups
from unbroken.snapshot.capture.staging import ring_threads
from unbroken.store import pipeline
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


@pytest.mark.parametrize(("idle_cores", "exist"), [(1, False), (2.5, True)])
def test_each_rank_on_an_accelerator_needs_idle_time(idle_cores, exist, monkeypatch):
    clock = HandClock()
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setattr(cgroups, "limits", cgroups.Limits)
    monkeypatch.setattr(pipeline.cgroups, "cpu_quota", lambda: math.inf)
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(16)))
    monkeypatch.setattr(FreeCores, "_read_idle_s", lambda self: idle_cores * clock.monotonic())
    cores = FreeCores(clock, busy_threads=16, on_accelerator=True)
    clock.sleep(2)
    assert cores.exist() == exist


@pytest.mark.parametrize(
    ("own", "quota", "threads"), [(48, math.inf, 5), (6, math.inf, 5), (48, 24, 2), (48, 9, 1)]
)
def test_the_ring_takes_a_ranks_share_of_the_cores_also_if_it_is_bound_to_them(
    own, quota, threads, monkeypatch
):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setattr(pipeline.cgroups, "cpu_quota", lambda: quota)
    monkeypatch.setattr("os.sched_getaffinity", lambda pid: set(range(48 if pid else own)))
    assert ring_threads() == threads


@pytest.mark.parametrize("launcher", ["", "4711"], ids=["torchrun", "ours"])
def test_the_ranks_share_the_cores_that_slurm_gives_their_launcher(launcher, monkeypatch):
    monkeypatch.setenv("LOCAL_WORLD_SIZE", "8")
    monkeypatch.setenv("UNBROKEN_LAUNCHER_PID", launcher)
    monkeypatch.setattr(pipeline.cgroups, "cpu_quota", lambda: math.inf)
    monkeypatch.setattr("os.getppid", lambda: 99)
    in_job = (0, int(launcher or 99))
    monkeypatch.setattr(
        "os.sched_getaffinity", lambda pid: set(range(16 if pid in in_job else 128))
    )
    assert pipeline.rank_cores() == 2
