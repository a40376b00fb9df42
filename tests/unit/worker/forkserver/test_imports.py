"""The fork server preloads the libraries that a worker imported, unless a restarted worker could
tell the difference.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from tests.rigs.waiting import wait_until
from tests.rigs.warm import search_path
from unbroken.cluster.pool.forked import ForkedProcess, ForkServer
from unbroken.core.host.os import is_alive
from unbroken.worker.forkserver.server import Order

pytestmark = pytest.mark.long


WARM = (
    "import sys; print(*(name for name in ('first', 'odd', 'last', 'own') if name in sys.modules))"
)


PER_WORKER = ("RANK", "LOCAL_RANK", "CUDA_VISIBLE_DEVICES")


class Job:
    """A fork server, a script, and a folder of installed libraries."""

    def __init__(self, folder: Path, *, follows: bool) -> None:
        self.folder = folder
        self._follows = follows
        self.said: list[str] = []
        self.server = ForkServer(("preloaded",), str(folder / "imports"))
        self._argv = (str(folder / "script.py"),)
        self._env = dict(os.environ)

    def install(self, **sources: str) -> None:
        for name, source in sources.items():
            (self.folder / "site-packages" / f"{name}.py").write_text(source)

    def run(self, code: str, local_rank: int = 0) -> str:
        (self.folder / "script.py").write_text(code)
        out = self.folder / "out"
        out.write_text("")
        streams = {"stdout": str(out), "stderr": str(out), "appends": True}
        order = Order(
            argv=self._argv,
            env=self._env | {"LOCAL_RANK": str(local_rank)},
            import_log=self.server.import_log,
            **streams,
        )
        worker = ForkedProcess(self.server.fork(order))
        if self._follows:
            self.server.follow(self._argv, PER_WORKER)
        worker.wait(120)
        return out.read_text().strip()

    def tick(self, *, may_import: bool = True) -> bool:
        """Return True when there is nothing left to learn."""
        self.server.learn(self._argv, PER_WORKER, self.said.append, may_import=may_import)
        return not self.server.is_learning

    def learn(self) -> None:
        wait_until(self.tick, "the end of learning", 120)


@pytest.fixture(params=["afterwards", "alongside"])
def job(request, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Job]:
    (tmp_path / "site-packages").mkdir()
    (tmp_path / "own.py").write_text("import first")
    monkeypatch.setenv("PYTHONPATH", f"{tmp_path / 'site-packages'}:{search_path()}")
    monkeypatch.setenv("RANK", "0")  # as Kubernetes operators do
    made = Job(tmp_path, follows=request.param == "alongside")
    made.install(first="def f(): pass\nclass Base: pass", odd="")
    made.install(
        preloaded="import os; os.environ['SET_IN_SERVER'] = '1'",
        last="import os; os.environ.copy()",
    )
    made.server.open()
    yield made
    pids = made.server.pids
    made.server.close()
    assert not any(map(is_alive, pids))


def test_libraries_are_preloaded_lazy_ones_too_but_not_the_scripts_modules(job: Job) -> None:
    job.install(
        odd=(
            "import importlib, os\nos.environ['SET_BY_ODD'] = 'yes'\ndef lazy(): "
            "importlib.import_module('last')"
        )
    )
    assert job.run(f"{WARM}; import own, odd") == ""
    first_server = job.server.pid
    job.learn()
    assert job.run(f"{WARM}; import odd; odd.lazy()") == "first odd"
    job.learn()
    assert job.run(f"{WARM}; import os; print(os.environ['SET_BY_ODD'])") == "first odd last\nyes"
    assert not job.said and not is_alive(first_server)


MEETS_ITS_TWIN = """
import os, time
os.mkdir(f"{os.path.dirname(__file__)}/importer-{os.getpid()}")
while sum(name.startswith("importer-") for name in os.listdir(os.path.dirname(__file__))) < 2:
    time.sleep(0.01)  # polls for the other process
