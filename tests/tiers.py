"""A pytest plugin that sorts the tests into tiers and areas. CONTRIBUTING.md describes them.

A test without a tier's marker runs in process: its agents are threads, its runs measure their costs
on `rigs/cost_clock.py`, and it fails if it starts a process or sleeps.
"""

import gc
import os
import re
import signal
import sys
import threading
import time
from multiprocessing.process import BaseProcess
from pathlib import Path

import pytest

from tests.rigs import cost_clock, threaded_agents
from tests.rigs.turns import taking_turns
from tests.rigs.warm import start_agent

TESTS = Path(__file__).resolve().parent
PRODUCT = TESTS.with_name("unbroken")
TURNS = TESTS.with_name("build") / "turns"

AREAS = {
    "storage": ("unit/checkpoint", "unit/store", "golden"),
    "crash": ("crash", "fuzz", "sim"),
    "launcher": (
        "unit/cluster",
        "unit/worker",
        "unit/diagnosis",
        "unit/core",
        "unit/patching",
        "unit/same_training",
    ),
    "agent": ("unit/agent", "unit/snapshot", "unit/training", "contract"),
    "data": ("unit/data",),
    "state": ("unit/state",),
    "engines": ("unit/integrations",),
}
"""The areas of the folders outside tests/e2e, where each folder is an area.

What is not listed belongs to "operations".
"""

LONGEST_AREAS = ("trainers", "engines", "network", "operations", "launcher", "cluster", "deepspeed")
SHORTEST_AREAS = ("follow", "policies", "run", "crash", "data")
"""`make test-all` starts with the longest and ends with the shortest, so its lanes end together."""

LONGEST_POLL_S = 0.1
"""The product may poll for a condition in steps of this length.

The tests' own code may not sleep at all.
"""

IS_EXTRA_CASE = pytest.StashKey[bool]()
"""A long case of an in-process matrix. Its agents are threads too, which see the test's patches."""


def all_areas():
    return sorted(
        {
            *AREAS,
            *(folder.name for folder in (TESTS / "e2e").iterdir() if any(folder.glob("test_*.py"))),
        }
    )


def area_of(path):
    path = path.resolve().relative_to(TESTS)
    if path.parts[0] == "e2e":
        return path.parts[1]
    return next(
        (area for area, folders in AREAS.items() if any(map(path.is_relative_to, folders))),
        "operations",
    )


def tier_of(item):
    """Return "slow", "real", "long" or "in-process".

    A test's `real` wins over its file's `long`.
    """
    if item.get_closest_marker("slow"):
        return "slow"
    if real := item.get_closest_marker("real"):
        is_chosen = not real.args or item.callspec.id in real.args
        return "real" if is_chosen else "long"
    return "long" if item.get_closest_marker("long") else "in-process"


def tests_shutdown(item):
    """Return True if the test's warm processes go through Python's full shutdown."""
    tier = tier_of(item)
    return tier == "slow" or (tier == "long" and area_of(item.path) in ("launcher", "run"))


def pytest_addoption(parser):
    parser.addoption("--tier", choices=("in-process", "real", "long"), help="Run one tier only.")
    parser.addoption("--area", choices=all_areas(), help="Run one area only.")
    parser.addoption(
        "--clock-speed",
        type=float,
        default=1.0,
        help="Let the time of in-process runs pass this many times faster.",
    )


def pytest_ignore_collect(collection_path, config):
    """Leave out the files that cannot hold a selected test, because importing all of them takes
    long.
    """
    if not collection_path.match("test_*.py"):
        return None
    if config.option.area not in (None, area_of(collection_path)):
        return True
    if config.option.tier == "real" and "mark.real" not in collection_path.read_text():
        return True
    if config.option.tier == "in-process" and re.search(
        r"^pytestmark = .*mark\.long", collection_path.read_text(), re.MULTILINE
    ):
        return True
    return None


def mark_long_cases(items):
    """Keep `quick` evenly spaced cases of each `matrix` test, starting with the first, and mark the
    others `long`.
    """
    matrices = {}
    for item in items:
        if item.get_closest_marker("matrix") and not item.get_closest_marker("slow"):
            matrices.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for cases in matrices.values():
        quick = cases[0].get_closest_marker("matrix").kwargs["quick"]
        kept = {i * len(cases) // quick for i in range(quick)}
        for index, case in enumerate(cases):
            if index not in kept:
                case.stash[IS_EXTRA_CASE] = tier_of(case) == "in-process"
                case.add_marker(pytest.mark.long)


def check_real_cases(items, config):
    """A case that is renamed must not drop out of the real tier in silence."""
    if config.option.tier != "real":
        return
    found = {item.nodeid for item in items}
    for item in items:
        for case in getattr(item.get_closest_marker("real"), "args", ()):
            if f"{item.nodeid.partition('[')[0]}[{case}]" not in found:
                raise pytest.UsageError(
                    f"{item.nodeid} is marked real({case!r}), but has no such case"
                )


def deselect(config, items, is_left_out):
    config.hook.pytest_deselected(items=list(filter(is_left_out, items)))
    items[:] = [item for item in items if not is_left_out(item)]


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config, items):
    mark_long_cases(items)
    check_real_cases(items, config)
    if config.option.tier:
        deselect(config, items, lambda item: tier_of(item) != config.option.tier)
    if config.option.tier == "real":  # as the last file, it would leave the other worker idle
        items.sort(key=lambda item: item.path.parent.name != "generator")
    if "slow" not in config.option.markexpr:
        for item in items:
            if item.get_closest_marker("slow"):
                item.add_marker(pytest.mark.skip(reason="a campaign: runs with -m slow"))


