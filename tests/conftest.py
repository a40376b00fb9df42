"""Shared fixtures, and a process state that does not depend on how pytest was started."""

from __future__ import annotations

import contextlib
import functools
import gc
import importlib.util
import multiprocessing
import os
import signal
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import pytest
import typer.testing
from hypothesis import HealthCheck, settings

pytest.register_assert_rewrite("tests.rigs")

from tests.rigs.pinned import Pinned  # noqa: E402
from tests.rigs.recovery_settings import PINNED_RECOVERY  # noqa: E402
from tests.rigs.waiting import Gate  # noqa: E402

if TYPE_CHECKING:
    from tests.rigs.s3_server import S3Server
    from unbroken.cluster.pool.links import WorkerLinks

pytest_plugins = ["tests.tiers", "tests.recording"]

os.environ.setdefault("OMP_NUM_THREADS", "1")
# torch looks up the name of each TCPStore address, and the resolver waits 5 s for an answer that
# was dropped.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:5")

settings.register_profile(
    "seeded",
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=[HealthCheck.too_slow],
)
settings.load_profile("seeded")

LAUNCHERS_TRACES = (
    "UNBROKEN_",
    "TORCHELASTIC_",
    "PET_",
    "RANK",
    "LOCAL_RANK",
    "WORLD_SIZE",
    "MASTER_",
    "GROUP_RANK",
    "ROLE_",
)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--pin",
        action="store_true",
        help="Add what is new in the public interface to tests/golden/interface.",
    )


def pytest_configure(config: pytest.Config) -> None:
    # Typer would build all commands again for each call, which takes longer than most of them run.
    typer.main.get_command = typer.testing._get_command = functools.cache(typer.main.get_command)
    # In the oldest msgspec that we support, it is no ValueError. A handler must not rely on that.
    msgspec.DecodeError.__bases__ = (msgspec.MsgspecError,)
    # Keep child processes from inheriting the signals that `nohup` and `&` ignore: exec resets a
    # handler, but not SIG_IGN.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) == signal.SIG_IGN:
            signal.signal(
                number, signal.default_int_handler if number == signal.SIGINT else lambda *_: None
            )


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Keep the garbage collector from scanning the imported frameworks again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.enable()


@pytest.fixture(autouse=True, scope="session")
def forked_loader_workers() -> None:
    """A fork server, the default from Python 3.14, could not import a class that a test defines.

    The jobs that tests start as commands keep the default.
    """
    multiprocessing.set_start_method("fork", force=True)


def pytest_unconfigure() -> None:
    """Triton reports frozen objects as leaks at exit."""
    gc.unfreeze()


@pytest.fixture(autouse=True, scope="module")
def small_heap() -> None:
    """Freeze what earlier files have imported, because each run searches the heap for loaders."""
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Set `PINNED_RECOVERY` if the test is marked `checkpoints_only`.

    A fixture would come too late for those that a module shares.
    """
    with pytest.MonkeyPatch.context() as patch:
        for name, value in PINNED_RECOVERY.items():
            patch.setenv(name, value)
            if not item.get_closest_marker("checkpoints_only"):
                patch.delenv(name)
        return (yield)


@pytest.fixture(autouse=True)
def no_launcher(monkeypatch: pytest.MonkeyPatch) -> None:
    """Tests may run under a launcher; what they start must not believe that it does."""
    for name in list(os.environ):
        if (
            name.startswith((*LAUNCHERS_TRACES, "SLURM", "KUBERNETES_"))
            and name not in PINNED_RECOVERY
        ):
            monkeypatch.delenv(name)


@pytest.fixture(autouse=True)
def no_earlier_seed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lightning's `seed_everything` exports its seed, which would reorder later tests' data."""
    for name in ("PL_GLOBAL_SEED", "PL_SEED_WORKERS"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(autouse=True)
def protected_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """A process that has lost one training's run protects no later loop."""
    monkeypatch.setattr("unbroken.worker.job_files.own_checkpoints._is_turned_off", False)


@pytest.fixture(autouse=True)
def signals() -> Iterator[None]:
    """A run that was asked to stop leaves them ignored, as its process is about to end.

    This one is not, and others inherit from it.
    """
    before = {number: signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGUSR1)}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture(scope="module")
def runtime() -> Iterator[None]:
    """A short path for sockets, whatever pytest's own folders are called."""
    with (
        pytest.MonkeyPatch.context() as patch,
        tempfile.TemporaryDirectory(prefix="ub", ignore_cleanup_errors=True) as base,
    ):
        patch.setenv("XDG_RUNTIME_DIR", base)
        yield


@pytest.fixture(scope="session")
def s3() -> Iterator[S3Server]:
    """A real S3 server, started when the first test asks for it.

    Where it is not installed its tests are skipped; in CI they fail.
    """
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
    # The watchdog of a run that is left open would end the tests.
    for folder in (tmp_path / "run", *tmp_path.glob("run/branches/*")):
        end_agent(folder)


@pytest.fixture
def links(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> Iterator[WorkerLinks]:
    """A launcher's end of the link. This process and its children are its workers."""
    from unbroken.cluster.pool.links import WorkerLinks

    with contextlib.closing(
        WorkerLinks(str(tmp_path_factory.mktemp("launcher") / "launch"))
    ) as made:
        monkeypatch.setenv("UNBROKEN_LAUNCH_FILE", made.path)
        yield made


@pytest.fixture
def gate(tmp_path: Path) -> Iterator[Gate]:
    """Holds another process at a failpoint.

    It is released at the end, so that a failed test leaves nothing waiting.
    """
    gate = Gate(tmp_path)
    yield gate
    gate.release()


@pytest.fixture
def pinned(request: pytest.FixtureRequest) -> Pinned:
    return Pinned(request.config.option.pin)


@pytest.fixture(autouse=True)
def bugs_are_raised(monkeypatch):
    """A job survives a bug of ours, but a test in this process must not."""

    def fail(part, error):
        raise error

    monkeypatch.setattr("unbroken.core.interpreter.optional_part.OptionalPart._turn_off", fail)