"""


@pytest.mark.parametrize("job", ["alongside"], indirect=True)
def test_the_server_imports_while_the_worker_does_and_needs_no_core_afterwards(job: Job) -> None:
    job.install(odd=MEETS_ITS_TWIN)
    assert job.run("import odd, last") == ""
    wait_until(lambda: job.tick(may_import=False), "the end of learning", 60)
    assert job.run(WARM) == "odd last" and not job.said


@pytest.mark.parametrize("job", ["afterwards"], indirect=True)
def test_no_import_begins_without_a_spare_core(job: Job) -> None:
    job.run("import last")
    assert not any(job.tick(may_import=False) for _ in range(3))
    assert job.server.pids == [job.server.pid]
    job.learn()
    assert job.run(WARM) == "last"


def test_a_library_that_has_failed_only_in_the_worker_is_not_preloaded(job: Job) -> None:
    job.install(odd="import first; assert not hasattr(first, 'is_set_up')")
    job.run("import first; first.is_set_up = True\ntry: import odd\nexcept Exception: import last")
    job.learn()
    assert job.run(WARM) == "first last"


def test_a_module_that_fails_in_an_import_cycle_and_loads_later_is_preloaded(job: Job) -> None:
    job.install(
        odd="from last import ready",
        last="try: import odd\nexcept ImportError: pass\nready = True\nimport odd",
    )
    job.run("import last")
    job.learn()
    assert job.run(WARM) == "odd last" and not job.said


@pytest.mark.parametrize(
    ("between", "preloaded"),
    [("", "first odd last"), ("os.environ['SESSION'] = 'mine'", "first odd")],
)
def test_a_variable_that_a_library_draws_does_not_count_as_the_scripts(
    job: Job, between: str, preloaded: str
) -> None:
    job.install(
        odd="import os; os.environ['SESSION'] = os.urandom(8).hex(); import first",
        last="import os; os.getenv('SESSION')",
    )
    job.run(f"import os, odd\n{between}\nimport last")
    job.learn()
    assert job.run(WARM) == preloaded


UNSAFE = {
    "started 1 threads": (
        "",
        "import threading, time; threading.Thread(target=time.sleep, args=(600,), "
        "daemon=True).start()",
    ),
    "reads RANK": ("", "import os; rank = os.getenv('RANK')"),
    "reads CACHE": (
        "import os; os.environ['CACHE'] = 'here'",
        "import os; cache = os.getenv('CACHE')",
    ),
    "odd.py open": ("", "file = open(__file__)"),
    "random number generator": ("", "import random; random.seed(1)"),
    "is defined differently": ("first.f = lambda: 1", "from first import f"),
    "may change a library": ("first.Base = dict", "import first\nclass Model(first.Base): pass"),
    "differently in the script": (
        "first.DELTA = 0.1",
        "import first; DELTA = vars(first).get('DELTA')",
    ),
    "change a library first": (
        "first.DELTA = 1",
        "import first\ndef f(delta=len(vars(first))): ...",
    ),
    "imports own": ("", "import own"),
    "raised SystemExit": (
        "first.ready = True",
        "import first, sys; hasattr(first, 'ready') or sys.exit(1)",
    ),
}


@pytest.mark.parametrize("reason", UNSAFE)
def test_preloading_goes_on_past_an_unsafe_import(job: Job, reason: str) -> None:
    preparation, source = UNSAFE[reason]
    job.install(odd=source)
    assert job.run(f"import first\n{preparation}\nimport odd, last") == ""
    job.learn()
    assert job.run(WARM) == "first last"
    assert len(job.said) == 1 and "import odd" in job.said[0] and reason in job.said[0]


def test_the_innermost_module_is_blamed_and_its_importers_other_dependencies_are_preloaded(
    job: Job,
) -> None:
    job.install(
        odd="import os; os.getenv('RANK')",
        outer="import first\ntry: import odd\nexcept BaseException: pass\nimport last",
    )
    job.install(user="import outer, sibling", sibling="")
    job.run("import outer, user")
    job.learn()
    assert (
        job.run(
            "import sys; print(*sorted({'outer', 'user', 'sibling'} & set(sys.modules)));" + WARM
        )
        == "sibling\nfirst last"
    )
    assert len(job.said) == 1 and "import odd and" in job.said[0]
    server = job.server.pid
    job.run("import outer, user")
    job.learn()
    assert job.server.pid == server and len(job.said) == 1, (
        "the next worker's log holds nothing new"
    )


def test_standbys_import_a_library_that_reads_the_local_rank_each_for_its_own(job: Job) -> None:
    job.install(odd="import os; rank = os.getenv('LOCAL_RANK')", last="from odd import rank")
    job.run("import last")
    job.learn()
    assert job.run(WARM) == "" and not job.said
    job.server.stand_by(3)
    wait_until(
        lambda: all(
            "local rank" in " ".join(psutil.Process(pid).cmdline()) for pid in job.server.standby
        ),
        "their imports",
        120,
    )
    for rank in (2, 0, 1):
        assert job.run(f"{WARM}; import last; print(last.rank)", rank) == f"odd last\n{rank}"


def test_a_library_is_left_to_the_workers_if_the_script_sets_the_local_rank_that_it_reads(
    job: Job,
) -> None:
    job.install(odd="import os; rank = os.getenv('LOCAL_RANK')")
    job.run("import os; os.environ['LOCAL_RANK'] = '0'; import odd")
    job.learn()
    assert len(job.said) == 1 and "reads LOCAL_RANK" in job.said[0]


def test_a_library_that_looks_at_all_variables_is_preloaded_although_attaching_changes_some(
    job: Job,
) -> None:
    job.run("import os; os.environ['PYTHONPATH'] += ':bootstrap'; import last")
    job.learn()
    assert job.run(WARM) == "last" and not job.said


def test_a_library_that_depends_on_what_a_skipped_one_did_is_skipped_too(job: Job) -> None:
    job.install(
        odd="import first, os; os.getenv('RANK'); first.f = lambda: 'patched'",
        last="from first import f",
    )
    job.run("import odd, last")
    job.learn()
    assert job.run(f"{WARM}; import odd, last; print(last.f())") == "first\npatched"


@pytest.mark.parametrize("generator", ["random", "numpy.random"])
@pytest.mark.parametrize("is_seeded", [False, True])
def test_a_draw_at_import_is_harmless_unless_the_generator_was_seeded(
    job: Job, generator: str, is_seeded: bool
) -> None:
    job.install(odd=f"import {generator}; {generator}.random()")
    script = (
        f"import {generator}\n"
        + f"{generator}.seed(1)\n" * is_seeded
        + f"import odd; print({generator}.random())"
    )
    first = job.run(script)
    job.learn()
    assert job.run(WARM) == ("" if is_seeded else "odd")
    assert (job.run(script) == first) == is_seeded


def test_a_library_that_initialises_the_accelerator_is_skipped(job: Job) -> None:
    """With a stand-in for torch that has a device."""
    torch = """