class Guard:
    """Refuses child processes and sleeps while an in-process test or one of its fixtures runs."""

    def __init__(self):
        self.is_active = False
        self.refused = []
        self._sleep, self._start = time.sleep, BaseProcess.start

    def install(self):
        sys.addaudithook(self._audit)
        time.sleep = self._guarded_sleep
        # Spawning raises no audit event.
        BaseProcess.start = lambda process: self._guarded_start(process)

    def _refuse(self, what):
        self.refused.append(f"an in-process test {what}: avoid that, or mark the test `long`")
        pytest.fail(self.refused[-1])

    def _audit(self, event, args):
        if not self.is_active:
            return
        if event in ("os.fork", "os.forkpty"):
            self._refuse("forks")
        # Libraries run small programs such as `uname` once per process, so the test that meets them
        # is a matter of chance.
        elif event in ("subprocess.Popen", "os.system") and _caller("subprocess.py").is_relative_to(
            TESTS
        ):
            self._refuse(f"starts {args[0]}")
        elif event == "subprocess.Popen" and args[0] == sys.executable:
            self._refuse("starts Python")
        elif event == "os.kill" and args[0] == os.getpid() and _would_end_the_tests(args[1]):
            self._refuse("kills or stops its own process, which is also its agent")

    def _guarded_start(self, process):
        if self.is_active:
            self._refuse("starts a process")
        self._start(process)

    def _guarded_sleep(self, seconds):
        if self.is_active:
            # Whether a library waits for one of its own threads is a matter of chance, so its
            # sleeps pass.
            caller = _caller("ports.py")
            is_main = threading.current_thread() is threading.main_thread()
            if caller.is_relative_to(TESTS) or (
                caller.is_relative_to(PRODUCT) and is_main and seconds > LONGEST_POLL_S
            ):
                self._refuse(f"sleeps for {seconds:g} s")
        self._sleep(seconds)


def _caller(skipped):
    """Return the file of the innermost frame that is neither in this file nor in the
    `skipped` one.
    """
    frame = sys._getframe(1)
    while frame.f_back and Path(frame.f_code.co_filename).name in (skipped, "tiers.py"):
        frame = frame.f_back
    return Path(frame.f_code.co_filename)


def _would_end_the_tests(number):
    return number in (signal.SIGKILL, signal.SIGSTOP) or (
        number and signal.getsignal(number) == signal.SIG_DFL
    )


GUARD = Guard()


def ignore_late_resource_warnings():
    """A file or socket in a reference cycle is closed by the garbage collector, during whichever
    test runs then.

    That test is not at fault.

    One that is dropped unclosed outside a cycle warns at once, and still fails its own test.
    """
    report, collecting = sys.unraisablehook, []
    gc.callbacks.append(
        lambda phase, _: collecting.append(phase) if phase == "start" else collecting.clear()
    )
    sys.unraisablehook = lambda error: (
        None if collecting and error.exc_type is ResourceWarning else report(error)
    )


@pytest.hookimpl(trylast=True)
def pytest_configure():
    GUARD.install()
    ignore_late_resource_warnings()


@pytest.hookimpl(wrapper=True, tryfirst=True, specname="pytest_runtest_protocol")
def pytest_runtest_in_turn(item):
    """Run a test with a `deadline` alone. This comes first, so that its timeout begins later."""
    if tier_of(item) == "in-process":
        return (yield)
    with taking_turns(TURNS, is_alone=item.get_closest_marker("deadline") is not None):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Set up the tier here and not in a fixture, so that it also holds for the fixtures that a
    module shares.
    """
    tier = tier_of(item)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("SKIP_TEARDOWN", "0" if tests_shutdown(item) else "1")
        patch.setenv("WARM_TRAINERS", "1" if item.get_closest_marker("warm") else "0")
        patch.setattr("unbroken.agent.channel.start_module", start_agent)
        if tier == "in-process":
            patch.setattr(GUARD, "refused", [])  # a fixture that failed may have left some
            patch.setattr(GUARD, "is_active", True)
        if tier == "in-process" or item.stash.get(IS_EXTRA_CASE, False):
            # Only the crash area can cut the power, and here flushing would take a tenth of the
            # time.
            patch.setattr(os, "fsync", os.fstat)
            threaded_agents.use(patch)
            cost_clock.use(patch, item.config.option.clock_speed)
        return (yield)


@pytest.fixture(autouse=True)
def in_process_guard():
    """End the test's agent threads.

    Fail the test if the guard refused something in another thread, or the refusal was caught.
    """
    yield
    threaded_agents.stop()
    refused, GUARD.refused = GUARD.refused, []
    assert not refused, refused[0]


if __name__ == "__main__":
    others = [area for area in all_areas() if area not in LONGEST_AREAS + SHORTEST_AREAS]
    print(*LONGEST_AREAS, *others, *SHORTEST_AREAS)
