"""Shared fixtures, and a process state that does not depend on how pytest was started."""

from __future__ import annotations

import gc
import importlib.util
import os
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import pytest
from hypothesis import HealthCheck, settings

if TYPE_CHECKING:
    from tests.rigs.s3_server import S3Server

ROOT = Path(__file__).resolve().parent.parent
if str(ROOT) not in sys.path:
    sys.path.insert(0, str(ROOT))

os.environ.setdefault("OMP_NUM_THREADS", "1")
# torch looks up the name of each TCPStore address, and the resolver waits 5 s for an answer that was dropped.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:5")

settings.register_profile("seeded", deadline=None, derandomize=True, database=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("seeded")

LAUNCHERS_TRACES = ("UNBROKEN_", "TORCHELASTIC_", "PET_", "RANK", "LOCAL_RANK", "WORLD_SIZE", "MASTER_", "GROUP_RANK", "ROLE_")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "matrix(quick): `make test` runs this many of the cases, `make test-all` runs all")
    # Keep child processes from inheriting the signals that `nohup` and `&` ignore: exec resets a handler, but not SIG_IGN.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(number, signal.default_int_handler if number == signal.SIGINT else lambda *_: None)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector from scanning the imported frameworks again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """See rigs/warm_main.py."""
    os.environ["SKIP_TEARDOWN"] = "0" if item.get_closest_marker("long") or item.get_closest_marker("slow") else "1"


@pytest.fixture(scope="session", autouse=True)
def warm_agents() -> Iterator[None]:
    from tests.rigs.warm_agents import agent_starter

    with agent_starter() as start, pytest.MonkeyPatch.context() as patch:
        patch.setattr("unbroken.agent.channel.start_module", start)
        yield


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests may run under a launcher; what they start must not believe that it does."""
    for name in list(os.environ):
        if name.startswith((*LAUNCHERS_TRACES, "SLURM", "KUBERNETES_")):
            monkeypatch.delenv(name)


@pytest.fixture(autouse=True)
def signals() -> Iterator[None]:
    """A run that was asked to stop leaves them ignored, as its process is about to end. This one is not, and others inherit from it."""
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGUSR1)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture(scope="module")
def runtime() -> Iterator[None]:
    """A short path for sockets, whatever pytest's own folders are called."""
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory(prefix="ub", ignore_cleanup_errors=True) as base:
        patch.setenv("XDG_RUNTIME_DIR", base)
        yield


@pytest.fixture(scope="session")
def s3() -> Iterator[S3Server]:
    """A real S3 server, started when the first test asks for it. Where it is not installed its tests are skipped; in CI they fail."""
    give_up = pytest.fail if os.environ.get("CI") else pytest.skip
    if importlib.util.find_spec("obstore") is None:
        give_up("obstore is not installed: pip install 'unbroken[object]'")
    from tests.rigs.s3_server import s3_server, weed

    program = weed()
    if program is None:
        give_up("weed is not installed: run `make servers`")
    with s3_server(str(program)) as server:
        yield server


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """A run's folder, not made yet; its agent ends with the test."""
    from tests.rigs.tiny_run import end_agent  # imports torch, which most tests do not need

    yield tmp_path / "run"
    end_agent(tmp_path / "run")


def mark_long_cases(items: list[pytest.Item]) -> None:
    """Keep `quick` evenly spaced cases of each `matrix` test, starting with the first, and mark the others `long`."""
    matrices: dict[str, list[pytest.Item]] = {}
    for item in items:
        if item.get_closest_marker("matrix") and not item.get_closest_marker("slow"):
            matrices.setdefault(item.nodeid.partition("[")[0], []).append(item)
    for cases in matrices.values():
        quick = cases[0].get_closest_marker("matrix").kwargs["quick"]
        kept = {i * len(cases) // quick for i in range(quick)}
        for index, case in enumerate(cases):
            if index not in kept:
                case.add_marker(pytest.mark.long)


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Split the matrices before `-m` selects. Campaigns run with `-m slow` only."""
    mark_long_cases(items)
    if "slow" in config.option.markexpr:
        return
    for item in items:
        if item.get_closest_marker("slow"):
            item.add_marker(pytest.mark.skip(reason="a campaign: runs with -m slow"))