from types import SimpleNamespace as Of
used = []
__version__ = "2.13.0"
accelerator = Of(current_accelerator=lambda check_available: "cuda")
default_generator = Of(get_state=lambda: Of(numpy=lambda: memoryview(b"")))
def get_device_module(device): return Of(is_initialized=lambda: bool(used))
def set_num_threads(number): pass
"""
    job.install(
        torch=torch, odd="import torch; torch.used.append(1)", outer="import torch, odd, first"
    )
    job.run("import outer, last")
    job.learn()
    assert job.run(f"{WARM}; print(sys.modules['torch'].used)") == "first last\n[]"
    assert (
        len(job.said) == 1
        and "import odd" in job.said[0]
        and "initialised an accelerator" in job.said[0]
    )


@pytest.mark.skipif(shutil.which("gcc") is None, reason="gcc is not installed")
def test_a_library_that_initialises_the_driver_without_torch_is_skipped(job: Job) -> None:
    """Loading the driver is harmless, and torch always does it."""
    source = (
        "static int code = 3; int cuInit(int flags) { return code = 0; } int "
        "cuCtxGetCurrent(void** context) { return code; }"
    )
    driver = job.folder / "libcuda.so.1"
    subprocess.run(
        ["gcc", "-xc", "-", "-shared", "-fPIC", "-Wl,-soname,libcuda.so.1", "-o", driver],
        input=source.encode(),
        check=True,
    )
    job.install(
        first=f"import ctypes; driver = ctypes.CDLL({str(driver)!r})",
        odd="import first; first.driver.cuInit(0)",
    )
    job.run("import first, odd, last")
    job.learn()
    assert job.run(WARM) == "first last"
    assert (
        len(job.said) == 1
        and "import odd" in job.said[0]
        and "initialised the CUDA driver" in job.said[0]
    )


@pytest.mark.parametrize("fault", ["time.sleep(600)", "os._exit(1)"])
def test_workers_start_although_an_import_hangs_or_crashes_in_the_server(
    job: Job, fault: str
) -> None:
    job.install(odd=f"import os, time\nif 'RANK' not in os.environ: {fault}")
    job.run("import odd")
    wait_until(lambda: job.tick() or len(job.server.pids) == 2, "a successor")
    if "exit" in fault:
        job.learn()
        assert "ended the fork server" in job.said[0]
    assert job.run(f"{WARM}; print('started')") == "started"


def test_a_failed_import_shows_only_the_programs_frames(job: Job) -> None:
    job.install(first="raise ValueError('mine')")
    text = job.run("import own")
    assert text.count("File ") == 3 and "ValueError: mine" in text, text


def test_the_lazy_modules_of_transformers_are_preloaded(job: Job) -> None:
    job.run(
        "import transformers as t; t.Trainer; "
        "t.AutoModelForCausalLM.from_config(t.GPT2Config(n_layer=1, n_embd=12))"
    )
    job.learn()
    assert not job.said
    assert (
        job.run(
            "import sys; print({'transformers.trainer', 'transformers.models.gpt2.modeling_gpt2'} "
            "<= set(sys.modules))"
        )
        == "True"
    )


@pytest.mark.parametrize("first_list", ["0,1,2", ""])
def test_a_library_that_counts_devices_is_preloaded_and_learned_again_after_a_move(
    job: Job, first_list: str
) -> None:
    job.install(odd="import os; devices = os.getenv('CUDA_VISIBLE_DEVICES', '')")
    job._env.pop("CUDA_VISIBLE_DEVICES", None)
    for listed in (first_list, "0,2"):
        variables = {"CUDA_VISIBLE_DEVICES": listed} if listed else {}
        job._env |= variables
        job.server.use_devices(variables)
        for preloaded in ("", "odd\n"):
            assert job.run(f"{WARM}; import odd; print([odd.devices])") == f"{preloaded}{[listed]}"
            job.learn()
    assert not job.said
