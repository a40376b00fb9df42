"""Run all checks of `unbroken doctor`, in the order in which they are reported."""

from __future__ import annotations

import os
import platform
import resource
import sys
from collections.abc import Sequence
from importlib.util import find_spec

from msgspec import Struct

from unbroken.core.errors import UnbrokenError
from unbroken.core.host.cgroups import kernel_text, limits
from unbroken.core.host.mounts import file_system
from unbroken.core.host.nccl import adapters
from unbroken.core.host.os import available_memory_bytes, host_memory_bytes, hostname
from unbroken.core.host.runtime import runtime_directory
from unbroken.core.limits import KEEP_NEWEST
from unbroken.core.ports import Clock, environment
from unbroken.health.doctor import checks, probes
from unbroken.health.doctor.capacity import Needs, existing, look_around, space
from unbroken.health.doctor.findings import Finding
from unbroken.store.repository import Repository
from unbroken.store.tiers.disk import DiskTier


class Report(Struct, frozen=True, kw_only=True):
    """The result of `unbroken doctor`. `ok` means that no finding is a problem."""

    ok: bool
    directory: str | None
    findings: tuple[Finding, ...]


def examine(
    directory: str | None, preload: Sequence[str], clock: Clock, settings: Sequence[Finding] = ()
) -> Report:
    """Check this host and, if given, the location of a run folder.

    Imports the `preload` modules and writes 64 MiB.
    """
    findings = [*_software(preload), *_machine(), *_limits(), *_meeting(clock), *settings]
    if directory is not None:
        findings += _place(os.path.abspath(directory), clock)
    return Report(
        ok=all(one.status != "problem" for one in findings),
        directory=directory,
        findings=tuple(findings),
    )


def _software(preload: Sequence[str]) -> list[Finding]:
    found = probes.versions()
    findings = [
        checks.python(sys.version_info[:3], platform.system()),
        checks.packages(found, find_spec("jax") is not None),
    ]
    if (gpus := probes.gpus()) is not None:
        findings.append(checks.gpus(*gpus))
    if found["torch"] is not None and preload:
        findings.append(checks.fork_safety(*probes.try_fork_server(list(preload))))
    return findings


def _machine() -> list[Finding]:
    container = limits()
    total_bytes, _ = host_memory_bytes()
    return [
        checks.threads(
            len(os.sched_getaffinity(0)), container.processors, environment("OMP_NUM_THREADS")
        ),
        checks.memory(total_bytes, available_memory_bytes(), container.memory_bytes),
        checks.memory_files(probes.try_memory_file()),
        checks.shared_memory(*probes.shared_memory()),
    ]


def _limits() -> list[Finding]:
    return [
        checks.open_files(probes.limit(resource.RLIMIT_NOFILE)),
        checks.file_size(probes.limit(resource.RLIMIT_FSIZE)),
        checks.address_space(probes.limit(resource.RLIMIT_AS)),
        checks.locked_memory(probes.limit(resource.RLIMIT_MEMLOCK), adapters()),
        checks.processes(probes.limit(resource.RLIMIT_NPROC), limits().processes_free),
        checks.core_dumps(
            probes.limit(resource.RLIMIT_CORE), kernel_text("/proc/sys/kernel/core_pattern").strip()
        ),
        checks.signals(*probes.signal_sets()),
    ]


def _meeting(clock: Clock) -> list[Finding]:
    """Check what local processes need to connect: loopback, host name and the sockets' folder."""
    began_s = clock.monotonic()
    own = probes.addresses(hostname())
    seconds = clock.monotonic() - began_s
    try:
        place, error = runtime_directory(), ""
    except (OSError, UnbrokenError) as refused:
        place, error = "", str(refused)
    return [
        checks.loopback(probes.addresses("localhost"), probes.try_loopback()),
        checks.host_name(hostname(), own, seconds),
        checks.runtime_folder(place, error),
    ]


def _place(directory: str, clock: Clock) -> list[Finding]:
    """Check the run folder, or the directory in which it would be created."""
    finding, needs = _what_is_there(directory)
    there = existing(directory)
    free_bytes, all_bytes, names = space(there)
    findings = [
        finding,
        checks.file_system(file_system(there)),
        checks.disk_room(free_bytes, all_bytes, names),
    ]
    try:
        trial = probes.try_writing(there, clock, free_bytes)
    except OSError as error:
        return [*findings, checks.writable(there, str(error))]
    findings += [
        checks.disk_promises(trial.link_error, trial.sync_s, trial.direct, trial.has_locks),
        checks.bandwidth(trial.bytes_per_s, needs.state_bytes if needs is not None else None),
        checks.clock(int(clock.utc()[:4]), trial.ahead_s),
    ]
    if needs is not None:
        findings += look_around(directory, held_bytes=0).judge(needs)
    return findings


def _what_is_there(directory: str) -> tuple[Finding, Needs | None]:
    """Describe the path and, if it holds a run, the resources needed to resume at the same world
    size.
    """
    if not os.path.lexists(directory):
        return checks.folder("does not exist yet: a run will create it", ""), None
    if not os.path.isdir(directory):
        return checks.folder("", "not a folder"), None
    try:
        tier = DiskTier(directory)
        if not Repository.exists(tier):
            return checks.folder("holds no run yet", ""), None
        found = Repository.open(tier)
        commits = found.visible()
    except UnbrokenError as error:
        return checks.folder("", f"{type(error).__name__}: {error}"), None
    if not commits:
        return checks.folder("a run without a checkpoint", ""), None
    newest, keep = commits[-1], found.facts.options.get("keep")
    needs = Needs(
        state_bytes=newest.size_bytes, keep=keep if isinstance(keep, int) else KEEP_NEWEST
    )
    return checks.folder(
        f"a run with {len(commits)} checkpoints, the newest of step {newest.step}", ""
    ), needs
